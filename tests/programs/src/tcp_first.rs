//! A server-first TCP echo server. After the client's EOF it still sends the number of bytes received, which tests
//! half-close through a tunnel.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::block_on;
use crate::records::Records;

/// Sent before the server reads anything.
pub const GREETING: &str = "the server speaks first\n";

/// Arguments of `nova-lab tcp-first`.
#[derive(clap::Args)]
pub struct Args {
    /// Address to listen on
    #[arg(long)]
    listen: SocketAddr,
    /// File to which one JSON line is appended per connection event
    #[arg(long)]
    records: Option<PathBuf>,
}

/// Runs the server until the process is killed.
pub fn run(args: Args) -> anyhow::Result<()> {
    block_on(async move {
        let records = Records::with_file(args.records.as_deref())?;
        serve(TcpListener::bind(args.listen).await?, records).await
    })
}

/// Serves connections from `listener` until `accept` fails.
pub async fn serve(listener: TcpListener, records: Records) -> anyhow::Result<()> {
    loop {
        let (stream, peer) = listener.accept().await?;
        let records = records.clone();
        tokio::spawn(async move {
            records.push(json!({"peer": peer.ip().to_string(), "event": "open"}));
            let mut bytes = 0;
            let end = match echo(stream, &mut bytes).await {
                Ok(()) => "fin".to_owned(),
                Err(error) => error.to_string(),
            };
            records.push(json!({"peer": peer.ip().to_string(), "event": "close", "bytes": bytes, "end": end}));
        });
    }
}

async fn echo(mut stream: TcpStream, bytes: &mut u64) -> std::io::Result<()> {
    stream.write_all(GREETING.as_bytes()).await?;
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            break;
        }
        *bytes += count as u64;
        stream.write_all(&buffer[..count]).await?;
    }

    stream.write_all(format!("\nbye after {bytes} bytes\n").as_bytes()).await?;
    stream.shutdown().await
}
