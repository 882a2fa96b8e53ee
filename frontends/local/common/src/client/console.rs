//! The blocking client of a workload's console. Everything that it receives is untrusted.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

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
    /// Connects and sends the first message.
    pub fn open(socket: &Path, request: &Message) -> Result<Self, ConsoleError> {
        let stream = UnixStream::connect(socket).map_err(ConsoleError::Connect)?;

        let mut session = Self { stream, received: Vec::new() };
        session.send(request)?;
        Ok(session)
    }

    /// Sends a message.
    pub fn send(&mut self, message: &Message) -> Result<(), ConsoleError> {
        let bytes = message.encode().map_err(ConsoleError::Encode)?;
        self.stream.write_all(&bytes).map_err(ConsoleError::Send)
    }

    /// Waits for the next message.
    pub fn receive(&mut self) -> Result<Message, ConsoleError> {
        let mut chunk = [0; READ_SIZE];
        loop {
            if let Some((message, length)) = Message::parse(&self.received).map_err(ConsoleError::Parse)? {
                self.received.drain(..length);
                return Ok(message);
            }

            match self.stream.read(&mut chunk) {
                Ok(length @ 1..) => self.received.extend_from_slice(&chunk[..length]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                _ => return Err(ConsoleError::Closed),
            }
        }
    }
}
