//! A minimal HTTP/1.1 client for generating load.

use std::io;
use std::pin::pin;
use std::task::Waker;
use std::time::Duration;

use anyhow::{Context, ensure};
use nova_programs::link::Duplex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::target::Target;

/// Timeout for each client operation. The last connection of a burst waits for all the others.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Buffer size for reading and writing large bodies.
const CHUNK_SIZE: usize = 64 * 1024;
/// Number of connections that [`Client::connect_many`] opens concurrently.
const CONNECT_BATCH_SIZE: usize = 25;

/// An open client connection.
pub(super) struct Client {
    stream: Box<dyn Duplex>,
    buffer: Vec<u8>,
}

impl Client {
    pub(super) async fn connect(target: &Target) -> anyhow::Result<Self> {
        let stream = with_timeout(target.connect()).await.context("connect")?;
        Ok(Self { stream, buffer: vec![0; CHUNK_SIZE] })
    }

    /// Opens a connection and completes one request on it.
    pub(super) async fn call(target: Target) -> anyhow::Result<Self> {
        let mut client = Self::connect(&target).await?;
        client.request(&target).await?;
        Ok(client)
    }

    /// Opens `count` connections and completes one request on each.
    pub(super) async fn connect_many(target: &Target, count: usize) -> anyhow::Result<Vec<Self>> {
        let mut open = Vec::with_capacity(count);
        let mut tasks = JoinSet::new();
        while open.len() < count {
            for target in vec![target.clone(); CONNECT_BATCH_SIZE.min(count - open.len())] {
                tasks.spawn(Self::call(target));
            }
            while let Some(client) = tasks.join_next().await {
                open.push(client??);
            }
        }

        Ok(open)
    }

    /// Returns whether the peer has neither closed this idle connection nor sent data.
    pub(super) fn is_open(&mut self) -> bool {
        let read = pin!(tokio::task::unconstrained(self.stream.read_u8()));
        read.poll(&mut std::task::Context::from_waker(Waker::noop())).is_pending()
    }

    /// Completes the target's request, which must succeed.
    pub(super) async fn request(&mut self, target: &Target) -> anyhow::Result<()> {
        let status = self.round_trip(&target.next_request()).await?;
        ensure!(status == 200, "status {status}");
        Ok(())
    }

    /// Sends a request, reads the whole response and returns its status.
    pub(super) async fn round_trip(&mut self, request: &str) -> anyhow::Result<u16> {
        let exchange = async {
            let (status, remaining) = self.start_request(request).await?;
            self.read_body(remaining).await?;
            Ok(status)
        };
        with_timeout(exchange).await
    }

    /// Sends a request and reads the response head. Returns the status and the number of unread body bytes.
    pub(super) async fn start_request(&mut self, request: &str) -> anyhow::Result<(u16, usize)> {
        self.stream.write_all(request.as_bytes()).await?;
        self.stream.flush().await?;

        let mut filled = 0;
        let end = loop {
            filled += read(&mut self.stream, &mut self.buffer[filled..]).await?;
            if let Some(offset) = self.buffer[..filled].windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                break offset + 4;
            }
            ensure!(filled < self.buffer.len(), "response head is too large");
        };

        let (status, length) = parse_head(std::str::from_utf8(&self.buffer[..end])?)?;
        let remaining = length.checked_sub(filled - end).context("unexpected data after the response")?;
        Ok((status, remaining))
    }

    /// Reads and discards `remaining` body bytes.
    pub(super) async fn read_body(&mut self, mut remaining: usize) -> anyhow::Result<()> {
        while remaining > 0 {
            let len = remaining.min(self.buffer.len());
            remaining -= read(&mut self.stream, &mut self.buffer[..len]).await?;
        }
        Ok(())
    }

    /// Reads more of an event stream, and returns the number of events in it. Each has one `@`.
    pub(super) async fn read_events(&mut self) -> anyhow::Result<usize> {
        let len = read(&mut self.stream, &mut self.buffer).await?;
        let received = &self.buffer[..len];

        let is_error = received.starts_with(b"HTTP/") && !received.starts_with(b"HTTP/1.1 200 ");
        ensure!(!is_error, "unexpected response: {}", String::from_utf8_lossy(received));
        Ok(received.iter().filter(|byte| **byte == b'@').count())
    }

    /// Sends `remaining` body bytes.
    pub(super) async fn send_body(&mut self, mut remaining: usize) -> anyhow::Result<()> {
        while remaining > 0 {
            let len = remaining.min(self.buffer.len());
            self.stream.write_all(&self.buffer[..len]).await?;
            remaining -= len;
        }
        Ok(self.stream.flush().await?)
    }

    /// Sends a request head. Any body follows with [`Client::send_body`].
    pub(super) async fn send_head(&mut self, request: &str) -> anyhow::Result<()> {
        Ok(self.stream.write_all(request.as_bytes()).await?)
    }
}

/// Applies [`OPERATION_TIMEOUT`], so that a stall fails the benchmark instead of hanging it.
pub(super) async fn with_timeout<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(OPERATION_TIMEOUT, future).await.context("timed out")?
}

async fn read(stream: &mut Box<dyn Duplex>, buffer: &mut [u8]) -> io::Result<usize> {
    match stream.read(buffer).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        read => Ok(read),
    }
}

/// Parses the status and `Content-Length` from a response head.
fn parse_head(head: &str) -> anyhow::Result<(u16, usize)> {
    let mut lines = head.split("\r\n");
    let status = lines.next().and_then(|line| line.split(' ').nth(1)).context("missing status line")?.parse()?;
    let length = lines
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.eq_ignore_ascii_case("content-length"))
        .context("response has no content-length")?;
    Ok((status, length.1.trim().parse()?))
}
