//! `nova run`: turns flags into a workload, has the node create and start it, and waits for it.

pub(crate) mod args;
#[path = "../../../client/src/exposure.rs"]
pub(crate) mod exposure;
mod networks;
mod settings;

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use nova_images::store::Image;
use nova_local::client::{Connection, Reply};
use nova_local::compat::{self, Refusal};
use nova_local::home::Home;
use nova_local::host::{self, MicrovmTools};
use nova_local::shares::{self, SharedPaths};
use nova_local::{pod, records, volume};
use nova_local_api::{Create, Ownership, POD_UID_BYTES, State, WaitCondition, Workload};
use nova_model::spec::{MountSpec, Validator};
use nova_proto::spec::Runtime;

pub(crate) use self::args::RunArgs;
use crate::image::{self, PullPolicy};
use crate::rules::{RuleArgs, SecretValues};
use crate::{emulation, lifecycle, limits, network, node, output, repo, terminal};

/// Length from which a secret's value cannot occur in other text by chance.
pub(crate) const MIN_DISTINCT_SECRET_LEN: usize = 8;

/// A workload that has been validated, but not saved. Callers may adjust it before [`create`].
pub(crate) struct Draft {
    pub(crate) workload: Workload,
    pub(crate) secrets: SecretValues,
    pub(crate) ownership: Option<Ownership>,
    pub(crate) shared: SharedPaths,
    pull: PullPolicy,
}

/// A workload that the node removes if this is dropped before its start, as when the user presses Ctrl-C.
pub(crate) struct NewWorkload {
    pub(crate) workload: Workload,
    _connection: Connection,
}

pub(crate) fn run(home: &Home, mut args: RunArgs) -> anyhow::Result<ExitCode> {
    terminal::check_terminal(args.interactive && !args.detach, args.tty)?;
    inherit_mounts(home, &mut args)?;
    let shared = SharedPaths::load(home)?.with_mounts(args.mounts());
    let mut draft = Draft::new(&args, shared)?;
    node::print_notes(compat::warnings(&draft.workload));

    let origin = args.repo.as_ref().map(|repo| repo.configure(&mut draft.workload, &draft.shared)).transpose()?;
    let NewWorkload { workload, _connection } = create(home, draft)?;

    if let Some(origin) = &origin {
        repo::copy(home, origin, &workload).inspect_err(|_| discard(home, &workload))?;
    }

    if args.detach {
        return run_detached(home, &workload).inspect_err(|_| discard(home, &workload));
    }

    let ending = terminal::run_attached(home, &workload).inspect_err(|_| discard(home, &workload));
    terminal::conclude(home, &workload, ending)
}

/// Adds the mounts of `--volumes-from`, except where another flag has the same target.
fn inherit_mounts(home: &Home, args: &mut RunArgs) -> anyhow::Result<()> {
    for text in std::mem::take(&mut args.volumes_from).iter().rev() {
        let (name, mode) = text.split_once(':').unwrap_or((text, "rw"));
        ensure!(matches!(mode, "ro" | "rw"), "--volumes-from: expected NAME, NAME:ro or NAME:rw");

        for mut mount in records::find(home, name)?.guest.mounts {
            let is_replaced = args.mounts().any(|own| Path::new(&own.target) == Path::new(&mount.target));
            if !is_replaced && (mount.volume.is_some() || mount.host_path.is_some()) {
                mount.read_only |= mode == "ro";
                args.mount.push(mount);
            }
        }
    }

    Ok(())
}

fn run_detached(home: &Home, workload: &Workload) -> anyhow::Result<ExitCode> {
    lifecycle::boot(home, workload, 0)?;
    let status = lifecycle::wait_until(home, workload, WaitCondition::Started)?;

    if let Err(error) = lifecycle::check_boot(workload, &status) {
        // The command was not executable, or was not found.
        let State::Exited { exit_code: code @ (126 | 127), .. } = status.state else { return Err(error) };
        output::note(&format!("nova: {error:#}"));
        discard(home, workload);
        return Ok(code.into());
    }

    output::print(&format!("{}\n", workload.name))?;
    Ok(ExitCode::SUCCESS)
}

/// Removes a workload whose app has never run, so that the corrected command can reuse its name.
fn discard(home: &Home, workload: &Workload) {
    let is_unused = lifecycle::status(home, workload).is_ok_and(|status| !status.has_started && status.generation <= 1);
    if (workload.auto_remove || is_unused)
        && let Err(error) = lifecycle::remove(home, workload, true)
    {
        output::note(&format!("nova: {error:#}"));
    }
}

