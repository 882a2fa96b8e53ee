//! Process guests: nova-init and its children run in private PID, network and mount namespaces.
//!
//! A container has a [direct link](super::direct_link). A bare app stands in for a VM, behind the emulated muxer:
//!
//! ```text
//! <guest root>/<pod>/v.sock  <-- nova-agent mux -->  <run dir>/pods/<pod>/link  ==  /run/nova/link in the guest
//! ```
//!
//! The guest has a private `/run`, `/tmp` and `/etc/hosts` and cannot see the directories of the agent or other pods.
//! Unlike a microVM, this is not a security boundary: the kernel and file system are shared with the host.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use nova_images::{APP_UID, RELAY_UID};
use nova_launcher::{ContainerMounts, Launch, LinkMount, Mounts};
use nova_proto::guest::HostLink;

use super::capacity::LinkCapacity;
use super::config::GuestEnvironment;
use super::image::DeviceSource;
use super::{BootSpec, Container, Guest, GuestError, config_bytes, io_error, wait_for_socket, write_private};
use crate::children::ManagedProcess;
use crate::mux::NON_RELAY_CONNECTIONS;

/// Directory that the launcher populates inside a process guest.
pub(crate) const GUEST_RUN: &str = "/run/nova";
/// Directory of the link's sockets inside a process guest.
pub(super) const GUEST_LINK: &str = "/run/nova/link";

/// The process guest backend.
#[derive(Debug, Clone)]
pub(crate) struct ProcessGuests {
    /// Path of the agent binary, which acts as muxer and launcher.
    pub self_exe: PathBuf,
    /// Directory containing nova-init, nova-relay, nova-shim and nova-lab.
    pub bin_dir: PathBuf,
    /// Directories hidden from guests: the guest root and the run directory.
    pub hide: Vec<PathBuf>,
}

/// Returns whether a TUN device is available for pings. Process guests share the host's kernel and `/dev`.
fn has_tun() -> bool {
    fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun").is_ok()
}

impl ProcessGuests {
    pub(super) fn guest_env(link: HostLink) -> GuestEnvironment {
        GuestEnvironment {
            link,
            modules: Vec::new(),
            is_guest_init: false,
            separate_users: has_separate_users(),
            has_tun: has_tun(),
            bin_dir: format!("{GUEST_RUN}/bin"),
            ready_timeout_s: super::config::READY_TIMEOUT_S,
            capacity: LinkCapacity::Uncapped,
            is_kernel_vsock: false,
        }
    }

    /// Returns the files required to start any guest.
    pub(super) fn required_files(&self) -> Vec<PathBuf> {
        vec![self.self_exe.clone(), self.bin_dir.join("nova-init"), self.bin_dir.join("nova-relay")]
    }

    pub(super) async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        boot.require_command()?;
        self.check_requirements(boot)?;

        let private_dir = &boot.dirs.private;
        let mut mux = None;
        let link = if boot.kind.has_direct_link() {
            write_config(boot, Self::guest_env(HostLink::Direct { dir: GUEST_LINK.into() }))?;
            LinkMount::Direct(boot.dirs.shared.clone())
        } else {
            write_config(boot, Self::guest_env(HostLink::Unix { dir: GUEST_LINK.into() }))?;
            let dir = private_dir.join("link");
            mux = Some(self.start_muxer(&dir, boot).await?);
            LinkMount::Muxer(dir)
        };

        let monitor = boot.launch_monitor(&self.self_exe)?;
        let init = self.init(private_dir, link, boot.container);
        let guest = boot.launch("guest", &self.self_exe, init, "guest.log")?;

