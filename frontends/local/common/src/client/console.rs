//! The blocking client of a workload's console. Everything that it receives is untrusted.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nova_proto::container::{InvalidMessageError, Message};

/// Size of one read, in bytes.
const READ_SIZE: usize = 64 * 1024;

/// A session with one process of a workload.
pub struct ConsoleSession {
    stream: UnixStream,
    /// Bytes that are not yet a complete message.
    received: Vec<u8>,
}

/// A failed console session.
#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    #[error(transparent)]
    Connect(io::Error),
    #[error(transparent)]
    Encode(InvalidMessageError),
    #[error(transparent)]
    Send(io::Error),
    #[error(transparent)]
    Parse(InvalidMessageError),
    #[error("the console has closed the session")]
    Closed,
}

impl ConsoleSession {
    /// Connects and sends the first message. `timeout` bounds each call of [`Self::poll`].
    pub fn open(socket: &Path, request: &Message, timeout: Option<Duration>) -> Result<Self, ConsoleError> {
        let stream = UnixStream::connect(socket).map_err(ConsoleError::Connect)?;
        stream.set_read_timeout(timeout).map_err(ConsoleError::Connect)?;

        let mut session = Self { stream, received: Vec::new() };
        session.send(request)?;
        Ok(session)
    }

    /// Sends a message.
    pub fn send(&mut self, message: &Message) -> Result<(), ConsoleError> {
        let bytes = message.encode().map_err(ConsoleError::Encode)?;
        self.stream.write_all(&bytes).map_err(ConsoleError::Send)
    }

    /// Returns the next message if it is complete. Otherwise waits for more bytes and returns `None`, so that a guest
    /// that sends slowly cannot keep the caller from its other work.
    pub fn poll(&mut self) -> Result<Option<Message>, ConsoleError> {
        if let Some((message, length)) = Message::parse(&self.received).map_err(ConsoleError::Parse)? {
            self.received.drain(..length);
            return Ok(Some(message));
        }

        let mut chunk = [0; READ_SIZE];
        match self.stream.read(&mut chunk) {
            Ok(length @ 1..) => self.received.extend_from_slice(&chunk[..length]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            _ => return Err(ConsoleError::Closed),
        }
        Ok(None)
    }
}
