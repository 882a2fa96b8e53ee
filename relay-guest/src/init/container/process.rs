//! A running process in the container, and its standard streams.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid, getpgrp};
use nova_proto::container::WindowSize;
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::init::children::Exits;
use crate::sys::send_signal;

/// Size of one read of the output, in bytes: the default capacity of a pipe.
const CHUNK_SIZE: usize = 64 * 1024;
/// Time after a process has exited for which its background children may keep its output open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum capacity of a pipe (`fs.pipe-max-size`), in bytes.
const MAX_PIPE_SIZE: usize = 1 << 20;
/// The signals with which a client cancels a command.
const CANCEL_SIGNALS: [Signal; 5] = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGKILL, Signal::SIGTERM];

/// One of `nova-init`'s ends of a process's pipes, or the master of its terminal.
pub(super) type StreamEnd = AsyncFd<OwnedFd>;

/// A process that has been started. Dropping it kills its process group, unless it has exited without being
/// cancelled: such a command may have started a server in the background.
#[derive(Debug)]
pub(super) struct RunningProcess {
    pid: Pid,
    exit_code: watch::Receiver<Option<u8>>,
    /// Its process group when it was last cancelled. That cannot be looked up after its exit.
    cancelled_group: Cell<Option<Pid>>,
    /// Standard output, or the terminal.
    pub(super) stdout: Option<StreamEnd>,
    pub(super) stderr: Option<StreamEnd>,
}

impl RunningProcess {
    /// Watches `pid`. `exits` must have been created before the process.
    pub(super) fn new(pid: Pid, exits: Exits, stdout: Option<StreamEnd>, stderr: Option<StreamEnd>) -> Self {
        let (exit_code_tx, exit_code) = watch::channel(None);
        tokio::spawn(async move { exit_code_tx.send_replace(Some(exits.wait_for(pid).await)) });
        Self { pid, exit_code, cancelled_group: Cell::new(None), stdout, stderr }
    }

    /// Waits for the process to exit, and returns its exit code.
    pub(super) async fn wait(&self) -> u8 {
        self.exit_code.clone().wait_for(Option::is_some).await.ok().and_then(|code| *code).unwrap_or(u8::MAX)
    }

    /// Sends a signal. Invalid numbers are ignored.
    pub(super) fn signal(&self, number: u8) {
        if self.is_running() {
            if CANCEL_SIGNALS.iter().any(|signal| *signal as u8 == number) {
                self.cancelled_group.set(getpgid(Some(self.pid)).ok());
            }
            let _ = send_signal(self.pid, number);
        }
    }

    /// Resizes the terminal, if there is one.
    pub(super) fn resize(&self, size: WindowSize) {
        if let Some(terminal) = &self.stdout {
            let _ =
                tcsetwinsize(terminal, Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 });
        }
    }

    /// Passes the data from `output` to `consume`, until its end or shortly after the process has exited. Everything
    /// that the process wrote is passed on, however slow `consume` is.
    pub(super) async fn read_output(&self, output: Option<&StreamEnd>, mut consume: impl AsyncFnMut(Vec<u8>)) {
        let Some(output) = output else { return };
        let mut buffer = vec![0; CHUNK_SIZE];

        let mut expired = std::pin::pin!(async {
            self.wait().await;
            sleep(OUTPUT_TIMEOUT).await;
        });

        loop {
            let read = output.async_io(Interest::READABLE, |fd| Ok(rustix::io::read(fd, &mut buffer[..])?));
            let result = tokio::select! {
                biased;
                () = &mut expired => break,
                result = read => result,
            };

            // A terminal reports its end as `EIO`.
            let Ok(length @ 1..) = result else { return };
            consume(buffer[..length].to_vec()).await;
        }

        let mut drained = 0;
        while drained < MAX_PIPE_SIZE
            && let Ok(length @ 1..) = rustix::io::read(output, &mut buffer[..])
        {
            drained += length;
            consume(buffer[..length].to_vec()).await;
        }
    }

    /// Discards the output, so that the process never blocks on it.
    pub(super) async fn discard_output(&self) -> Infallible {
        let discard = |output| self.read_output(output, async |_| {});
        tokio::join!(discard(self.stdout.as_ref()), discard(self.stderr.as_ref()));
        std::future::pending().await
    }

    fn is_running(&self) -> bool {
        self.exit_code.borrow().is_none()
    }
}

impl Drop for RunningProcess {
    fn drop(&mut self) {
        let group = if self.is_running() { getpgid(Some(self.pid)).ok() } else { self.cancelled_group.get() };
        if let Some(group) = group
            && group != getpgrp()
        {
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Writes all of `data` to a process's input.
pub(super) async fn write_input(input: &StreamEnd, mut data: &[u8]) -> io::Result<()> {
    while !data.is_empty() {
        let mut ready = input.writable().await?;
        // A full terminal that has hung up stays ready without accepting data.
        if ready.ready().is_write_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if let Ok(written) = ready.try_io(|fd| Ok(rustix::io::write(fd, data)?)) {
            data = &data[written?..];
        }
    }
    Ok(())
}
