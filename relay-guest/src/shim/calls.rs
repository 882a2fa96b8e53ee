//! Handles the seccomp notifications of an app. Each is received immediately and decided in its own task, so that a
//! slow one delays no others.
//!
//! - A syscall that is never allowed, or an exec that cannot be inspected, is logged by the node and fails regardless
//!   of the verdict.
//! - For an exec, the arguments, files and digests are collected and sent to the node if the thread is still waiting.
//! - If the node is unreachable or late, the syscall fails with `EPERM` and is counted for a later report.
//!
//! The app sees a denial only after the node has logged it, so exiting cannot hide one.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nova_linux::sys::notify::{self, ARCH, ListenerState, Notification};
use nova_proto::ids::ImageDigest;
use nova_proto::syscalls::never::{self, ENOSYS, EPERM, X32};
use nova_proto::syscalls::{ExecFile, ExecTarget, PendingCall, SyscallRequest, SyscallResponse};
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout_at};

use super::digest::DigestCache;
use super::node::{LocalDenial, NodeClient};
use super::program::{self, ResolvedExec};

/// Maximum number of concurrent executable lookups. Each takes microseconds.
const MAX_LOOKUPS: usize = 8;
/// Time limit for finding and hashing the files of one exec, including queueing. The node's time limit starts afterwards.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(120);
/// How often an exec that is being inspected is checked for a thread that has been killed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Largest value that the kernel treats as an errno.
const MAX_ERRNO: u16 = 4095;

/// An app under seccomp supervision.
struct App {
    listener: AsyncFd<OwnedFd>,
    /// The image of its container, in a pod. It is bound to the listener, so the app cannot change it.
    image: Option<ImageDigest>,
    /// Time limit for the node's verdicts.
    verdict_timeout: Duration,
}

/// Decides the forwarded syscalls of all apps in the guest.
#[derive(Debug)]
pub(super) struct SyscallDispatcher {
    node: Arc<NodeClient>,
    digests: DigestCache,
    lookup_permits: Arc<Semaphore>,
    verdict_timeout: Duration,
    /// The kernel's size of `struct seccomp_notif`.
    notification_size: notify::NotificationSize,
}

impl SyscallDispatcher {
    /// Creates a dispatcher that waits up to `verdict_timeout` for each verdict from `node`. Fails if the kernel lacks
    /// seccomp user notification.
    pub(super) fn new(node: Arc<NodeClient>, verdict_timeout: Duration) -> io::Result<Self> {
        let lookup_permits = Arc::new(Semaphore::new(MAX_LOOKUPS));
        let notification_size = notify::notification_size()?;
        Ok(Self { node, digests: DigestCache::new(), lookup_permits, verdict_timeout, notification_size })
    }

    /// Stops trusting root-owned files to be immutable, because an app that can write them is starting.
    pub(super) fn distrust_root(&self) {
        self.digests.distrust_root();
    }

    /// Serves a seccomp listener until no process uses its filter. `hold` extends the verdict timeout for this app.
    ///
    /// On error the listener is closed, and the kernel then fails every syscall that the filter does not allow.
    pub(super) async fn serve(
        self: Arc<Self>,
        listener: OwnedFd,
        image: Option<ImageDigest>,
        hold: Duration,
    ) -> io::Result<()> {
        let verdict_timeout = self.verdict_timeout + hold;
        let app = Arc::new(App { listener: crate::sys::register(listener)?, image, verdict_timeout });
        let listener = &app.listener;
        let mut calls = JoinSet::new();

        loop {
            let mut ready = tokio::select! {
                ready = listener.readable() => ready?,
                Some(_) = calls.join_next() => continue,
            };
            // Poll first, because receiving without a pending notification would block the whole runtime.
            match notify::poll_state(listener.as_fd())? {
                ListenerState::Closed => return Ok(()),
                ListenerState::Idle => ready.clear_ready(),
                ListenerState::Pending => match notify::receive(listener.as_fd(), self.notification_size) {
                    Ok(call) => {
                        calls.spawn(Arc::clone(&self).handle(Arc::clone(&app), call));
                    }
                    // The thread was killed or interrupted in the meantime.
                    Err(Errno::ENOENT | Errno::EINTR) => {}
                    Err(error) => return Err(error.into()),
                },
            }
        }
    }

    async fn handle(self: Arc<Self>, app: Arc<App>, call: Notification) {
        let error = match forced_errno(&call) {
            Some(error) => self.deny(&app, &call, error).await,
            None if program::is_exec(&call) => self.decide_exec(&app, &call).await,
            None => self.decide(&app, &call, None).await,
        };
        if app.is_waiting(&call) {
            // The thread may be killed at any moment.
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
            () = killed => return EPERM,
        };

        // Otherwise the thread id may have been reused, and the data is another thread's.
        if !app.is_waiting(call) {
            return EPERM;
        }

        match inspected {
            Ok(target) => self.decide(app, call, Some(target)).await,
            // Not a denial: the kernel returns the same errors, and every `PATH` search hits them.
            Err(error) if [libc::ENOENT, libc::ENOTDIR, libc::EACCES].map(errno).contains(&error) => error,
            Err(error) => self.deny(app, call, error).await,
        }
    }

