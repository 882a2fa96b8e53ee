//! `nova serve`: turns flags into a ceiling, and runs [`nova_docker_api`] under it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, anyhow, bail, ensure};
use nova_docker_api::{Access, Ceiling, Limits, Listener, RegistryScope, ServerOutput, Share};
use nova_images::store::normalize;
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::{compat, secret};
use nova_local_api::{Destination, Scope, WorkloadSpec};
use nova_local_client::{Draft, LocalNode, check_host, emulation, exposure, network};
use nova_proto::spec::{MountSpec, Runtime};
use nova_registry::PullPolicy;

use crate::build::AuditedDenials;
use crate::rules::RuleArgs;
use crate::run::args;
use crate::{node, output};

/// Bounds the text from a request in a note.
const MAX_NOTE_LEN: usize = 600;
/// The value of a list flag that removes its default.
const NONE: &str = "none";

#[derive(clap::Args)]
pub(crate) struct ServeArgs {
    /// Name of the server, which has its own socket, containers and volumes
    #[arg(long, default_value = "docker")]
    name: String,
    /// Print the address as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten, next_help_heading = "Network")]
    rules: RuleArgs,
    /// Host address on which containers may publish ports, or `none`
    #[arg(long, value_name = "IP[:PORT[-PORT]]", default_value = "127.0.0.1")]
    publish: Vec<String>,

    /// Host path that containers may mount, in whole or in part
    #[arg(long, value_name = "PATH[:ro]", help_heading = "Files and images")]
    share: Vec<String>,
    /// One of your images that clients may use
    #[arg(long, value_name = "NAME", help_heading = "Files and images")]
    image: Vec<String>,
    /// Registry that clients may pull from anonymously, or `none`
    #[arg(long, value_name = "HOST[/PATH]", default_value = "docker.io", help_heading = "Files and images")]
    registry: Vec<String>,
    /// Registry that clients may pull from with your login or theirs
    #[arg(long, value_name = "HOST[/PATH]", help_heading = "Files and images")]
    login: Vec<RegistryScope>,

    /// Memory limit of each container [default for microVMs: 2g]
    #[arg(short, long, value_name = "SIZE", value_parser = compat::parse_memory, help_heading = "Isolation")]
    memory: Option<u64>,
    /// Number of CPUs of each container [default for microVMs: 2]
    #[arg(long, value_name = "NUMBER", value_parser = compat::parse_cpus, help_heading = "Isolation")]
    cpus: Option<u64>,
    /// Maximum processes and threads of each container [default: 4096]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Isolation")]
    pids_limit: Option<u64>,
    /// Stop each container this long after its start, such as 90s or 2h
    #[arg(long, value_name = "TIME", value_parser = args::parse_timeout, help_heading = "Isolation")]
    timeout: Option<u64>,
    /// Maximum number of containers, running or not
    #[arg(long, value_name = "NUMBER", default_value_t = 256, help_heading = "Isolation")]
    max_containers: usize,
    /// `container` shares the host's kernel, and is weaker
    #[arg(long, value_name = "KIND", value_parser = args::isolation_parser(), help_heading = "Isolation")]
    isolation: Option<Runtime>,
    /// Without KVM, emulate microVMs, which is not a security boundary [env: NOVA_ALLOW_EMULATION=1]
    #[arg(long, help_heading = "Isolation")]
    allow_emulation: bool,
    /// Permit builds, and microVMs with the label nova.nested=true
    #[arg(long, help_heading = "Isolation")]
    nested: bool,
}

pub(crate) fn run(home: &Home, args: &ServeArgs) -> anyhow::Result<()> {
    if std::env::var_os("RUST_LOG").is_some() {
        nova_daemon::logging::init()?;
    }

    let node = node::local(home);
    let widest = args.widest_workload(&node)?;
    let ceiling = args.to_ceiling(&node, &widest)?;
    check_host(&node, &widest.workload)?;

    let server_output = ServerOutput { on_note: print_note, denials: Box::new(AuditedDenials(home.clone())) };
    let listener = Listener::bind(node.clone(), &args.name, ceiling, server_output)?;
    exposure::warn(&node, &widest.workload)?;
    network::warn(&node, &widest.workload)?;

    let address = format!("unix://{}", listener.path().display());
    if args.json {
        output::print(&format!("{}\n", serde_json::json!({ "docker_host": address })))?;
    } else {
        output::note("Serving the Docker Engine API until you press Ctrl-C. To use it, run:");
        output::print(&format!("export DOCKER_HOST={} DOCKER_BUILDKIT=0\n", shlex::try_quote(&address)?))?;
    }

    Ok(listener.run()?)
}

