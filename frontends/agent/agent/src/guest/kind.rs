//! The kinds of guests, and the properties in which they differ.
//!
//! Code outside `guest` asks for a property, and never matches on the kind.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_model::Backend;
use nova_proto::guest::HostLink;

use super::boot_socket::BootSocket;
use super::capacity::LinkCapacity;
use super::config::GuestEnvironment;
use super::kata::KataGuests;
use super::microvm::Microvm;
use super::process::{GUEST_RUN, ProcessGuests, write_config};
use super::sandbox::{RUNC_SOCKET_DIR, create_export_dir, start_runc};
use super::{BootSpec, Guest, GuestError, PodDirs, serial};
use crate::placement::Placement;

/// Drain timeout of a Kubernetes pod. Its containers have already exited, and its address may be reused at once.
const SANDBOX_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The directory in which kata-agent keeps the tmpfs of each mount of type `ephemeral`, under both shims.
const KATA_EPHEMERAL_DIR: &str = "/run/kata-containers/sandbox/ephemeral";

/// The kind of one pod's guest, with the driver that starts it.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum GuestKind<'a> {
    /// A guest that another program starts, from the `guest.json` that the agent writes.
    External,
    /// A bare app in its own namespaces, behind the emulated muxer.
    Process(&'a ProcessGuests),
    /// An OCI image on the host's kernel.
    Container(&'a ProcessGuests),
    /// A QEMU microVM, with a bare app or an OCI image.
    Microvm(&'a Microvm),
    /// A Kata VM that `nova-agent sandbox` assigns to the pod.
    Kata(&'a KataGuests),
    /// The Kata VM of a Kubernetes pod.
    KataPod(&'a KataGuests),
    /// The namespaces of a Kubernetes pod on the node's kernel.
    RuncPod { programs: &'a ProcessGuests, netns: &'a Path, cgroup: &'a Path },
}

impl GuestKind<'_> {
    /// Checks that the guest can run an OCI image.
    pub(crate) fn check_image_support(self) -> Result<(), GuestError> {
        let message = match self {
            Self::Microvm(_) | Self::Container(_) => return Ok(()),
            Self::Process(_) => "this node has no microVMs: use --guests microvm, or set runtime: container",
            Self::External | Self::Kata(_) | Self::KataPod(_) | Self::RuncPod { .. } => {
                "guest.image needs an agent that starts guests: use --guests microvm"
            }
        };
        Err(GuestError::Placement(message.to_owned()))
    }

    /// Returns whether each boot waits for `nova-agent sandbox`.
    pub(crate) fn waits_for_sandbox(self) -> bool {
        matches!(self, Self::Kata(_))
    }

    /// Returns whether the pod takes a user from `--vmm-users`, if the node has that range.
    pub(crate) fn takes_vmm_user(self) -> bool {
        !matches!(self, Self::Container(_))
    }

    /// Returns whether the guest and its supervisors connect to each other's Unix sockets, with no process between them.
    pub(crate) fn has_direct_link(self) -> bool {
        matches!(self, Self::Container(_) | Self::RuncPod { .. })
    }

    /// Returns whether the guest's VMM and monitor run in jails.
    pub(crate) fn is_jailed(self) -> bool {
        matches!(self, Self::Microvm(_) | Self::Container(_))
    }

    /// Returns whether the guest boots so slowly that the pod runs only once [`Self::console_log`] reports the relay.
    pub(crate) fn reports_relay(self) -> bool {
        matches!(self, Self::Microvm(_) | Self::Container(_))
    }

    /// Returns whether `nova-init` stops the app on request. Other apps are stopped by the runtime that started them.
    pub(crate) fn accepts_stop_request(self) -> bool {
        matches!(self, Self::Process(_) | Self::Container(_) | Self::Microvm(_))
    }

    /// Returns whether the next agent may adopt the guest while its endpoint is pending.
    pub(crate) fn is_adoptable_while_pending(self) -> bool {
        !self.is_kubernetes_pod()
    }

    /// Returns the drain timeout that replaces the placement's, if any.
    pub(crate) fn drain_timeout(self) -> Option<Duration> {
        if self.is_kubernetes_pod() { Some(SANDBOX_DRAIN_TIMEOUT) } else { None }
    }

    /// Returns the capacity of the link to a guest that supervisors reach through `backend`.
    pub(crate) fn link_capacity(self, backend: &Backend) -> LinkCapacity {
        match self {
            Self::Process(_) | Self::Container(_) | Self::Microvm(_) | Self::RuncPod { .. } => LinkCapacity::Uncapped,
            Self::Kata(_) | Self::KataPod(_) if matches!(backend, Backend::Vsock { .. }) => LinkCapacity::Uncapped,
            Self::Kata(_) | Self::KataPod(_) | Self::External => LinkCapacity::Capped,
        }
    }

    /// Returns the log to which nova-init writes.
    pub(crate) fn console_log(self, dirs: &PodDirs) -> PathBuf {
        if matches!(self, Self::Microvm(_)) { dirs.console_log() } else { dirs.guest_log() }
    }

    /// Restarts the tasks that the previous agent ran for an adopted guest.
    pub(crate) fn resume(self, guest: &mut Guest, dirs: &PodDirs, placement: &Placement) {
        match self {
            Self::Microvm(_) => {
                if let Some(publisher) = BootSocket::new(dirs, &placement.socket_file).publish_when_ready() {
                    guest.children.push(publisher);
                }
                guest.children.push(serial::watch(&dirs.console_log(), placement.guest.image.is_some()));
            }
            Self::Kata(kata) => kata.watch_shim(guest),
            Self::KataPod(_) => {
                guest.add_trust_mirror(dirs);
                guest.mirror_trust();
            }
            Self::External | Self::Process(_) | Self::Container(_) | Self::RuncPod { .. } => {}
        }
    }

    pub(super) async fn start(self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        match self {
            Self::External => prepare_external(boot),
            Self::Process(process) | Self::Container(process) => process.start(boot).await,
            Self::Microvm(microvm) => microvm.start(boot).await,
            Self::Kata(kata) => {
                let mut guest = kata.start(boot).await?;
                kata.watch_shim(&mut guest);
                Ok(guest)
            }
            // The shim needs no watch, because the placement is withdrawn when the VMM exits.
            Self::KataPod(kata) => {
                create_export_dir(boot)?;
                let mut guest = kata.start(boot).await?;
                guest.add_trust_mirror(boot.dirs);
                Ok(guest)
            }
            Self::RuncPod { programs, netns, cgroup } => {
                create_export_dir(boot)?;
                start_runc(programs, boot, netns, cgroup).await
            }
        }
    }

    pub(super) fn is_kubernetes_pod(self) -> bool {
        matches!(self, Self::KataPod(_) | Self::RuncPod { .. })
    }

    /// Returns the path of a Kubernetes pod's socket volume as `nova-init` sees it.
    pub(super) fn socket_volume_dir(self, pod_uid: &str) -> PathBuf {
        match self {
            Self::RuncPod { .. } => Path::new(GUEST_RUN).join(RUNC_SOCKET_DIR),
            _ => Path::new(KATA_EPHEMERAL_DIR).join(pod_uid),
        }
    }

    /// Returns the kind's name in logs.
    pub(super) fn name(self) -> &'static str {
        self.into()
    }
}

/// Writes `guest.json`, which is all that an externally started relay needs.
fn prepare_external(boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
    // The relay supports only IPv4. Any other pod can only serve on a Unix socket.
    if boot.placement.endpoint.ip.is_ipv4() {
        let link = HostLink::Unix { dir: "/nova/link".into() };
        let env = GuestEnvironment { capacity: LinkCapacity::Capped, ..ProcessGuests::guest_env(link) };
        write_config(boot, env)?;
    }

    Ok(Guest::default())
}