impl Draft {
    pub(crate) fn new(args: &RunArgs, shared: SharedPaths) -> anyhow::Result<Self> {
        let mut workload = args.to_workload()?;
        workload.guest.env = environment(args, &shared)?;

        let mut draft = Self::from_workload(workload, &args.rules, shared)?;
        args.networks.configure(&mut draft.workload)?;
        draft.pull = args.pull;
        draft.set_emulation(args.allow_emulation);
        Ok(draft)
    }

    /// Completes a workload from flags or from a Compose file: names it, resolves its mounts and adds its rules.
    pub(crate) fn from_workload(mut workload: Workload, rules: &RuleArgs, shared: SharedPaths) -> anyhow::Result<Self> {
        workload.guest.restart.take_if(|policy| policy == "no");
        let restarts = workload.guest.restart.is_some();
        ensure!(!workload.auto_remove || !restarts, "--rm conflicts with --restart: remove one of them");

        let mut id = [0; POD_UID_BYTES];
        getrandom::fill(&mut id).map_err(anyhow::Error::msg)?;
        workload.pod_uid = hex::encode(id);
        if workload.name.is_empty() {
            workload.name = default_name(&workload.image_name, &workload.pod_uid);
        }

        compat::check(&workload)?;
        let mounts = std::mem::take(&mut workload.guest.mounts);
        for (index, mut mount) in mounts.into_iter().enumerate() {
            if let Some(path) = &mut mount.host_path {
                *path = to_utf8(&shared.resolve_mount(path)?)?;
                refuse_socket(path)?;
            }
            if mount.volume.as_deref() == Some("") {
                mount.volume = Some(volume::anonymous_name(&workload, index));
            }
            workload.guest.mounts.push(mount);
        }

        let secrets = rules.configure(&mut workload, &shared)?;
        validate(&workload)?;

        let draft = Self { workload, secrets, ownership: None, shared, pull: PullPolicy::default() };
        draft.check_secrets()?;
        Ok(draft)
    }

    /// Applies `--allow-emulation`, or the variable that stands in for it.
    pub(crate) fn set_emulation(&mut self, has_flag: bool) {
        let is_allowed = has_flag || emulation::is_allowed_by_env();
        self.workload.guest.allow_emulation = is_allowed && self.workload.runtime() != Runtime::Container;
    }

    /// Fails if the app would receive the value of one of its secrets.
    fn check_secrets(&self) -> anyhow::Result<()> {
        let guest = &self.workload.guest;
        let health_test = guest.healthcheck.iter().flat_map(|check| &check.test);
        let words = guest.command.iter().chain(guest.entrypoint.iter().flatten()).chain(health_test);
        let words = words.chain(guest.options.files.iter().map(|file| &file.text));
        let texts: Vec<_> = words.chain(guest.env.iter().flat_map(<[_; 2]>::from)).chain(&guest.workdir).collect();

        for (secret, (_, value)) in self.workload.secrets.iter().zip(&self.secrets) {
            let value = str::from_utf8(value)?;
            ensure!(
                value.len() < MIN_DISTINCT_SECRET_LEN || !texts.iter().any(|text| text.contains(value)),
                "the environment or command contains the value of the secret {0}: remove it, and let the app read the \
                 placeholder from {0}",
                secret.variable
            );
        }

        Ok(())
    }
}

/// Checks the workload as the node agent will, before the image is pulled.
pub(crate) fn validate(workload: &Workload) -> anyhow::Result<()> {
    let validated = Validator::new(pod::TRUST_DOMAIN).validate(pod::trial_pod(workload));
    if let Err(error) = validated {
        bail!(args::explain(&error, workload));
    }

    Ok(())
}

/// Pulls the image, and has the node create the workload.
pub(crate) fn create(
    home: &Home,
    Draft { mut workload, secrets, ownership, shared, pull }: Draft,
) -> anyhow::Result<NewWorkload> {
    check_tools(&workload)?;
    limits::check(home, &workload)?;
    volume::check_sharing(home, &workload)?;
    emulation::check(home, &workload)?;

    let image = image::ensure(home, &shared, &workload.image_name, pull)?;
    workload.guest.image = Some(image.id.to_string());
    apply_image(&mut workload, &image)?;

    create_host_paths(&workload.guest.mounts)?;

    let mut secret_values = BTreeMap::new();
    for (credential, value) in secrets {
        secret_values.insert(credential, str::from_utf8(&value)?.to_owned());
    }

    let call = Create { workload: Box::new(workload), secret_values, ownership, is_provisional: true };
    let Reply { output: created, connection } = node::client(home).call_and_hold(call)?;

    node::print_notes(created.notes);
    exposure::warn(home, &created.workload)?;
    network::warn(home, &created.workload)?;
    Ok(NewWorkload { workload: created.workload, _connection: connection })
}

