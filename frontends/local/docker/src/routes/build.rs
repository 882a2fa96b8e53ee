//! `POST /build`, in the protocol of Docker's classic builder.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use bollard_stubs::models::ImageId;
use nova_build::{Build, BuildContext, BuildOutput, BuildSpec, Dockerfile, builder_workload};
use nova_images::space::FloorWriter;
use nova_images::store::{Image, normalize};
use nova_local::compat::Refusal;
use nova_local::profile::short_id;
use nova_local::shares::SharedPaths;
use nova_local_api::Labels;
use nova_local_client::{AccessRequest, Draft};
use nova_proto::spec::Runtime;

use super::progress::{self, Progress};
use super::{networks, pull, system};
use crate::ceiling::{Access, Limits};
use crate::error::{ApiError, FieldContext, Result};
use crate::http::Request;
use crate::server::Server;
use crate::spec::{self, NovaLabels};
use crate::state::{lock, parse_reference};

/// Parameters that would restrict the build or change its result.
const UNSUPPORTED: [&str; 8] =
    ["cgroupparent", "cpusetcpus", "cpusetmems", "outputs", "remote", "securityopt", "shmsize", "ulimits"];
/// Parameters without which the build still gives the same image.
const IGNORED: [&str; 4] = ["cachefrom", "cpushares", "extrahosts", "memswap"];

/// A build, after the ceiling has been applied.
struct BuildJob {
    spec: BuildSpec,
    /// The access of `RUN` steps.
    access: Access,
    /// The limits of the builder.
    limits: Limits,
}

/// The handling of a build's base images, output and result.
struct BuildOptions {
    tags: Vec<String>,
    always_pull: bool,
    is_quiet: bool,
    warnings: Vec<String>,
}

pub(super) fn build(server: Arc<Server>, mut request: Request) -> Result<Response> {
    // A client that is still sending would see a broken pipe instead of an error.
    let context = save_context(&server, &mut request)?;
    check_supported(&server, &request)?;

    let ignored = IGNORED.into_iter().filter(|name| is_set(&request, name));
    let mut options = BuildOptions {
        tags: request.params("t").map(parse_tag).collect::<Result<_>>()?,
        always_pull: request.flag("pull"),
        is_quiet: request.flag("q"),
        warnings: ignored.map(|name| format!("{name} has no effect")).collect(),
    };

    let limits = Limits {
        memory_mib: spec::memory_mib(request.parsed("memory")?),
        millicpus: spec::millicpus(request.parsed("cpuquota")?, request.parsed("cpuperiod")?),
        ..Limits::default()
    };

    let labels = parse_map(&request, "labels")?;
    let access = access(&server, &request, &labels)?;
    let spec = BuildSpec {
        context: BuildContext::Archive(context),
        dockerfile: request.param("dockerfile").map_or(Dockerfile::Default, |path| Dockerfile::Path(path.into())),
        args: parse_map(&request, "buildargs")?,
        target: request.param("target").map(str::to_owned),
        no_cache: request.flag("nocache"),
        cache_scope: server.project.clone(),
        labels,
    };

    let limits = server.ceiling.limits.clamp(limits, Runtime::Microvm, &mut options.warnings);
    let job = BuildJob { spec, access, limits };
    progress::respond(move |progress| run(&server, job, &options, progress))
}

fn save_context(server: &Server, request: &mut Request) -> io::Result<File> {
    let dir = server.home.dir();
    let mut file = tempfile::tempfile_in(dir)?;
    io::copy(&mut request.body, &mut FloorWriter::new(dir, &mut file))?;

    file.rewind()?;
    Ok(file)
}

fn check_supported(server: &Server, request: &Request) -> Result<()> {
    if !server.ceiling.allows_nested {
        return Err(ApiError::forbidden("builds need `nova serve --nested`"));
    }
    if request.param("version") == Some("2") {
        return Err(ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            "nova does not implement BuildKit: set DOCKER_BUILDKIT=0",
        ));
    }
    if let Some(name) = UNSUPPORTED.into_iter().find(|name| is_set(request, name)) {
        return Err(ApiError::field(name, "nova does not support this in builds: remove it"));
    }

    system::check_platform(request)
}

