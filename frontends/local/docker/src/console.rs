//! Sessions with a container's monitor.

use std::future::pending;
use std::io;
use std::path::Path;

use nova_agent::console;
use nova_daemon::net::unix::UnixStream;
use nova_proto::container::{Message, MessageReader, WindowSize};
use tokio::io::{AsyncRead, AsyncReadExt, WriteHalf};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::error::{ApiError, Result};

/// Size of one read of a client's input, in bytes.
const CHUNK_SIZE: usize = 32 * 1024;
const DEFAULT_DETACH_KEYS: &str = "ctrl-p,ctrl-q";
/// The bits of a character that remain with the control key.
const CONTROL_MASK: u8 = 0x1f;

/// The handling of a client's input.
#[derive(Clone)]
pub(crate) struct InputOptions {
    /// Whether the process gets the input.
    pub(crate) is_attached: bool,
    /// Whether the end of the input closes the process's.
    pub(crate) closes_stdin: bool,
    /// Only a terminal has them.
    pub(crate) detach_keys: Option<DetachKeys>,
}

/// A matcher for the key sequence with which a user leaves a terminal.
#[derive(Clone)]
pub(crate) struct DetachKeys {
    keys: Vec<u8>,
    /// The number of keys that have been typed and withheld.
    matched: usize,
}

/// Opens a session with the monitor of the container in `dir`.
pub(crate) async fn open(dir: &Path, request: &Message) -> io::Result<UnixStream> {
    let mut monitor = console::connect(dir).await?;
    request.write(&mut monitor).await?;
    Ok(monitor)
}

/// Sends a `Resize` or `Signal`, and blocks until the monitor has handled it.
pub(crate) fn send(dir: &Path, request: &Message) -> io::Result<()> {
    Handle::current().block_on(async {
        let monitor = open(dir, request).await?;
        let _closed = MessageReader::new(monitor).next().await;
        Ok(())
    })
}

/// Converts a `ConsoleSize`.
pub(crate) fn window_size(size: Option<&[usize]>) -> Option<WindowSize> {
    let &[rows @ (1..), columns] = size? else { return None };
    Some(WindowSize { rows: rows.try_into().ok()?, columns: columns.try_into().ok()? })
}

/// Writes queued messages to a session. The reading side notices if it breaks.
pub(crate) async fn write_messages(mut messages: mpsc::Receiver<Message>, mut monitor: WriteHalf<UnixStream>) {
    while let Some(message) = messages.recv().await {
        if message.write(&mut monitor).await.is_err() {
            return;
        }
    }
}

/// Queues a client's input for the process. Returns only if the user detaches.
pub(crate) async fn copy_input(
    mut input: impl AsyncRead + Unpin,
    mut options: InputOptions,
    process: &mpsc::Sender<Message>,
) {
    if !options.is_attached {
        return pending().await;
    }

    let mut buffer = vec![0; CHUNK_SIZE];
    while let Ok(length @ 1..) = input.read(&mut buffer).await {
        let data = match &mut options.detach_keys {
            Some(keys) => keys.filter(&buffer[..length]),
            None => buffer[..length].to_vec(),
        };
        let _has_exited = process.send(Message::Stdin(data)).await;

        if options.detach_keys.as_ref().is_some_and(DetachKeys::is_complete) {
            return;
        }
    }

    if options.closes_stdin {
        let _has_exited = process.send(Message::StdinClosed).await;
    }
    pending().await
}

impl DetachKeys {
    /// Parses a list such as `ctrl-a,d`.
    pub(crate) fn parse(list: Option<&str>) -> Result<Self> {
        let mut keys = Vec::new();
        for key in list.filter(|list| !list.is_empty()).unwrap_or(DEFAULT_DETACH_KEYS).split(',') {
            match (key.as_bytes(), key.strip_prefix("ctrl-").map(str::as_bytes)) {
                ([plain], _) => keys.push(*plain),
                (_, Some([letter])) => keys.push(letter & CONTROL_MASK),
                _ => return Err(ApiError::field("detachKeys", "expected a list such as ctrl-a,d")),
            }
        }

        Ok(Self { keys, matched: 0 })
    }

    /// Returns the input up to the sequence, without keys that may begin it.
    fn filter(&mut self, input: &[u8]) -> Vec<u8> {
        let mut output = Vec::new();
        for byte in input {
            if self.is_complete() {
                break;
            }
            if *byte != self.keys[self.matched] {
                output.extend(&self.keys[..self.matched]);
                self.matched = 0;
            }

            if *byte == self.keys[self.matched] {
                self.matched += 1;
            } else {
                output.push(*byte);
            }
        }

        output
    }

    fn is_complete(&self) -> bool {
        self.matched == self.keys.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withholds_only_detach_keys() {
        let mut keys = DetachKeys::parse(None).unwrap();
        assert_eq!(keys.filter(b"a\x10"), b"a");
        assert_eq!(keys.filter(b"b\x10\x10"), b"\x10b\x10");
        assert!(!keys.is_complete());

        assert_eq!(keys.filter(b"\x11c"), b"");
        assert!(keys.is_complete());
    }
}
