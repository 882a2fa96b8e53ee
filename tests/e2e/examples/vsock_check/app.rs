//! The guest app: loopback TCP ports with different behaviours.

use std::net::Ipv4Addr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// Sends a greeting, echoes until EOF, then sends the byte count as a big-endian `u64`.
pub(super) const ECHO: u16 = 8080;
/// Sends a greeting, half-closes immediately, then counts the bytes it receives.
pub(super) const HALF_CLOSE: u16 = 8081;
/// Declared to the relay, but has no listener unless a check binds it.
pub(super) const CLOSED: u16 = 8082;
/// Has a listener, but is not declared to the relay.
pub(super) const UNDECLARED: u16 = 8083;
/// Sent by the app before it reads anything.
pub(super) const GREETING: &[u8] = b"the app speaks first\n";

/// Bytes received on each [`HALF_CLOSE`] connection.
pub(super) type ByteCounts = mpsc::UnboundedReceiver<usize>;

/// Starts all listeners.
pub(super) async fn start() -> std::io::Result<ByteCounts> {
    let (count_tx, byte_counts) = mpsc::unbounded_channel();
    serve(ECHO, echo).await?;
    serve(UNDECLARED, echo).await?;
    serve(HALF_CLOSE, move |stream| half_close_then_count(stream, count_tx.clone())).await?;
    Ok(byte_counts)
}

async fn serve<F, W>(port: u16, handler: F) -> std::io::Result<()>
where
    F: Fn(TcpStream) -> W + Send + 'static,
    W: Future<Output = std::io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(handler(stream));
        }
    });
    Ok(())
}

async fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    stream.write_all(GREETING).await?;
    let (mut read, mut write) = stream.split();
    let echoed = tokio::io::copy(&mut read, &mut write).await?;
    write.write_all(&echoed.to_be_bytes()).await?;
    write.shutdown().await
}

async fn half_close_then_count(mut stream: TcpStream, count_tx: mpsc::UnboundedSender<usize>) -> std::io::Result<()> {
    stream.write_all(GREETING).await?;
    stream.shutdown().await?;
    let mut received = Vec::new();
    stream.read_to_end(&mut received).await?;
    // Fails only after the checks have finished.
    let _ = count_tx.send(received.len());
    Ok(())
}