        let waker = boot.wake_monitor_when_ready(&boot.dirs.guest_log());
        let children = [guest].into_iter().chain(monitor).chain(mux).chain(waker).collect();
        Ok(Guest { children, sandbox: None })
    }

    /// Explains the failures that the guest could only report as a missing file.
    fn check_requirements(&self, boot: &BootSpec<'_>) -> Result<(), GuestError> {
        if boot.container.is_some() {
            let message = "a container needs read and write access to /dev/net/tun: run `modprobe tun`, \
                           and `chmod 666 /dev/net/tun`";
            return if has_tun() { Ok(()) } else { Err(GuestError::Program(message.to_owned())) };
        }

        let Some(program) = boot.placement.guest.command.first().map(Path::new) else { return Ok(()) };
        let mut hidden = self.hide.iter().map(PathBuf::as_path).chain(["/tmp", "/run"].map(Path::new));
        match hidden.find(|dir| program.starts_with(dir) && !program.starts_with(GUEST_RUN)) {
            Some(dir) => Err(GuestError::Placement(format!(
                "cannot run {}: process guests do not see the host's {}; move the program elsewhere",
                program.display(),
                dir.display()
            ))),
            None => Ok(()),
        }
    }

    async fn start_muxer(&self, link: &Path, boot: &BootSpec<'_>) -> Result<ManagedProcess, GuestError> {
        create_link_dir(link)?;

        let socket = boot.dirs.shared.join(&boot.placement.socket_file);
        let max_connections = boot.placement.endpoint.limits.wanted_relay_connections() + NON_RELAY_CONNECTIONS;

        let mut command = vec![self.self_exe.display().to_string(), "mux".into()];
        command.extend(["--socket".into(), socket.display().to_string()]);
        command.extend(["--guest".into(), link.display().to_string()]);
        command.extend(["--max-connections".into(), max_connections.to_string()]);
        for port in boot.ports.host.iter().chain(&boot.ports.syscalls) {
            command.extend(["--host-port".into(), port.to_string()]);
        }

        let launch = Launch::with_private_network(command).no_symlinks_in(&boot.dirs.shared);
        let mux = boot.launch("muxer", &self.self_exe, launch, "mux.log")?;
        wait_for_socket(&socket, &mux).await?;
        Ok(mux)
    }

    fn init(&self, private_dir: &Path, link: LinkMount, container: Option<&Container>) -> Launch {
        let command =
            [format!("{GUEST_RUN}/bin/nova-init"), "--config".into(), format!("{GUEST_RUN}/guest.json")].to_vec();
        let mounts = Mounts {
            stage: private_dir.join("stage"),
            config: private_dir.join("guest.json"),
            programs: self.bin_dir.clone(),
            link,
            sockets_gid: has_separate_users().then_some(APP_UID),
            hide: self.hide.clone(),
            container: container.map(container_mounts),
        };
        let cgroup = container.and_then(|container| container.cgroup.clone());
        Launch::with_private_network(command).with_mounts(mounts).with_guest_cgroup(cgroup)
    }
}

fn container_mounts(container: &Container) -> ContainerMounts {
    let mut mounts = ContainerMounts { crun: container.crun.clone(), ..ContainerMounts::default() };
    for device in &container.devices {
        match &device.source {
            DeviceSource::Directory(dir) => mounts.directories.push((device.name.clone(), dir.clone())),
            DeviceSource::Share { share, .. } => mounts.shares.push((device.name.clone(), share.clone())),
            DeviceSource::Disk { .. } => {}
        }
    }

    mounts
}

pub(super) fn write_config(boot: &BootSpec<'_>, guest_env: GuestEnvironment) -> Result<(), GuestError> {
    let config = config_bytes(boot, guest_env)?;
    write_private(&boot.dirs.private.join("guest.json"), &config)
}

/// Creates the link directory. The relay and the app bind sockets here as different users, so the sticky bit keeps each
/// from replacing the other's.
fn create_link_dir(link: &Path) -> Result<(), GuestError> {
    let _ = nova_daemon::files::remove_tree(link);
    fs::create_dir_all(link).map_err(io_error("create", link))?;
    fs::set_permissions(link, fs::Permissions::from_mode(0o1777)).map_err(io_error("set the mode of", link))
}

/// Returns the user of the relays that run on this host's kernel.
pub(crate) fn relay_uid() -> u32 {
    if has_separate_users() { RELAY_UID } else { nix::unistd::geteuid().as_raw() }
}

/// Returns whether the relay and the app can run as separate users in this user namespace.
fn has_separate_users() -> bool {
    // Read once, so that a guest and each update of its endpoint name the same user.
    static UID_MAP: LazyLock<String> = LazyLock::new(|| fs::read_to_string("/proc/self/uid_map").unwrap_or_default());
    has_uids(&UID_MAP)
}

/// Returns whether a `uid_map` covers the relay and app UIDs.
fn has_uids(map: &str) -> bool {
    let is_mapped = |uid| map.lines().filter_map(parse_uid_range).any(|range| range.contains(&u64::from(uid)));
    is_mapped(RELAY_UID) && is_mapped(APP_UID)
}

/// Returns the UIDs that one line of a `uid_map` makes available inside the namespace.
fn parse_uid_range(line: &str) -> Option<Range<u64>> {
    let mut numbers = line.split_whitespace().map(|number| number.parse::<u64>().ok());
    let first = numbers.next()??;
    let _host_first = numbers.next()??;
    let count = numbers.next()??;
    Some(first..first.saturating_add(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_mapped_relay_and_app_uids() {
        assert!(!has_uids("         0       1000          1\n"));
        assert!(!has_uids(""));
        assert!(has_uids("         0          0 4294967295\n"));
        assert!(has_uids("0 1000 1\n1 100000 65536\n"));
    }
}
