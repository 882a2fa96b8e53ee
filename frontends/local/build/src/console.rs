//! A blocking console session that stays responsive to cancellation.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nova_proto::container::Message;

pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(1);
const CHUNK_SIZE: usize = 64 * 1024;
const STOPPED: &str = "the builder was stopped";

/// A session with one process of the builder.
pub(crate) struct Session {
    stream: UnixStream,
    /// Bytes that are not yet a complete message.
    received: Vec<u8>,
    last_tick: Instant,
}

impl Session {
    pub(crate) fn open(socket: &Path, request: &Message) -> anyhow::Result<Self> {
        let request = request.encode().context("the build arguments and labels are too long")?;
        let mut stream = UnixStream::connect(socket).context(STOPPED)?;

        stream.set_read_timeout(Some(TICK_INTERVAL))?;
        stream.write_all(&request).context(STOPPED)?;
        Ok(Self { stream, received: Vec::new(), last_tick: Instant::now() })
    }

    /// Waits for a message, and calls `tick` about once in each [`TICK_INTERVAL`].
    pub(crate) fn receive(&mut self, mut tick: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<Message> {
        loop {
            if self.last_tick.elapsed() >= TICK_INTERVAL {
                self.last_tick = Instant::now();
                tick()?;
            }

            if let Some((message, length)) = Message::parse(&self.received)? {
                self.received.drain(..length);
                return Ok(message);
            }

            let mut chunk = [0; CHUNK_SIZE];
            match self.stream.read(&mut chunk) {
                Ok(length @ 1..) => self.received.extend_from_slice(&chunk[..length]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                _ => bail!(STOPPED),
            }
        }
    }
}