fn print_note(message: &str) {
    output::note(&format!("nova: {}", output::truncate(&message.replace('\n', " "), MAX_NOTE_LEN)));
}

impl ServeArgs {
    /// Returns a workload that uses all of the flags, so that they get the checks and warnings of `nova run`.
    fn widest_workload(&self, node: &LocalNode) -> anyhow::Result<Draft> {
        let mut workload = WorkloadSpec { name: "each-container".to_owned(), ..WorkloadSpec::default() };
        workload.guest.runtime = self.isolation;
        self.limits().apply(&mut workload.guest);

        for (index, share) in self.share.iter().enumerate() {
            let read_only = share.strip_suffix(":ro");
            workload.guest.mounts.push(MountSpec {
                host_path: Some(read_only.unwrap_or(share).to_owned()),
                target: format!("/{index}"),
                read_only: read_only.is_some(),
                ..MountSpec::default()
            });
        }

        let shared = SharedPaths::load(node.home())?.with_mounts(&workload.guest.mounts);
        let mut draft = Draft::new(node, workload, &self.rules.to_request(), shared)?;
        draft.set_emulation(self.allow_emulation);
        Ok(draft)
    }

    fn to_ceiling(&self, node: &LocalNode, widest: &Draft) -> anyhow::Result<Ceiling> {
        Ok(Ceiling {
            access: access(widest)?,
            shares: shares(&widest.workload)?,
            publish: parse_list("--publish", &self.publish)?,
            isolation: widest.workload.runtime(),
            allows_emulation: self.allow_emulation || emulation::is_allowed_by_env(),
            allows_nested: self.nested,
            limits: self.limits(),
            max_containers: self.max_containers,
            registries: parse_list("--registry", &self.registry)?,
            logins: self.login.clone(),
            images: self.images(node)?,
        })
    }

    fn limits(&self) -> Limits {
        Limits { memory_mib: self.memory, millicpus: self.cpus, pids: self.pids_limit, timeout_s: self.timeout }
    }

    fn images(&self, node: &LocalNode) -> anyhow::Result<BTreeSet<String>> {
        for name in &self.image {
            node.puller().ensure_named(name, PullPolicy::Missing).context("invalid --image")?;
        }

        Ok(self.image.iter().map(|name| normalize(name)).collect())
    }
}

fn access(Draft { workload, secrets, .. }: &Draft) -> anyhow::Result<Access> {
    let mut access = Access {
        grants: workload.grants.clone(),
        secrets: workload.secrets.clone(),
        ignored_hosts: workload.ignored_hosts.clone(),
        ..Access::default()
    };

    for (secret, (_, value)) in workload.secrets.iter().zip(secrets) {
        access.secret_values.insert(secret.variable.clone(), str::from_utf8(value)?.to_owned().into());
    }

    for grant in &access.grants {
        if let Destination::Workload(to) = &grant.to
            && to.scope == Scope::Own
        {
            bail!("invalid --allow {grant}: containers have their own names, so allow and call {to}.local.nova");
        }
    }

    Ok(access)
}

fn shares(workload: &WorkloadSpec) -> anyhow::Result<Vec<Share>> {
    let mut shares = Vec::new();
    for mount in &workload.guest.mounts {
        let Some(path) = mount.shared_path().map(Path::new) else { continue };
        let name = path.display();
        ensure!(path.exists(), "invalid --share {name}: it does not exist");

        let is_writable = workload.writable_shares().any(|writable| path.starts_with(writable));
        ensure!(!mount.read_only || !is_writable, "invalid --share {name}:ro: it is within a writable share");

        if let Some(file) = secret::files(workload).find(|file| file.starts_with(path)) {
            bail!("invalid --share {name}: it contains the secret {}; move that out", file.display());
        }
        shares.push(Share { path: path.to_owned(), read_only: mount.read_only });
    }

    Ok(shares)
}

fn parse_list<T: FromStr<Err: Display>>(flag: &str, values: &[String]) -> anyhow::Result<Vec<T>> {
    if values == [NONE] {
        return Ok(Vec::new());
    }

    values.iter().map(|text| text.parse().map_err(|error| anyhow!("invalid {flag} {text:?}: {error}"))).collect()
}
