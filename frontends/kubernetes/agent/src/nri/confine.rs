//! Starts a container under its syscall profile or the recorder, or refuses it.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context as _, ensure};
use nova_agent::{Agent, ContainerImage, SyscallError};
use nova_kube_api::names::{CONTAINER_BIN_DIR, SHIM_PREFIX};
use nova_kube_api::node_config::NodePod;
use nova_kube_api::syscall_profile::pinned_digest;
use nova_proto::syscalls::ticket::{TICKET_VARIABLE, Ticket};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use super::POLL_INTERVAL;
use super::api::{Container, ContainerAdjustment, Hook, Hooks, KeyValue};
use super::container::NOVA_DIR;
use crate::context::Context;

/// containerd sets this annotation last, to the `image` of the pod specification that the kubelet resolved.
const IMAGE_ANNOTATION: &str = "io.kubernetes.cri.image-name";

/// The reason that a container cannot start.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfineError {
    #[error("{0}")]
    Refused(String),
    #[error("{TICKET_VARIABLE} is reserved: remove it from the container's and the image's environment")]
    ReservedVariable,
    #[error("nova-controller has not published this container's image yet; the kubelet will retry")]
    Unlisted,
    #[error("the syscall supervisor did not respond in time; the kubelet will retry")]
    Timeout,
    #[error("cannot apply the container's syscall profile: {0}")]
    Supervisor(#[from] SyscallError),
}

/// Returns the container's ticket if it has a profile or is recorded. Waits for the controller and the syscall supervisor.
pub(super) async fn ticket(
    context: &Context,
    agent: &Agent,
    uid: &str,
    container: &Container,
    deadline: Instant,
) -> Result<Option<Ticket>, ConfineError> {
    loop {
        match try_ticket(context, agent, uid, container, deadline).await {
            Err(ConfineError::Unlisted | ConfineError::Supervisor(SyscallError::Pending(_)))
                if Instant::now() + 10 * POLL_INTERVAL < deadline => {}
            result => return result,
        }
        sleep(5 * POLL_INTERVAL).await;
    }
}

async fn try_ticket(
    context: &Context,
    agent: &Agent,
    uid: &str,
    container: &Container,
    deadline: Instant,
) -> Result<Option<Ticket>, ConfineError> {
    let Some(image) = select(context.config.borrow().pods.get(uid), container)? else { return Ok(None) };

    let syscalls = agent.node().syscalls.as_ref().ok_or(SyscallError::NoForwarder)?;
    match timeout_at(deadline, syscalls.ticket(uid, image)).await {
        Ok(ticket) => Ok(Some(ticket?)),
        Err(_) => Err(ConfineError::Timeout),
    }
}

/// Prefixes the command with the shim. Probes and hooks inherit the ticket from the container's environment.
pub(super) fn adjust(container: &Container, ticket: &Ticket, adjustment: &mut ContainerAdjustment) {
    adjustment.args = SHIM_PREFIX.into_iter().map(str::to_owned).chain(container.args.iter().cloned()).collect();
    adjustment.env.push(KeyValue { key: TICKET_VARIABLE.to_owned(), value: ticket.to_string() });
}

/// Returns the OCI hook that runs [`check_mounts`]. Unlike an NRI request, it cannot be skipped by a timeout.
pub(super) fn mount_hook(export_dir: &Path, bin_dir: &Path) -> Hooks {
    let path = bin_dir.join("nova-kube-agent").display().to_string();
    let args = vec![path.clone(), "check-mounts".to_owned(), export_dir.display().to_string()];
    Hooks { create_runtime: vec![Hook { path, args }] }
}

/// Checks that a runc container sees the real `export_dir` and programs, and that no other container can change that.
/// It runs on the host as a `createRuntime` hook, after the mounts have been made, with the container's state on stdin.
///
/// The paths of the mounts prove nothing: runc follows symlinks in the image and in volumes that it has mounted before.
pub(crate) fn check_mounts(export_dir: &Path) -> anyhow::Result<()> {
    let state: Value = serde_json::from_reader(std::io::stdin())?;
    let bundle = Path::new(state["bundle"].as_str().context("the state has no bundle")?);
    let config = fs::read(bundle.join("config.json"))?;
    let config: Value = serde_json::from_slice(&config)?;

    let root_path = config["root"]["path"].as_str().context("the container has no root")?;
    let process_root = File::open(format!("/proc/{}/root", state["pid"]))?;
    let root = open_in_root(&process_root, &bundle.join(root_path), ResolveFlags::empty())?;

    let mut sources = config["mounts"].as_array().into_iter().flatten().filter_map(|mount| mount["source"].as_str());
    ensure!(
        !sources.any(|source| is_same_file(&root, Path::new(source))),
        "a volume is mounted at /: use another mountPath"
    );

    let bin_dir = std::env::current_exe()?.with_file_name("");
    let programs =
        ["nova-shim", "nova-probe"].map(|name| (Path::new(CONTAINER_BIN_DIR).join(name), bin_dir.join(name)));
    for (path, source) in programs.into_iter().chain([(NOVA_DIR.into(), export_dir.to_owned())]) {
        ensure!(
            open_in_root(&root, &path, ResolveFlags::NO_SYMLINKS).is_ok_and(|file| is_same_file(&file, &source)),
            "{} is not nova's own: remove the symlink or volume mount that leads into {NOVA_DIR}",
            path.display()
        );
    }

    Ok(())
}

