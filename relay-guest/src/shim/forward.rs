//! `nova-shim forward`: serves `nova-shim exec` and the calls of everything that it started.

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};
use nova_proto::syscalls::{Answer, Plan, Question};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::calls::Desk;
use super::config::ForwardConfig;
use super::handshakes::{Closer, Failures, Places, Start};
use super::kept::Kept;
use super::node::Node;
use super::peer::is_privileged;
use super::socket::{SERVED, address, read_message};
use super::sys::notify::ARCH;
use crate::handover::receive_some;
use crate::relay::slots::Slots;
use crate::sys::{refuse_descriptors, run_first, take_descriptors};

/// For `nova-shim exec` to ask, which it does as soon as it is connected.
const QUESTION_DEADLINE: Duration = Duration::from_secs(2);
/// For `nova-shim exec` to take the plan, and to hand over its listener: it does nothing else meanwhile.
const EXEC_DEADLINE: Duration = Duration::from_secs(10);
/// For the node to say how a program starts. At the start of a guest it may not be there yet.
const PLAN_DEADLINE: Duration = Duration::from_secs(10);
/// After a failed accept, so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// For reporting the last denials at shutdown. It is shorter than nova-init's grace period.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1500);
/// What the kernel calls a listener.
const LISTENER: &str = "anon_inode:seccomp notify";
/// Fewest and most descriptors for the apps of one user that run, whatever the limit is.
const APPS: (usize, usize) = (64, 1 << 20);
/// What an app hears for which there is no place.
const CROWDED: &str =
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
    node: Arc<Node>,
    desk: Arc<Desk>,
    slots: Slots,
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
        if let Err(error) = run_first() {
            tracing::warn!(
                %error,
                "no real-time priority: signals make calls of apps fail with EINTR more often; start the forwarder or its nova-init with \
                 CAP_SYS_NICE"
            );
        }
        let node = Arc::new(Node::new());
        let desk = Desk::new(Arc::clone(&node), config.answer_within()).map_err(ForwardError::Kernel)?;
        // Messages say where they end, so the link needs no records to keep an end apart from a cut.
        let slots = Slots::new(config.link, config.boot_token, false, &[config.host_port]);
        let closer = Closer::start().map_err(ForwardError::Thread)?;
        Ok(Self { listener, node, desk: Arc::new(desk), slots, closer })
    }

    /// Serves until `shutdown` resolves, then closes all listeners and reports the remaining denials. Calls of apps fail from then on.
    pub async fn serve(self, shutdown: impl Future) {
        let Self { listener, node, desk, slots, closer } = self;
        let (held, dropped) = oneshot::channel::<()>();
        let (runtime, asked) = (Handle::current(), Arc::clone(&node));
        let accepting = async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                never = accept(listener, &closer, &asked, &desk) => match never {},
            }
        };
        // In an ordinary thread: with the priority of this one, a flood would be accepted faster than it is closed.
        spawn_blocking(move || runtime.block_on(accepting));
        let stop = async {
            shutdown.await;
            drop(held);
            if timeout(FLUSH_TIMEOUT, node.flush()).await.is_err() {
                tracing::error!(
                    count = node.unreported(),
                    "denials were not logged: the syscall supervisor is unreachable"
                );
            }
        };
        tokio::select! {
            never = node.keep(slots) => match never {},
            () = stop => {}
        }
    }
}

async fn accept(listener: UnixListener, closer: &Closer, node: &Arc<Node>, desk: &Arc<Desk>) -> Infallible {
    let (mut apps, mut places, mut failures) = (JoinSet::new(), Places::new(apps_of_a_user()), Failures::default());
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((app, _)) => match places.begin(&app) {
                    Some(start) => {
                        apps.spawn(serve_app(app, start, closer.clone(), Arc::clone(node), Arc::clone(desk)));
                    }
                    None => {
                        closer.close(app);
                        failures.tell(&io::Error::other("its user has too many starts at a time"));
                    }
                },
                Err(error) => {
                    tracing::debug!(%error, "cannot accept from an app");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(ended) = apps.join_next() => {
                if let Ok(Err(error)) = ended {
                    failures.tell(&error);
                }
            }
        }
    }
}