fn is_set(request: &Request, name: &'static str) -> bool {
    request.params(name).any(|value| !matches!(value, "0" | "null" | "[]"))
}

fn access(server: &Server, request: &Request, labels: &Labels) -> Result<Access> {
    let ceiling = &server.ceiling.access;
    let nova_labels = NovaLabels::parse(labels)?;
    if nova_labels.is_nested == Some(false) {
        return Err(ApiError::field("nova.nested", "a builder is always nested: remove the label"));
    }

    match request.param("networkmode") {
        None | Some("default" | networks::BRIDGE) if !nova_labels.declines_access => Ok(ceiling.clone()),
        None | Some("default" | networks::BRIDGE | networks::NONE) => Ok(ceiling.none()),
        Some("host") => Err(ApiError::field("networkmode", Refusal::HostNetwork)),
        Some(_) => Err(ApiError::field("networkmode", "a build cannot join a network: use default or none")),
    }
}

fn parse_tag(name: &str) -> Result<String> {
    if parse_reference(name)?.digest().is_some() {
        return Err(ApiError::field("t", "a tag cannot have a digest"));
    }
    Ok(normalize(name))
}

/// Parses a JSON object. A null value, which on a command line would copy a variable, is left out.
fn parse_map(request: &Request, name: &'static str) -> Result<BTreeMap<String, String>> {
    let map: Option<BTreeMap<String, Option<String>>> =
        serde_json::from_str(request.param(name).unwrap_or("null")).field(name)?;
    Ok(map.into_iter().flatten().filter_map(|(key, value)| Some((key, value?))).collect())
}

fn run(server: &Server, job: BuildJob, options: &BuildOptions, progress: &Progress<'_>) -> Result<()> {
    let verbose = if options.is_quiet { None } else { Some(progress) };
    if let Some(progress) = verbose {
        for warning in &options.warnings {
            progress.print(format!("warning: {warning}\n"))?;
        }
        progress.print("Waiting for the builder\n")?;
    }

    let _lock = lock(&server.build_lock);
    let image = execute(server, job, options, verbose)?;

    if options.tags.is_empty() {
        server.images.insert(image.id.as_str(), &image.id)?;
    }
    for tag in &options.tags {
        server.images.insert(tag, &image.id)?;
    }

    Ok(report(&image, options, progress)?)
}

fn execute(server: &Server, job: BuildJob, options: &BuildOptions, progress: Option<&Progress<'_>>) -> Result<Image> {
    let shared = SharedPaths::load(&server.home)?;
    let build = Build::prepare(job.spec, &shared).map_err(ApiError::internal)?;

    let mut workload = builder_workload();
    job.limits.apply(&mut workload.guest);

    let mut builder =
        Draft::new(&server.local, workload, &AccessRequest::default(), shared).map_err(ApiError::internal)?;
    builder.set_emulation(server.ceiling.allows_emulation);
    for (credential, value) in job.access.apply(&mut builder.workload) {
        builder.secrets.push((credential, value.into_bytes().into()));
    }

    let mut writer: Box<dyn Write> = match progress {
        Some(progress) => Box::new(progress),
        None => Box::new(io::sink()),
    };
    let mut output = BuildOutput { writer: &mut writer, denials: &*server.output.denials };
    let built =
        build.run(&server.local, builder, &mut |name| Ok(base_image(server, name, options, progress)?), &mut output);
    built.map_err(ApiError::internal)
}

fn base_image(server: &Server, name: &str, options: &BuildOptions, progress: Option<&Progress<'_>>) -> Result<Image> {
    match server.find_image(name)? {
        Some(image) if !options.always_pull => Ok(image),
        _ => pull::pull(server, name, None, progress),
    }
}

/// Sends the image's ID in each of the forms that clients look for.
fn report(image: &Image, options: &BuildOptions, progress: &Progress<'_>) -> io::Result<()> {
    if options.is_quiet {
        return progress.print(format!("{}\n", image.id));
    }

    progress.send(&serde_json::json!({"aux": ImageId { id: Some(image.id.to_string()) }}))?;
    progress.print(format!("Successfully built {}\n", short_id(&image.id)))?;
    for tag in &options.tags {
        progress.print(format!("Successfully tagged {tag}\n"))?;
    }
    Ok(())
}