/// Opens `path` with `O_PATH`, as if `root` were the root directory.
fn open_in_root(root: &File, path: &Path, flags: ResolveFlags) -> rustix::io::Result<File> {
    let fd = openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT | flags)?;
    Ok(File::from(fd))
}

fn is_same_file(file: &File, source: &Path) -> bool {
    match (file.metadata(), fs::metadata(source)) {
        (Ok(found), Ok(source)) => found.dev() == source.dev() && found.ino() == source.ino(),
        _ => false,
    }
}

/// Returns the container's image, or `None` if it starts without the shim.
fn select(pod: Option<&NodePod>, container: &Container) -> Result<Option<ContainerImage>, ConfineError> {
    // NRI would replace only the first of several definitions.
    if has_ticket(container) {
        return Err(ConfineError::ReservedVariable);
    }

    let containers = &pod.ok_or(ConfineError::Unlisted)?.containers;
    if containers.is_empty() {
        return Ok(None);
    }

    // The kubelet can learn of a new image or an ephemeral container before the controller does.
    let image = container.annotations.get(IMAGE_ANNOTATION);
    let entry = containers.get(&container.name).ok_or(ConfineError::Unlisted)?;
    if Some(&entry.image) != image {
        return Err(ConfineError::Unlisted);
    }

    let digest = || pinned_digest(&entry.image).ok_or(ConfineError::Unlisted);
    match &entry.refusal {
        Some(reason) => Err(ConfineError::Refused(reason.clone())),
        None if entry.confined => Ok(Some(ContainerImage::Confined(digest()?))),
        None if entry.recorded => Ok(Some(ContainerImage::Recorded(digest()?))),
        None => Ok(None),
    }
}

fn has_ticket(container: &Container) -> bool {
    container.env.iter().any(|variable| variable.split('=').next() == Some(TICKET_VARIABLE))
}

#[cfg(test)]
mod tests {
    use nova_kube_api::syscall_profile::Confinement;

    use super::*;

    fn container(name: &str, image: &str) -> Container {
        let annotations = [(IMAGE_ANNOTATION.to_owned(), image.to_owned())].into();
        Container { name: name.to_owned(), annotations, ..Container::default() }
    }

    #[test]
    fn starts_only_containers_that_the_controller_has_judged() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let pinned = format!("app@{digest}");

        let entry = |image: &str, confined, refusal: Option<&str>| Confinement {
            image: image.to_owned(),
            confined,
            refusal: refusal.map(str::to_owned),
            ..Confinement::default()
        };

        let entries = [entry(&pinned, true, None), entry("log:1", false, None), entry(&pinned, true, Some("deleted"))];
        let containers = ["app", "log", "job"].map(str::to_owned).into_iter().zip(entries).collect();
        let pod = NodePod { containers, ..NodePod::default() };
        let select = |name, image| select(Some(&pod), &container(name, image));
        assert_eq!(select("app", &pinned).unwrap(), Some(ContainerImage::Confined(digest.parse().unwrap())));
        assert!(matches!(select("log", "log:1"), Ok(None)));
        assert!(matches!(select("job", &pinned), Err(ConfineError::Refused(_))));

        for (name, image) in [("app", "app:2"), ("log", &pinned), ("debugger", "log:1")] {
            assert!(matches!(select(name, image), Err(ConfineError::Unlisted)), "{name}");
        }

        assert!(matches!(super::select(Some(&NodePod::default()), &container("any", "any")), Ok(None)));
        assert!(super::select(None, &container("any", "any")).is_err());
    }

    #[test]
    fn container_cannot_bring_its_own_ticket() {
        let container = Container { env: vec![format!("{TICKET_VARIABLE}=x")], ..Container::default() };
        assert!(matches!(select(Some(&NodePod::default()), &container), Err(ConfineError::ReservedVariable)));
    }
}
