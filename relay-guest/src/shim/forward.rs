//! `nova-shim forward`: serves `nova-shim exec` and forwards the syscalls of the programs it starts.

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use nova_linux::files::proc_fd_path;
use nova_linux::sys::notify::ARCH;
use nova_proto::frame::Framing;
use nova_proto::ids::{BootToken, ImageDigest};
use nova_proto::syscalls::ticket::Ticket;
use nova_proto::syscalls::{LaunchPlan, SyscallRequest, SyscallResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::calls::SyscallDispatcher;
use super::config::ForwardConfig;
use super::node::NodeClient;
use super::permission::is_privileged;
use super::pinned::PinnedFiles;
use super::quota::{Closer, FailureLog, PendingStart, StartQuotas};
use super::socket::{ACK, QUERY_ID, abstract_address, read_message};
use crate::relay::handover::recv_with_fds;
use crate::relay::slots::SupervisorSlots;
use crate::sys::{disable_fd_passing, enable_fd_passing, set_realtime_priority};

/// Timeout for the start request, which `nova-shim exec` sends immediately after connecting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for `nova-shim exec` to read the plan, and again to send its seccomp listener.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the node's launch plan. The node may not be reachable yet while the guest boots.
const PLAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed `accept`, so that the loop does not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for reporting the last denials at shutdown. Shorter than `nova-init`'s grace period.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1500);
/// Target of the `/proc/self/fd` link of a seccomp listener.
const LISTENER_LINK: &str = "anon_inode:seccomp notify";
/// Lower and upper bound on the per-user descriptor quota.
const USER_QUOTA_RANGE: (usize, usize) = (64, 1 << 20);
/// Error sent to an app whose user is over quota.
const OVER_QUOTA: &str =
    "its user is running or starting too many apps in this guest; stop some, or raise the forwarder's RLIMIT_NOFILE";

/// An error starting the forwarder.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// The socket could not be bound, usually because another forwarder is running.
    #[error("cannot listen on {socket}: {source}; is another forwarder running in this guest?")]
    Listen { socket: String, source: io::Error },
    #[error("seccomp user notification is unavailable: {0}; the guest needs Linux 5.6 or later with seccomp")]
    Kernel(#[source] io::Error),
    #[error("cannot start a thread: {0}; raise the guest's process limit")]
    Thread(#[source] io::Error),
}

/// The syscall forwarder, with its socket bound.
#[derive(Debug)]
pub struct Forwarder {
    listener: UnixListener,
    node: Arc<NodeClient>,
    dispatcher: Arc<SyscallDispatcher>,
    slots: SupervisorSlots,
    closer: Closer,
    boot_token: BootToken,
}

/// An app that has completed the handshake.
struct StartedApp {
    listener: OwnedFd,
    /// The image of its container, in a pod.
    image: Option<ImageDigest>,
    /// The plan's extension of the verdict timeout.
    hold: Duration,
    pinned: PinnedFiles,
}

impl Forwarder {
    /// Binds the socket. Must be called within a Tokio runtime, on the thread that will serve.
    pub fn start(config: ForwardConfig) -> Result<Self, ForwardError> {
        let listener =
            listen(&config.socket).map_err(|source| ForwardError::Listen { socket: config.socket.clone(), source })?;

        // A signal can interrupt a syscall until its notification has been received, so this thread must be scheduled
        // ahead of the app.
        if let Err(error) = set_realtime_priority() {
            tracing::warn!(
                %error,
                "failed to get real-time priority, so app syscalls will fail with EINTR more often; start \
                 the forwarder or nova-init with CAP_SYS_NICE"
            );
        }

        let node = Arc::new(NodeClient::new());
        let dispatcher =
            SyscallDispatcher::new(Arc::clone(&node), config.verdict_timeout()).map_err(ForwardError::Kernel)?;

        // Messages are length-prefixed, so truncation is detectable without framing.
        let slots = SupervisorSlots::new(config.link, config.boot_token, Framing::Raw, &[config.host_port]);
        let closer = Closer::start().map_err(ForwardError::Thread)?;
        Ok(Self { listener, node, dispatcher: Arc::new(dispatcher), slots, closer, boot_token: config.boot_token })
    }

    /// Serves until `shutdown` resolves, then closes all listeners and reports the remaining denials. Forwarded
    /// syscalls fail from then on.
    pub async fn serve(self, shutdown: impl Future) {
        let Self { listener, node, dispatcher, slots, closer, boot_token } = self;
        let (stop_tx, stop_rx) = oneshot::channel::<()>();
        let runtime = Handle::current();

        let accept_node = Arc::clone(&node);
        let accepting = async move {
            tokio::select! {
                biased;
                _ = stop_rx => {}
                never = accept(listener, boot_token, &closer, &accept_node, &dispatcher) => match never {},
            }
        };

        // Accept on a normal-priority thread. At real-time priority, a flood would be accepted faster than it can be
        // closed.
        spawn_blocking(move || runtime.block_on(accepting));
        let stop = async {
            shutdown.await;
            drop(stop_tx);

            if timeout(FLUSH_TIMEOUT, node.flush()).await.is_err() {
                tracing::error!(
                    count = node.unreported(),
                    "denials were not logged: the syscall supervisor is unreachable"
                );
            }
        };

        tokio::select! {
            never = node.run(slots) => match never {},
            () = stop => {}
        }
    }
}

async fn accept(
    listener: UnixListener,
    boot_token: BootToken,
    closer: &Closer,
    node: &Arc<NodeClient>,
    dispatcher: &Arc<SyscallDispatcher>,
) -> Infallible {
    let mut apps = JoinSet::new();
    let mut quotas = StartQuotas::new(user_descriptor_quota());
    let mut failures = FailureLog::default();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((app, _)) => match quotas.begin(&app) {
                    Some(start) => {
                        let node = Arc::clone(node);
                        let dispatcher = Arc::clone(dispatcher);
                        apps.spawn(serve_app(app, start, boot_token, closer.clone(), node, dispatcher));
                    }
                    None => {
                        closer.close(app);
                        failures.log(&io::Error::other("too many concurrent starts for this user"));
                    }
                },
                Err(error) => {
                    tracing::debug!(%error, "cannot accept from an app");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(result) = apps.join_next() => {
                if let Ok(Err(error)) = result {
                    failures.log(&error);
                }
            }
        }
    }
}

/// Returns the per-user descriptor quota: a quarter of the limit, so that one user cannot starve the others. Each
/// running app uses one descriptor, plus one per pinned file.
fn user_descriptor_quota() -> usize {
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    usize::try_from(descriptors / 4).unwrap_or(usize::MAX).clamp(USER_QUOTA_RANGE.0, USER_QUOTA_RANGE.1)
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = StdUnixListener::bind_addr(&abstract_address(name)?)?;
    // Refuse `SCM_RIGHTS` until the client has a plan, so that queued or rejected connections close without blocking.
    disable_fd_passing(listener.as_fd());
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Waits for admission, then serves an app until it exits. Returns an error if the app did not start.
async fn serve_app(
    app: UnixStream,
    start: PendingStart,
    boot_token: BootToken,
    closer: Closer,
    node: Arc<NodeClient>,
    dispatcher: Arc<SyscallDispatcher>,
) -> io::Result<()> {
    if is_privileged(&app) {
        dispatcher.distrust_root();
    }

    let Some((handshake_permits, app_permit)) = start.admit().await else {
        // Best effort, since the message is only diagnostic.
        let _ = app.try_write(&SyscallResponse::NoPlan { id: 0, reason: OVER_QUOTA.to_owned() }.encode());
        closer.close(app);
        return Err(io::Error::other(OVER_QUOTA));
    };

    // Run the handshake on its own thread. Any client can send a lingering descriptor, which blocks the closing thread
    // for as long as the sender chooses. That must not delay syscalls.
    let runtime = Handle::current();
    let handshake = move || {
        let result = runtime.block_on(run_handshake(app, boot_token, &node, PinnedFiles::new(app_permit)));
        // Release only after the connection and any received descriptors are closed.
        drop(handshake_permits);
        result
    };

    let Some(StartedApp { listener, image, hold, pinned }) = spawn_blocking(handshake).await?? else { return Ok(()) };
    if let Err(error) = dispatcher.serve(listener, image, hold).await {
        tracing::error!(%error, "failed to serve an app's syscalls, they will fail from now on");
    }

    // Closing the last open file of a filesystem can block on its teardown.
    spawn_blocking(move || drop(pinned)).await?;
    Ok(())
}

/// Sends the launch plan and receives the seccomp listener.
async fn run_handshake(
    mut app: UnixStream,
    boot_token: BootToken,
    node: &NodeClient,
    mut pinned: PinnedFiles,
) -> io::Result<Option<StartedApp>> {
    let (request_id, ticket) = timeout(REQUEST_TIMEOUT, read_start(&mut app, boot_token)).await??;
    let (image, proof) = ticket.map(|ticket| (ticket.image, ticket.forwarder.0)).unzip();
    let response = match node.call(PLAN_TIMEOUT, image.clone(), |id| SyscallRequest::Start { id, arch: ARCH }).await {
        Some(SyscallResponse::Plan { plan, .. }) if pinned.pin_all(&app, &plan.executable_paths) => {
            SyscallResponse::Plan { id: request_id, plan }
        }
        Some(SyscallResponse::Plan { .. }) => SyscallResponse::NoPlan { id: request_id, reason: OVER_QUOTA.to_owned() },
        Some(SyscallResponse::NoPlan { reason, .. }) => SyscallResponse::NoPlan { id: request_id, reason },
        _ => {
            let reason = "the node's syscall supervisor is not responding: start it, or check its log";
            SyscallResponse::NoPlan { id: request_id, reason: reason.to_owned() }
        }
    };

    enable_fd_passing(app.as_fd());
    let mut message = response.encode();
    message.extend(proof.iter().flatten());
    timeout(HANDSHAKE_TIMEOUT, app.write_all(&message)).await??;
    let SyscallResponse::Plan { plan: LaunchPlan { hold_ms, .. }, .. } = response else { return Ok(None) };

    if request_id == QUERY_ID {
        return Ok(None);
    }

    let listener = timeout(HANDSHAKE_TIMEOUT, receive_listener(&app)).await??;

    // One byte always fits in the socket buffer, so no timeout is needed.
    app.write_all(&[ACK]).await?;
    Ok(Some(StartedApp { listener, image, hold: Duration::from_millis(hold_ms.into()), pinned }))
}

/// Reads the start request. Returns its ID and, if it names an image, the ticket that the client has proved to hold.
async fn read_start(app: &mut UnixStream, boot_token: BootToken) -> io::Result<(u64, Option<Ticket>)> {
    let message = read_message(app).await?;
    let Ok((image, SyscallRequest::Start { id, .. })) = SyscallRequest::decode_with_image(&message) else {
        return Err(io::Error::other("expected a start request"));
    };

    let Some(image) = image else { return Ok((id, None)) };
    let ticket = Ticket::derive(boot_token, image);
    let mut secret = [0; 16];
    app.read_exact(&mut secret).await?;

    if !ticket.client.matches(&secret) {
        return Err(io::Error::other("the ticket is for another image or an earlier boot"));
    }

    Ok((id, Some(ticket)))
}

async fn receive_listener(app: &UnixStream) -> io::Result<OwnedFd> {
    let mut descriptors = Vec::new();
    let receive = || recv_with_fds(app.as_fd(), &mut [0], &mut descriptors).map_err(io::Error::from);
    app.async_io(Interest::READABLE, receive).await?;
    let descriptor = descriptors.pop().ok_or_else(|| io::Error::other("no descriptor received"))?;

    // Any client can send any descriptor, and seccomp ioctls on another kind of file could have side effects.
    let name = std::fs::read_link(proc_fd_path(&descriptor))?;
    if name.as_os_str() == LISTENER_LINK {
        Ok(descriptor)
    } else {
        Err(io::Error::other("received descriptor is not a seccomp listener"))
    }
}