/// Each app that runs takes a descriptor, and one for each [`Kept`] file. A quarter of them is for one user, so that others can start
/// whatever it does.
fn apps_of_a_user() -> usize {
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    usize::try_from(descriptors / 4).unwrap_or(usize::MAX).clamp(APPS.0, APPS.1)
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let listener = StdUnixListener::bind_addr(&address(name)?)?;
    // Until somebody has a plan: what waits or is turned away must be closed at once.
    refuse_descriptors(listener.as_fd());
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Serves an app until it ends, as soon as there is a place for it.
///
/// # Errors
/// When it did not start.
async fn serve_app(app: UnixStream, start: Start, closer: Closer, node: Arc<Node>, desk: Arc<Desk>) -> io::Result<()> {
    if is_privileged(&app) {
        desk.distrust_root();
    }
    let Some((places, place)) = start.turn().await else {
        // As much as fits: it is told for people alone.
        let _ = app.try_write(&Answer::NoPlan { id: 0, why: CROWDED.to_owned() }.encode());
        closer.close(app);
        return Err(io::Error::other(CROWDED));
    };
    // In a thread of its own: whoever finds the socket can send any descriptor, and one that lingers holds up the thread that closes it
    // for as long as its sender likes. No call may wait for that.
    let runtime = Handle::current();
    let handshake = move || {
        let welcomed = runtime.block_on(welcome(app, &node, Kept::new(place)));
        // Only now: the connection and what came with it are closed.
        drop(places);
        welcomed
    };
    let Some((listener, hold, kept)) = spawn_blocking(handshake).await?? else { return Ok(()) };
    if let Err(error) = desk.serve(listener, hold).await {
        tracing::error!(%error, "an app's calls cannot be served: they fail from now on");
    }
    // In a thread: whoever closes the last file of a file system waits for its end.
    spawn_blocking(move || drop(kept)).await?;
    Ok(())
}

/// Says how a program starts, and takes its listener; with how much longer than usual its calls may wait, and the files that stay open.
async fn welcome(mut app: UnixStream, node: &Node, mut kept: Kept) -> io::Result<Option<(OwnedFd, Duration, Kept)>> {
    let message = timeout(QUESTION_DEADLINE, read_message(&mut app)).await??;
    let Ok(Question::Start { id: asked, .. }) = Question::decode(&message) else {
        return Err(io::Error::other("it did not ask how to start"));
    };
    let answer = match node.ask(PLAN_DEADLINE, |id| Question::Start { id, arch: ARCH }).await {
        Some(Answer::Plan { plan, .. }) if kept.open(&app, &plan.execute) => Answer::Plan { id: asked, plan },
        Some(Answer::Plan { .. }) => Answer::NoPlan { id: asked, why: CROWDED.to_owned() },
        Some(Answer::NoPlan { why, .. }) => Answer::NoPlan { id: asked, why },
        _ => {
            let why = "the node's syscall supervisor does not answer: start it, or look at its log";
            Answer::NoPlan { id: asked, why: why.to_owned() }
        }
    };
    take_descriptors(app.as_fd());
    timeout(EXEC_DEADLINE, app.write_all(&answer.encode())).await??;
    let Answer::Plan { plan: Plan { hold_ms, .. }, .. } = answer else { return Ok(None) };
    let listener = timeout(EXEC_DEADLINE, take_listener(&app)).await??;
    // It fits into any socket buffer.
    app.write_all(&[SERVED]).await?;
    Ok(Some((listener, Duration::from_millis(hold_ms.into()), kept)))
}

async fn take_listener(app: &UnixStream) -> io::Result<OwnedFd> {
    let mut descriptors = Vec::new();
    let receive = || receive_some(app.as_fd(), &mut [0], &mut descriptors).map_err(io::Error::from);
    app.async_io(Interest::READABLE, receive).await?;
    let descriptor = descriptors.pop().ok_or_else(|| io::Error::other("it handed nothing over"))?;
    // Whoever finds the socket can send anything, and to ask another descriptor for calls could do things.
    let name = std::fs::read_link(format!("/proc/self/fd/{}", descriptor.as_raw_fd()))?;
    if name.as_os_str() == LISTENER { Ok(descriptor) } else { Err(io::Error::other("it handed over no listener")) }
}
