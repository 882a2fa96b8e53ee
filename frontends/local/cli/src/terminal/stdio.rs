//! Unbuffered access to this process's standard streams and terminal.

use std::io::{self, IsTerminal, stderr, stdin, stdout};
use std::os::fd::{AsFd, BorrowedFd};

use anyhow::{Context, ensure};
use nova_proto::container::WindowSize;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// Size of one read from stdin, equal to the capacity of a pipe.
const READ_LEN: usize = 64 * 1024;

/// Keeps the terminal on stdin in raw mode until dropped.
pub(super) struct RawMode(Termios);

impl RawMode {
    pub(super) fn enter() -> anyhow::Result<Self> {
        let original = tcgetattr(stdin()).context("failed to read the terminal's settings")?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw).context("failed to put the terminal in raw mode")?;
        Ok(Self(original))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Fails only if the terminal is gone.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

/// Rejects `-it` if stdin is not a terminal.
pub(crate) fn check_terminal(interactive: bool, tty: bool) -> anyhow::Result<()> {
    ensure!(!(interactive && tty) || stdin().is_terminal(), "standard input is not a terminal: use -i without -t");
    Ok(())
}

/// Returns the type of the user's terminal, or Docker's default.
pub(crate) fn host_term() -> String {
    std::env::var("TERM").unwrap_or_else(|_| "xterm".to_owned())
}

/// Returns the size of the terminal, which is zero if there is none.
pub(super) fn window_size() -> WindowSize {
    let size = tcgetwinsize(stdout()).or_else(|_| tcgetwinsize(stdin())).or_else(|_| tcgetwinsize(stderr()));
    size.map(|size| WindowSize { rows: size.ws_row, columns: size.ws_col }).unwrap_or_default()
}

/// Reads from stdin. The result is empty at the end of the input.
pub(super) fn read_input() -> io::Result<Vec<u8>> {
    let mut data = vec![0; READ_LEN];
    let length = block_on(stdin().as_fd(), PollFlags::IN, |fd| rustix::io::read(fd, &mut data[..]))?;
    data.truncate(length);
    Ok(data)
}

/// Writes all of `data` to stdout or stderr.
pub(crate) fn write_output(is_stderr: bool, mut data: &[u8]) -> io::Result<()> {
    let stdout = stdout();
    let stderr = stderr();
    let fd = if is_stderr { stderr.as_fd() } else { stdout.as_fd() };
    while !data.is_empty() {
        let written = block_on(fd, PollFlags::OUT, |fd| rustix::io::write(fd, data))?;
        data = &data[written..];
    }
    Ok(())
}

/// Retries `transfer` until `fd` is ready. Any process that shares a stream, such as Node.js, can set `O_NONBLOCK`.
fn block_on(
    fd: BorrowedFd<'_>,
    ready: PollFlags,
    mut transfer: impl FnMut(BorrowedFd<'_>) -> Result<usize, Errno>,
) -> io::Result<usize> {
    loop {
        match transfer(fd) {
            Err(Errno::AGAIN | Errno::INTR) => drop(poll(&mut [PollFd::from_borrowed_fd(fd, ready)], None)),
            result => return Ok(result?),
        }
    }
}
