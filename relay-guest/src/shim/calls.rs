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
use nova_proto::syscalls::{Answer, Call, File, Question, Start};
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout_at};

use super::digest::Digests;
use super::never::{errno, refusal};
use super::node::{Node, Refused};
use super::program::{self, Found};
use super::sys::notify::{self, State, Waiting};

/// Programs that are looked for at a time; finding one takes some microseconds.
const SEEKERS: usize = 8;
/// Time limit for finding and hashing the files of one exec, including queueing. The node's time limit starts afterwards.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(120);
/// How often an exec that is being inspected is checked for a thread that has been killed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Above this the kernel takes a number for a result and not for an error.
const ERRNO_MAX: u16 = 4095;

/// An app whose calls are served.
struct App {
    listener: AsyncFd<OwnedFd>,
    /// Time limit for the node's verdicts.
    limit: Duration,
}

/// What decides calls, for all apps of the guest.
#[derive(Debug)]
pub(super) struct Desk {
    node: Arc<Node>,
    digests: Digests,
    seekers: Arc<Semaphore>,
    limit: Duration,
    /// Length of a notification.
    length: usize,
}

impl Desk {
    /// Asks `node`, and waits for each verdict for `limit`, unless the node holds the calls of an app.
    ///
    /// # Errors
    /// When the kernel has no notifications.
    pub(super) fn new(node: Arc<Node>, limit: Duration) -> io::Result<Self> {
        let seekers = Arc::new(Semaphore::new(SEEKERS));
        Ok(Self { node, digests: Digests::new(), seekers, limit, length: notify::length()? })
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
        let app = Arc::new(App { listener: crate::sys::register(listener)?, limit: self.limit + hold });
        let listener = &app.listener;
        let mut calls = JoinSet::new();
        loop {
            let mut ready = tokio::select! {
                ready = listener.readable() => ready?,
                Some(_) = calls.join_next() => continue,
            };
            // Looked at first: to receive without a waiting call would stop everything.
            match notify::state(listener.as_fd())? {
                State::Ended => return Ok(()),
                State::Quiet => ready.clear_ready(),
                State::Waiting => match notify::receive(listener.as_fd(), self.length) {
                    Ok(call) => {
                        calls.spawn(Arc::clone(&self).settle(Arc::clone(&app), call));
                    }
                    // Its thread was killed or interrupted meanwhile.
                    Err(Errno::ENOENT | Errno::EINTR) => {}
                    Err(error) => return Err(error.into()),
                },
            }
        }
    }

    async fn settle(self: Arc<Self>, app: Arc<App>, call: Waiting) {
        let error = match refusal(&call) {
            Some(error) => self.deny(&call, error).await,
            None if program::is_start(&call) => self.judge_exec(&app, &call).await,
            None => self.judge(&app, &call, None).await,
        };
        if app.is_waiting(&call) {
            // It may be killed just now.
            let _ = notify::answer(app.listener.as_fd(), call.id, error);
        }
    }

    /// Returns the errno for an `execve` or `execveat`, or 0 to let it continue.
    async fn judge_exec(&self, app: &App, call: &Waiting) -> u16 {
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
            Ok(start) => self.judge(app, call, Some(start)).await,
            // Not a denial: the kernel returns the same, and every search along PATH runs into these.
            Err(error) if [libc::ENOENT, libc::ENOTDIR, libc::EACCES].map(errno).contains(&error) => error,
            Err(error) => self.deny(call, error).await,
        }
    }

    /// Returns the node's errno for a call, or 0 to let it continue.
    async fn judge(&self, app: &App, call: &Waiting, start: Option<Start>) -> u16 {
        self.ask(app.limit, call, start).await.unwrap_or_else(|| {
            self.node.count(Refused { arch: call.arch, number: call.number, is_unanswered: true });
            errno(libc::EPERM)
        })
    }

    /// Has the node log a call that fails with `error` regardless of its verdict.
    async fn deny(&self, call: &Waiting, error: u16) -> u16 {
        if self.ask(self.limit, call, None).await.is_none() {
            self.node.count(Refused { arch: call.arch, number: call.number, is_unanswered: false });
        }
        error
    }

    async fn ask(&self, limit: Duration, call: &Waiting, start: Option<Start>) -> Option<u16> {
        let Waiting { thread, arch, number, registers, .. } = *call;
        let question = |id| Question::Call(Call { id, thread, arch, number, registers, start });
        match self.node.ask(limit, question).await? {
            Answer::Verdict { errno, .. } if errno <= ERRNO_MAX => Some(errno),
            _ => None,
        }
    }

    /// Finds and hashes the files that an exec would run. A file that is not hashed in time has no digest.
    async fn inspect(&self, call: Waiting) -> Result<Start, u16> {
        let deadline = Instant::now() + INSPECT_TIMEOUT;
        let found = timeout_at(deadline, self.find(call)).await.map_err(|_| errno(libc::EPERM))?;
        let Found { files: found, arguments, loader } = found?;
        let mut files = Vec::new();
        for (path, file) in found {
            let sha256 = match file {
                Some(file) => timeout_at(deadline, self.digests.of(file)).await.ok().flatten(),
                None => None,
            };
            files.push(File { path, sha256 });
        }
        Ok(Start { files, arguments, loader })
    }

    async fn find(&self, call: Waiting) -> Result<Found, u16> {
        let refused = errno(libc::EPERM);
        let place = Arc::clone(&self.seekers).acquire_owned().await.map_err(|_| refused)?;
        let seek = move || {
            let found = program::find(&call);
            drop(place);
            found
        };
        spawn_blocking(seek).await.map_err(|_| refused)?.map_err(|error| errno(error.raw_os_error()))
    }
}

impl App {
    fn is_waiting(&self, call: &Waiting) -> bool {
        notify::is_waiting(self.listener.as_fd(), call.id)
    }
}
