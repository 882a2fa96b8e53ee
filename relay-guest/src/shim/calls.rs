//! The calls of one app. Each is taken from the kernel at once and decided by itself, so that one that takes long delays no other.
//!
//! ```text
//! never allowed, or an exec that cannot be inspected --> logged by the node --> fails, regardless of the verdict
//! execve: arguments, files, digests --> still waiting? --> the node's verdict --> continues, or fails
//!                     no verdict in time, or no node --> counted for later ---> EPERM
//! ```
//!
//! The app sees a denial only after the node has logged it, so exiting cannot hide one.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nova_proto::syscalls::{SyscallResponse, PendingCall, ExecFile, SyscallRequest, ExecTarget};
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout_at};

use super::digest::DigestCache;
use super::never::{errno, forced_errno};
use super::node::{NodeClient, LocalDenial};
use super::program::{self, ResolvedExec};
use super::sys::notify::{self, ListenerState, Notification};

/// Programs that are looked for at a time; finding one takes some microseconds.
const MAX_LOOKUPS: usize = 8;
/// Time limit for finding and hashing the files of one exec, including queueing. The node's time limit starts afterwards.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(120);
/// How often an exec that is being inspected is checked for a thread that has been killed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Above this the kernel takes a number for a result and not for an error.
const MAX_ERRNO: u16 = 4095;

/// An app whose calls are served.
struct App {
    listener: AsyncFd<OwnedFd>,
    /// Time limit for the node's verdicts.
    verdict_timeout: Duration,
}

/// What decides calls, for all apps of the guest.
#[derive(Debug)]
pub(super) struct SyscallDispatcher {
    node: Arc<NodeClient>,
    digests: DigestCache,
    lookup_permits: Arc<Semaphore>,
    verdict_timeout: Duration,
    /// Length of a notification.
    notification_size: usize,
}

impl SyscallDispatcher {
    /// Asks `node`, and waits for each verdict for `limit`, unless the node holds the calls of an app.
    ///
    /// # Errors
    /// When the kernel has no notifications.
    pub(super) fn new(node: Arc<NodeClient>, verdict_timeout: Duration) -> io::Result<Self> {
        let lookup_permits = Arc::new(Semaphore::new(MAX_LOOKUPS));
        Ok(Self { node, digests: DigestCache::new(), lookup_permits, verdict_timeout, notification_size: notify::notification_size()? })
    }

    /// An app starts that can write files of root.
    pub(super) fn distrust_root(&self) {
        self.digests.distrust_root();
    }

    /// Serves a listener until nobody lives under its filter any more. Its calls may wait for `hold` longer than others.
    ///
    /// # Errors
    /// When the listener cannot be used. It is closed then, and the kernel refuses what the filter does not allow.
    pub(super) async fn serve(self: Arc<Self>, listener: OwnedFd, hold: Duration) -> io::Result<()> {
        let app = Arc::new(App { listener: crate::sys::register(listener)?, verdict_timeout: self.verdict_timeout + hold });
        let listener = &app.listener;
        let mut calls = JoinSet::new();
        loop {
            let mut ready = tokio::select! {
                ready = listener.readable() => ready?,
                Some(_) = calls.join_next() => continue,
            };
            // Looked at first: to receive without a waiting call would stop everything.
            match notify::poll_state(listener.as_fd())? {
                ListenerState::Closed => return Ok(()),
                ListenerState::Idle => ready.clear_ready(),
                ListenerState::Pending => match notify::receive(listener.as_fd(), self.notification_size) {
                    Ok(call) => {
                        calls.spawn(Arc::clone(&self).handle(Arc::clone(&app), call));
                    }
                    // Its thread was killed or interrupted meanwhile.
                    Err(Errno::ENOENT | Errno::EINTR) => {}
                    Err(error) => return Err(error.into()),
                },
            }
        }
    }

