//! `nova-shim forward`: serves `nova-shim exec` and the calls of everything that it started.

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use nova_proto::syscalls::{SyscallResponse, LaunchPlan, SyscallRequest};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::calls::SyscallDispatcher;
use super::config::ForwardConfig;
use super::handshakes::{Closer, FailureLog, StartQuotas, PendingStart};
use super::kept::PinnedFiles;
use super::node::NodeClient;
use super::peer::is_privileged;
use super::socket::{ACK, abstract_address, read_message};
use super::sys::notify::ARCH;
use crate::handover::recv_with_fds;
use crate::relay::slots::SupervisorSlots;
use crate::sys::{disable_fd_passing, set_realtime_priority, enable_fd_passing};

/// For `nova-shim exec` to ask, which it does as soon as it is connected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// For `nova-shim exec` to take the plan, and to hand over its listener: it does nothing else meanwhile.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// For the node to say how a program starts. At the start of a guest it may not be there yet.
const PLAN_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failed accept, so that the loop does not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// For reporting the last denials at shutdown. It is shorter than nova-init's grace period.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1500);
/// What the kernel calls a listener.
const LISTENER_LINK: &str = "anon_inode:seccomp notify";
/// Fewest and most descriptors for the apps of one user that run, whatever the limit is.
const USER_QUOTA_RANGE: (usize, usize) = (64, 1 << 20);
/// What an app hears for which there is no place.
const OVER_QUOTA: &str =
    "its user runs or starts too many apps in this guest; end some, or raise the forwarder's limit of open files";

