//! Floods a guest's uplink with concurrent hostile connections.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::block_on;
use crate::link::SocketAddress;

/// Arguments of `nova-lab flood`.
#[derive(clap::Args)]
pub struct Args {
    /// Address to connect to
    #[arg(long)]
    to: SocketAddress,
    /// Total number of connections
    #[arg(long, default_value_t = 10_000)]
    connections: usize,
    /// Maximum number of concurrent connections
    #[arg(long, default_value_t = 500)]
    concurrency: usize,
    /// Bytes to send first on each connection, base64
    #[arg(long, default_value = "")]
    first_b64: String,
    /// Bytes to send repeatedly until a write fails, base64
    #[arg(long, default_value = "")]
    repeat_b64: String,
    /// Milliseconds to hold each connection open
    #[arg(long, default_value_t = 0)]
    hold_ms: u64,
}

/// Runs the flood and prints the number of established and refused connections as JSON.
pub fn run(args: Args) -> anyhow::Result<()> {
    let first = STANDARD.decode(&args.first_b64)?;
    let repeat = STANDARD.decode(&args.repeat_b64)?;
    let hold = Duration::from_millis(args.hold_ms);
    block_on(async move {
        let mut running = JoinSet::new();
        let mut established = 0;

        let mut refused = 0;
        let mut started = 0;
        while started < args.connections || !running.is_empty() {
            while started < args.connections && running.len() < args.concurrency {
                started += 1;
                running.spawn(attack(args.to.clone(), first.clone(), repeat.clone(), hold));
            }
            match running.join_next().await {
                Some(Ok(true)) => established += 1,
                _ => refused += 1,
            }
        }

        println!("{}", json!({"connections": args.connections, "established": established, "refused": refused}));
        Ok(())
    })
}

async fn attack(address: SocketAddress, first: Vec<u8>, repeat: Vec<u8>, hold: Duration) -> bool {
    let Ok(Ok(mut stream)) = tokio::time::timeout(Duration::from_secs(10), address.connect()).await else {
        return false;
    };

    let send = async {
        stream.write_all(&first).await?;
        while !repeat.is_empty() {
            stream.write_all(&repeat).await?;
        }
        // Hold the connection until the peer closes it or the timeout expires.
        stream.read_u8().await
    };

    let _ = tokio::time::timeout(hold.max(Duration::from_millis(200)), send).await;
    true
}
