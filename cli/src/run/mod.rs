//! `nova run`: turns flags into a workload record, publishes it and waits for the workload.

mod address;
pub(crate) mod args;
mod exposure;

use std::collections::BTreeMap;
use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use nova_images::store::Image;
use nova_local::home::{Home, StateLock};
use nova_local::host::{self, MicrovmTools};
use nova_local::projects::ProjectDirs;
use nova_local::shares::{self, SharedPaths};
use nova_local::volume::{self, VolumeOwners};
use nova_local::{config, records};
use nova_model::spec::{MountSpec, Validator};
use nova_proto::local::{POD_UID_BYTES, PublishedPort, Workload};
use nova_proto::spec::Runtime;

pub(crate) use self::args::RunArgs;
pub(crate) use self::args::{parse_name, parse_published};
use crate::image::{self, PullPolicy};
use crate::lifecycle::{self, State};
use crate::rules::{RuleArgs, SecretValues};
use crate::{emulation, node, observe, output, terminal};

/// Length from which a secret's value cannot occur in other text by chance.
const MIN_DISTINCT_SECRET_LEN: usize = 8;

/// A workload that has been validated, but not saved. Callers may adjust it before [`create`].
pub(crate) struct Draft {
    pub(crate) workload: Workload,
    pub(crate) secrets: SecretValues,
    pub(crate) ownership: Option<Ownership>,
    pub(crate) shared: SharedPaths,
    pull: PullPolicy,
}

/// The resources that must still belong to a service's project when its workload is created.
pub(crate) struct Ownership {
    pub(crate) project: String,
    pub(crate) dir: PathBuf,
    pub(crate) volumes: Vec<String>,
}

impl Ownership {
    /// Checks the ownership, and gives `workload` the anonymous volumes of its predecessor.
    pub(crate) fn apply_to(&self, home: &Home, workload: &mut Workload) -> anyhow::Result<()> {
        let Self { project, dir, volumes } = self;
        let is_ours = ProjectDirs::load(home)?.get(project) == Some(dir);
        ensure!(is_ours, "another directory has just started project {project}: choose another name with -p");

        let owners = VolumeOwners::load(home)?;
        for volume in volumes {
            owners.check(volume, project)?;
        }

        volume::inherit(home, &owners, workload)
    }
}

pub(crate) fn run(home: &Home, args: RunArgs) -> anyhow::Result<ExitCode> {
    terminal::check_terminal(args.interactive && !args.detach, args.tty)?;
    let shared = SharedPaths::load(home)?.with_mounts(&args.volume);
    let draft = Draft::new(home, &args, shared)?;
    let (workload, _claim) = create(home, draft)?;

    if args.detach {
        if let Err(error) = lifecycle::wait_until_started(home, &workload) {
            let has_reported = lifecycle::container_status(home, &workload).error.is_some();
            let state = if has_reported { lifecycle::wait_until_finished(home, &workload).ok() } else { None };
            discard(home, &workload);

            // The command was not executable, or was not found.
            let Some(State::Exited { exit_code: code @ (126 | 127), .. }) = state else { return Err(error) };
            output::note(&format!("nova: {error:#}"));
            return Ok(code.into());
        }

        output::print(&format!("{}\n", workload.name))?;
        return Ok(ExitCode::SUCCESS);
    }

    let check_booting = || lifecycle::check_booting(home, &workload).map(drop);
    let exit_code = match terminal::attach(home, &workload, check_booting) {
        Ok(exit_code) => exit_code,
        Err(error) => {
            discard(home, &workload);
            return Err(error);
        }
    };

    let result = finish(home, &workload, exit_code);
    if workload.auto_remove {
        lifecycle::remove(home, &[workload])?;
    }

    result
}

/// Waits until the exit is visible to other commands, and summarizes the denials.
fn finish(home: &Home, workload: &Workload, exit_code: Option<u8>) -> anyhow::Result<ExitCode> {
    let is_final = workload.guest.restart.is_none() && records::path(home, workload).exists();
    let state = if is_final { Some(lifecycle::wait_until_finished(home, workload)?) } else { None };

    if let Err(error) = observe::print_summary(home, workload) {
        output::note(&format!("nova: failed to summarize the denials: {error:#}"));
    }

    match (exit_code, state) {
        (Some(exit_code), _) | (_, Some(State::Exited { exit_code, .. })) => Ok(exit_code.into()),
        (_, Some(State::Failed { error })) => bail!("{} failed: {error}", workload.name),
        _ => bail!("{} was killed", workload.name),
    }
}