/// Why the forwarder does not run.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// Another one runs.
    #[error("cannot listen on {socket}: {source}; is another forwarder running in this guest?")]
    Listen {
        /// The socket.
        socket: String,
        /// Why.
        source: io::Error,
    },
    /// The kernel is too old.
    #[error("the kernel cannot notify of calls: {0}; the guest needs Linux 5.6 or later with seccomp")]
    Kernel(#[source] io::Error),
    /// The guest has too many threads.
    #[error("cannot start a thread: {0}; raise the guest's limit of processes")]
    Thread(#[source] io::Error),
}

/// A forwarder that takes apps.
#[derive(Debug)]
pub struct Forwarder {
    listener: UnixListener,
    node: Arc<NodeClient>,
    dispatcher: Arc<SyscallDispatcher>,
    slots: SupervisorSlots,
    closer: Closer,
}

impl Forwarder {
    /// Binds the socket. Must be called within a runtime, on the thread that will serve.
    ///
    /// # Errors
    /// When the name is taken or the kernel lacks what is needed.
    pub fn start(config: ForwardConfig) -> Result<Self, ForwardError> {
        let listener =
            listen(&config.socket).map_err(|source| ForwardError::Listen { socket: config.socket.clone(), source })?;
        // Until a call is taken from the kernel, a signal can make it fail. So no process of the app shall run before that.
        if let Err(error) = set_realtime_priority() {
            tracing::warn!(
                %error,
                "no real-time priority: signals make calls of apps fail with EINTR more often; start the forwarder or its nova-init with \
                 CAP_SYS_NICE"
            );
        }
        let node = Arc::new(NodeClient::new());
        let dispatcher = SyscallDispatcher::new(Arc::clone(&node), config.verdict_timeout()).map_err(ForwardError::Kernel)?;
        // Messages say where they end, so the link needs no records to keep an end apart from a cut.
        let slots = SupervisorSlots::new(config.link, config.boot_token, false, &[config.host_port]);
        let closer = Closer::start().map_err(ForwardError::Thread)?;
        Ok(Self { listener, node, dispatcher: Arc::new(dispatcher), slots, closer })
    }

    /// Serves until `shutdown` resolves, then closes all listeners and reports the remaining denials. Calls of apps fail from then on.
    pub async fn serve(self, shutdown: impl Future) {
        let Self { listener, node, dispatcher, slots, closer } = self;
        let (stop_tx, stop_rx) = oneshot::channel::<()>();
        let (runtime, accept_node) = (Handle::current(), Arc::clone(&node));
        let accepting = async move {
            tokio::select! {
                biased;
                _ = stop_rx => {}
                never = accept(listener, &closer, &accept_node, &dispatcher) => match never {},
            }
        };
        // In an ordinary thread: with the priority of this one, a flood would be accepted faster than it is closed.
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

async fn accept(listener: UnixListener, closer: &Closer, node: &Arc<NodeClient>, dispatcher: &Arc<SyscallDispatcher>) -> Infallible {
    let (mut apps, mut quotas, mut failures) = (JoinSet::new(), StartQuotas::new(user_descriptor_quota()), FailureLog::default());
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((app, _)) => match quotas.begin(&app) {
                    Some(start) => {
                        apps.spawn(serve_app(app, start, closer.clone(), Arc::clone(node), Arc::clone(dispatcher)));
                    }
                    None => {
                        closer.close(app);
                        failures.log(&io::Error::other("its user has too many starts at a time"));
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

/// Each app that runs takes a descriptor, and one for each [`Kept`] file. A quarter of them is for one user, so that others can start
/// whatever it does.
fn user_descriptor_quota() -> usize {
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    usize::try_from(descriptors / 4).unwrap_or(usize::MAX).clamp(USER_QUOTA_RANGE.0, USER_QUOTA_RANGE.1)
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = StdUnixListener::bind_addr(&abstract_address(name)?)?;
    // Until somebody has a plan: what waits or is turned away must be closed at once.
    disable_fd_passing(listener.as_fd());
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Serves an app until it ends, as soon as there is a place for it.
///
/// # Errors
/// When it did not start.
async fn serve_app(app: UnixStream, start: PendingStart, closer: Closer, node: Arc<NodeClient>, dispatcher: Arc<SyscallDispatcher>) -> io::Result<()> {
    if is_privileged(&app) {
        dispatcher.distrust_root();
    }
    let Some((handshake_permits, app_permit)) = start.admit().await else {
        // As much as fits: it is told for people alone.
        let _ = app.try_write(&SyscallResponse::NoPlan { id: 0, reason: OVER_QUOTA.to_owned() }.encode());
        closer.close(app);
        return Err(io::Error::other(OVER_QUOTA));
    };
    // In a thread of its own: whoever finds the socket can send any descriptor, and one that lingers holds up the thread that closes it
    // for as long as its sender likes. No call may wait for that.
    let runtime = Handle::current();
    let handshake = move || {
        let result = runtime.block_on(run_handshake(app, &node, PinnedFiles::new(app_permit)));
        // Only now: the connection and what came with it are closed.
        drop(handshake_permits);
        result
    };
    let Some((listener, hold, pinned)) = spawn_blocking(handshake).await?? else { return Ok(()) };
    if let Err(error) = dispatcher.serve(listener, hold).await {
        tracing::error!(%error, "an app's calls cannot be served: they fail from now on");
    }
    // In a thread: whoever closes the last file of a file system waits for its end.
    spawn_blocking(move || drop(pinned)).await?;
    Ok(())
}

/// Says how a program starts, and takes its listener; with how much longer than usual its calls may wait, and the files that stay open.
async fn run_handshake(mut app: UnixStream, node: &NodeClient, mut pinned: PinnedFiles) -> io::Result<Option<(OwnedFd, Duration, PinnedFiles)>> {
    let message = timeout(REQUEST_TIMEOUT, read_message(&mut app)).await??;
    let Ok(SyscallRequest::Start { id: request_id, .. }) = SyscallRequest::decode(&message) else {
        return Err(io::Error::other("it did not ask how to start"));
    };
    let response = match node.call(PLAN_TIMEOUT, |id| SyscallRequest::Start { id, arch: ARCH }).await {
        Some(SyscallResponse::Plan { plan, .. }) if pinned.pin_all(&app, &plan.executable_paths) => SyscallResponse::Plan { id: request_id, plan },
        Some(SyscallResponse::Plan { .. }) => SyscallResponse::NoPlan { id: request_id, reason: OVER_QUOTA.to_owned() },
        Some(SyscallResponse::NoPlan { reason, .. }) => SyscallResponse::NoPlan { id: request_id, reason },
        _ => {
            let reason = "the node's syscall supervisor does not answer: start it, or look at its log";
            SyscallResponse::NoPlan { id: request_id, reason: reason.to_owned() }
        }
    };
    enable_fd_passing(app.as_fd());
    timeout(HANDSHAKE_TIMEOUT, app.write_all(&response.encode())).await??;
    let SyscallResponse::Plan { plan: LaunchPlan { hold_ms, .. }, .. } = response else { return Ok(None) };
    let listener = timeout(HANDSHAKE_TIMEOUT, receive_listener(&app)).await??;
    // It fits into any socket buffer.
    app.write_all(&[ACK]).await?;
    Ok(Some((listener, Duration::from_millis(hold_ms.into()), pinned)))
}

async fn receive_listener(app: &UnixStream) -> io::Result<OwnedFd> {
    let mut descriptors = Vec::new();
    let receive = || recv_with_fds(app.as_fd(), &mut [0], &mut descriptors).map_err(io::Error::from);
    app.async_io(Interest::READABLE, receive).await?;
    let descriptor = descriptors.pop().ok_or_else(|| io::Error::other("it handed nothing over"))?;
    // Whoever finds the socket can send anything, and to ask another descriptor for calls could do things.
    let name = std::fs::read_link(format!("/proc/self/fd/{}", descriptor.as_raw_fd()))?;
    if name.as_os_str() == LISTENER_LINK { Ok(descriptor) } else { Err(io::Error::other("it handed over no listener")) }
}