    async fn handle(self: Arc<Self>, app: Arc<App>, call: Notification) {
        let error = match forced_errno(&call) {
            Some(error) => self.deny(&call, error).await,
            None if program::is_exec(&call) => self.decide_exec(&app, &call).await,
            None => self.decide(&app, &call, None).await,
        };
        if app.is_waiting(&call) {
            // It may be killed just now.
            let _ = notify::respond(app.listener.as_fd(), call.id, error);
        }
    }

    /// Returns the errno for an `execve` or `execveat`, or 0 to let it continue.
    async fn decide_exec(&self, app: &App, call: &Notification) -> u16 {
        let killed = async {
            while app.is_waiting(call) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let inspected = tokio::select! {
            biased;
            inspected = self.inspect(*call) => inspected,
            () = killed => return errno(libc::EPERM),
        };
        // Otherwise the thread id may have been reused, and the data is another thread's.
        if !app.is_waiting(call) {
            return errno(libc::EPERM);
        }
        match inspected {
            Ok(target) => self.decide(app, call, Some(target)).await,
            // Not a denial: the kernel returns the same, and every search along PATH runs into these.
            Err(error) if [libc::ENOENT, libc::ENOTDIR, libc::EACCES].map(errno).contains(&error) => error,
            Err(error) => self.deny(call, error).await,
        }
    }

    /// Returns the node's errno for a call, or 0 to let it continue.
    async fn decide(&self, app: &App, call: &Notification, target: Option<ExecTarget>) -> u16 {
        self.request_verdict(app.verdict_timeout, call, target).await.unwrap_or_else(|| {
            self.node.count_denial(LocalDenial { arch: call.arch, number: call.number, timed_out: true });
            errno(libc::EPERM)
        })
    }

    /// Has the node log a call that fails with `error` regardless of its verdict.
    async fn deny(&self, call: &Notification, error: u16) -> u16 {
        if self.request_verdict(self.verdict_timeout, call, None).await.is_none() {
            self.node.count_denial(LocalDenial { arch: call.arch, number: call.number, timed_out: false });
        }
        error
    }

    async fn request_verdict(&self, verdict_timeout: Duration, call: &Notification, target: Option<ExecTarget>) -> Option<u16> {
        let Notification { thread, arch, number, registers, .. } = *call;
        let request = |id| SyscallRequest::Call(PendingCall { id, thread, arch, number, registers, exec: target });
        match self.node.call(verdict_timeout, request).await? {
            SyscallResponse::Verdict { errno, .. } if errno <= MAX_ERRNO => Some(errno),
            _ => None,
        }
    }

    /// Finds and hashes the files that an exec would run. A file that is not hashed in time has no digest.
    async fn inspect(&self, call: Notification) -> Result<ExecTarget, u16> {
        let deadline = Instant::now() + INSPECT_TIMEOUT;
        let found = timeout_at(deadline, self.find(call)).await.map_err(|_| errno(libc::EPERM))?;
        let ResolvedExec { files: found, arguments, loader } = found?;
        let mut files = Vec::new();
        for (path, file) in found {
            let sha256 = match file {
                Some(file) => timeout_at(deadline, self.digests.digest(file)).await.ok().flatten(),
                None => None,
            };
            files.push(ExecFile { path, sha256 });
        }
        Ok(ExecTarget { files, arguments, loader })
    }

    async fn find(&self, call: Notification) -> Result<ResolvedExec, u16> {
        let denied = errno(libc::EPERM);
        let permit = Arc::clone(&self.lookup_permits).acquire_owned().await.map_err(|_| denied)?;
        let lookup = move || {
            let found = program::resolve(&call);
            drop(permit);
            found
        };
        spawn_blocking(lookup).await.map_err(|_| denied)?.map_err(|error| errno(error.raw_os_error()))
    }
}

impl App {
    fn is_waiting(&self, call: &Notification) -> bool {
        notify::is_waiting(self.listener.as_fd(), call.id)
    }
}