/// Removes a workload that never started, so that the corrected command can reuse its name.
fn discard(home: &Home, workload: &Workload) {
    // Its anonymous volumes hold no data, unless it is a service that inherited them.
    let unused = Workload { auto_remove: workload.project.is_none(), ..workload.clone() };
    let status = nova_agent::console::ContainerStatus::read(&home.container_dir(&workload.pod_uid));
    if (workload.auto_remove || status.is_ok_and(|status| status.started_at.is_none()))
        && let Err(error) = lifecycle::remove(home, &[unused])
    {
        output::note(&format!("nova: failed to remove {}: {error:#}", workload.name));
    }
}

impl Draft {
    pub(crate) fn new(home: &Home, args: &RunArgs, shared: SharedPaths) -> anyhow::Result<Self> {
        let mut workload = args.to_workload()?;
        workload.guest.env = environment(args, &shared)?;

        let mut draft = Self::from_workload(home, workload, &args.rules, shared)?;
        draft.pull = args.pull;
        draft.set_emulation(args.allow_emulation);
        Ok(draft)
    }

    /// Completes a workload from flags or from a Compose file: names it, resolves its mounts and adds its rules.
    pub(crate) fn from_workload(
        home: &Home,
        mut workload: Workload,
        rules: &RuleArgs,
        shared: SharedPaths,
    ) -> anyhow::Result<Self> {
        workload.guest.restart.take_if(|policy| policy == "no");
        let restarts = workload.guest.restart.is_some();
        ensure!(!workload.auto_remove || !restarts, "--rm conflicts with --restart: remove one of them");

        let mut id = [0; POD_UID_BYTES];
        getrandom::fill(&mut id).map_err(anyhow::Error::msg)?;
        workload.pod_uid = hex::encode(id);
        if workload.name.is_empty() {
            workload.name = default_name(&workload.image_name, &workload.pod_uid);
        }

        let mounts = std::mem::take(&mut workload.guest.mounts);
        for (index, mut mount) in mounts.into_iter().enumerate() {
            if let Some(path) = &mut mount.host_path {
                *path = to_utf8(&shared.resolve_mount(path)?)?;
            }
            if mount.volume.as_deref() == Some("") {
                mount.volume = Some(volume::anonymous_name(&workload, index));
            }
            workload.guest.mounts.push(mount);
        }

        let secrets = rules.apply_to(home, &shared, &mut workload)?;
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
fn validate(workload: &Workload) -> anyhow::Result<()> {
    let mut trial = Workload { host_number: 1, published: Vec::new(), ..workload.clone() };
    trial.guest.image = Some(format!("sha256:{:064}", 0));

    let validated = Validator::new(config::TRUST_DOMAIN).validate(config::pod(&trial));
    if let Err(error) = validated {
        bail!(args::explain(&error, workload));
    }

    Ok(())
}

/// Pulls the image, starts the node and publishes the workload, which then boots. The file is its
/// [claim](lifecycle::claim).
pub(crate) fn create(
    home: &Home,
    Draft { mut workload, secrets, ownership, shared, pull }: Draft,
) -> anyhow::Result<(Workload, File)> {
    if workload.runtime() != Runtime::Container {
        MicrovmTools::find().context("cannot run microVMs (--isolation container is a weaker alternative)")?;
        if workload.guest.mounts.iter().any(|mount| mount.host_path.is_some()) {
            host::require("virtiofsd")?;
        }
    }

    let image = image::ensure(home, &shared, &workload.image_name, pull)?;
    workload.guest.image = Some(image.id.to_string());
    apply_image(&mut workload, &image)?;

    let status = node::ensure_running(home)?;
    ensure!(
        workload.runtime() == Runtime::Container || status.guests.starts_with("microvm"),
        "the node was started before microVMs were available: run `nova node stop` and try again"
    );
    emulation::check(home, &workload)?;
    lifecycle::collect_garbage_or_warn(home);

    let lock = home.lock()?;
    // `nova rmi` takes the same lock.
    ensure!(image.root.exists(), "{} was removed meanwhile: run this command again", workload.image_name);
    let mut others = records::all(home)?;
    let name = workload.name.clone();
    ensure!(others.iter().all(|other| other.name != name), "{name} already exists: run `nova rm {name}`, or rename it");

    if let Some(ownership) = ownership {
        ownership.apply_to(home, &mut workload)?;
    }

    workload.created_at = output::now_ms();
    address::assign(home, &mut workload, &others)?;

    lifecycle::check_published_ports(&workload)?;
    choose_host_ports(&mut workload.published)?;
    create_host_paths(home, &lock, &workload.guest.mounts)?;
    nova_local::profile::prepare(home, &lock, &mut workload)?;

    others.retain(|other| !other.is_removed);
    others.push(workload.clone());
    node::compile(&others)?;
    if workload.project.is_some() || workload.guest.mounts.iter().any(|mount| mount.volume.is_some()) {
        volume::register(home, &lock, &workload)?;
    }

    let claim = lifecycle::claim(home, &workload)?;
    // Saved as removed first, so that the secrets are cleaned up if this process is killed.
    records::save(home, &Workload { is_removed: true, ..workload.clone() })?;
    node::store_secrets(home, &workload, &secrets)?;
    records::set_removed(home, &workload, false)?;

    let applied = node::apply(home, &lock);
    drop(lock);
    if let Err(error) = applied {
        discard(home, &workload);
        return Err(error);
    }

    exposure::warn(home, &workload);
    lifecycle::warn_of_overlapping_shares(home, &workload)?;
    Ok((workload, claim))
}

/// Adds the image's `EXPOSE` ports and `VOLUME` mounts. A second call changes nothing.
pub(crate) fn apply_image(workload: &mut Workload, image: &Image) -> anyhow::Result<()> {
    for port in image.config.exposed_ports.iter().filter_map(|port| args::parse_exposed(port).ok()) {
        workload.expose(port);
    }

    volume::add_image_volumes(workload, image);
    validate(workload).with_context(|| format!("cannot run {}", workload.image_name))
}

/// Derives a name such as `redis-3fa2c1` from the image's.
fn default_name(image: &str, pod_uid: &str) -> String {
    let repository = image.split('@').next().unwrap_or(image).trim_end_matches('/').rsplit(['/']).next().unwrap_or("");
    let letters = repository.trim_start_matches("oci:").chars().take_while(char::is_ascii_alphanumeric).take(16);
    let base = letters.collect::<String>().to_ascii_lowercase();
    let base = if base.starts_with(|c: char| c.is_ascii_lowercase()) { &base } else { "app" };
    format!("{base}-{}", &pod_uid[..6])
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

/// Creates missing host directories as Docker does, and records the writable paths. They are not resolved again, since
/// the user may have approved them.
fn create_host_paths(home: &Home, lock: &StateLock, mounts: &[MountSpec]) -> anyhow::Result<()> {
    for path in mounts.iter().filter_map(|mount| mount.host_path.as_ref()) {
        shares::create_missing(Path::new(path)).with_context(|| format!("cannot share {path}"))?;
    }

    let writable = mounts.iter().filter(|mount| !mount.read_only);
    SharedPaths::load(home)?.add(home, lock, writable.filter_map(|mount| Some(mount.host_path.as_ref()?.into())))
}

fn to_utf8(path: &Path) -> anyhow::Result<String> {
    path.to_str().map(str::to_owned).with_context(|| format!("{} is not UTF-8: rename it", path.display()))
}

fn choose_host_ports(ports: &mut [PublishedPort]) -> anyhow::Result<()> {
    let mut listeners = Vec::new();
    for port in ports.iter_mut().filter(|port| port.listen.port() == 0) {
        let listener = TcpListener::bind(port.listen)?;
        port.listen = listener.local_addr()?;
        listeners.push(listener);
    }
    Ok(())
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
            assert_eq!(default_name(image, "0123456789ab"), format!("{base}-012345"));
        }
    }
}