    /// Returns the node's errno for a call, or 0 to let it continue.
    async fn decide(&self, app: &App, call: &Notification, target: Option<ExecTarget>) -> u16 {
        self.request_verdict(app, app.verdict_timeout, call, target).await.unwrap_or_else(|| {
            self.node.count_denial(LocalDenial { arch: call.arch, number: call.number, timed_out: true });
            EPERM
        })
    }

    /// Has the node log a call that fails with `error` regardless of its verdict.
    async fn deny(&self, app: &App, call: &Notification, error: u16) -> u16 {
        if self.request_verdict(app, self.verdict_timeout, call, None).await.is_none() {
            self.node.count_denial(LocalDenial { arch: call.arch, number: call.number, timed_out: false });
        }
        error
    }

    async fn request_verdict(
        &self,
        app: &App,
        verdict_timeout: Duration,
        call: &Notification,
        target: Option<ExecTarget>,
    ) -> Option<u16> {
        let Notification { thread, arch, number, registers, .. } = *call;
        let request = |id| SyscallRequest::Call(PendingCall { id, thread, arch, number, registers, exec: target });
        match self.node.call(verdict_timeout, app.image.clone(), request).await? {
            SyscallResponse::Verdict { errno, .. } if errno <= MAX_ERRNO => Some(errno),
            _ => None,
        }
    }

    /// Finds and hashes the files that an exec would run. A file that is not hashed in time has no digest.
    async fn inspect(&self, call: Notification) -> Result<ExecTarget, u16> {
        let deadline = Instant::now() + INSPECT_TIMEOUT;
        let found = timeout_at(deadline, self.find(call)).await.map_err(|_| EPERM)?;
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
        let permit = Arc::clone(&self.lookup_permits).acquire_owned().await.map_err(|_| EPERM)?;
        let lookup = move || {
            let found = program::resolve(&call);
            drop(permit);
            found
        };
        spawn_blocking(lookup).await.map_err(|_| EPERM)?.map_err(|error| errno(error.raw_os_error()))
    }
}

impl App {
    fn is_waiting(&self, call: &Notification) -> bool {
        notify::is_waiting(self.listener.as_fd(), call.id)
    }
}

/// Returns the errno for a syscall that is never allowed. The seccomp filter and the node deny it too.
fn forced_errno(call: &Notification) -> Option<u16> {
    // x32 syscalls report the same architecture as x86-64, and no native syscall number is that high.
    let is_foreign = call.arch != ARCH || call.number >= X32;
    if is_foreign { Some(ENOSYS) } else { never::denial_errno(call.arch, call.number, &call.registers) }
}

/// Converts an errno to its wire representation.
fn errno(number: i32) -> u16 {
    u16::try_from(number).unwrap_or(EPERM)
}

#[cfg(test)]
mod tests {
    use nix::libc::c_long;

    use super::*;

    fn errno_for(arch: u32, number: c_long, registers: [u64; 6]) -> Option<u16> {
        let number = u32::try_from(number).unwrap();
        forced_errno(&Notification { id: 1, thread: 1, arch, number, registers })
    }

    #[test]
    fn denies_forbidden_syscalls_locally() {
        let no_args = [0; 6];
        for number in [libc::SYS_mount, libc::SYS_bpf, libc::SYS_io_uring_setup, libc::SYS_ptrace] {
            assert_eq!(errno_for(ARCH, number, no_args), Some(1), "{number}");
        }

        // ENOSYS forces a fallback to clone, whose flags are visible.
        assert_eq!(errno_for(ARCH, libc::SYS_clone3, no_args), Some(38));
        for (number, registers) in [
            (libc::SYS_clone, [0x1000_0000, 0, 0, 0, 0, 0]),
            (libc::SYS_seccomp, [1, 8 | 32, 0, 0, 0, 0]),
            (libc::SYS_socket, [40, 1, 0, 0, 0, 0]),
        ] {
            assert_eq!(errno_for(ARCH, number, registers), Some(1), "{number}");
            assert_eq!(errno_for(ARCH, number, no_args), None, "{number}: the node decides");
        }

        assert_eq!(errno_for(0x4000_0003, libc::SYS_getpid, no_args), Some(38), "foreign architecture");
        assert_eq!(errno_for(ARCH, libc::SYS_getpid | 0x4000_0000, no_args), Some(38), "x32");
        assert_eq!(errno_for(ARCH, libc::SYS_execve, no_args), None);
    }
}