/// Fails if the host lacks a program that the workload needs.
pub(crate) fn check_tools(workload: &Workload) -> anyhow::Result<()> {
    if workload.runtime() != Runtime::Container {
        MicrovmTools::find().context("cannot run microVMs (--isolation container is a weaker alternative)")?;
        if workload.guest.mounts.iter().any(|mount| mount.workspace || mount.shared || mount.shared_path().is_some()) {
            host::require("virtiofsd")?;
        }
    }

    Ok(())
}

/// Adds the image's `EXPOSE` ports and `VOLUME` mounts. A second call changes nothing.
pub(crate) fn apply_image(workload: &mut Workload, image: &Image) -> anyhow::Result<()> {
    node::print_notes(compat::apply_image(workload, image));
    validate(workload).with_context(|| format!("cannot run {}", workload.image_name))
}

/// Derives a name such as `redis-3fa2c1d0` from the image's. Fewer digits would collide among hundreds of runs.
fn default_name(image: &str, pod_uid: &str) -> String {
    let repository = image.split('@').next().unwrap_or(image).trim_end_matches('/').rsplit(['/']).next().unwrap_or("");
    let letters = repository.trim_start_matches("oci:").chars().take_while(char::is_ascii_alphanumeric).take(16);
    let base = letters.collect::<String>().to_ascii_lowercase();
    let base = if base.starts_with(|c: char| c.is_ascii_lowercase()) { &base } else { "app" };
    format!("{base}-{}", &pod_uid[..8])
}

/// Reads an `--env-file`. `flags` are the values of `-e`.
fn read_env_file(path: &Path, flags: &[String], shared: &SharedPaths) -> anyhow::Result<Vec<String>> {
    let real = shared.resolve(path)?;
    let text = shared.read(&real)?;
    let lines = text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let entries: Vec<_> = lines.map(str::to_owned).collect();

    for name in entries.iter().filter(|entry| !entry.contains('=') && std::env::var_os(entry).is_some()) {
        ensure!(
            flags.contains(name) || !shared.contains(&real),
            "a repository or workload may have added the line {name}, which copies a host variable: remove it, or \
             pass -e {name}"
        );
    }

    Ok(entries)
}

fn environment(args: &RunArgs, shared: &SharedPaths) -> anyhow::Result<BTreeMap<String, String>> {
    let mut entries = Vec::new();
    for path in &args.env_file {
        let lines =
            read_env_file(path, &args.env, shared).with_context(|| format!("failed to read {}", path.display()))?;
        entries.extend(lines);
    }

    let mut env = BTreeMap::new();
    for entry in entries.iter().chain(&args.env) {
        // As under Docker, a variable that nova lacks stays unset.
        if let Some((name, value)) = entry.split_once('=') {
            env.insert(name.to_owned(), value.to_owned());
        } else if let Ok(value) = std::env::var(entry) {
            env.insert(entry.clone(), value);
        }
    }

    Ok(env)
}

/// Creates missing host directories as Docker does, with the user's umask. They are not resolved again, since the user
/// may have approved them.
pub(crate) fn create_host_paths(mounts: &[MountSpec]) -> anyhow::Result<()> {
    for path in mounts.iter().filter_map(MountSpec::shared_path) {
        shares::create_missing(Path::new(path)).with_context(|| format!("cannot share {path}"))?;
    }

    Ok(())
}

fn refuse_socket(path: &str) -> anyhow::Result<()> {
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) {
        return Err(Refusal::Socket).context(format!("cannot share {path}"));
    }
    Ok(())
}

fn to_utf8(path: &Path) -> anyhow::Result<String> {
    path.to_str().map(str::to_owned).with_context(|| format!("{} is not UTF-8: rename it", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_valid_names_from_images() {
        for (image, base) in [
            ("redis:7", "redis"),
            ("localhost:5000/team/My_App@sha256:00", "my"),
            ("oci:./web/", "web"),
            ("oci:web:1", "web"),
            ("./2048.tar", "app"),
            ("oci:.", "app"),
        ] {
            assert_eq!(default_name(image, "0123456789ab"), format!("{base}-01234567"));
        }
    }
}
