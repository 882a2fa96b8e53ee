//! A workload app: an HTTP/1.1 and gRPC server that records every request.

use std::path::PathBuf;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::link::{Duplex, Listener, SocketAddress};
use crate::records::Records;
use crate::{block_on, grpc, http};

/// The start of the HTTP/2 connection preface (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";

/// Arguments of `nova-lab app`.
#[derive(clap::Args)]
pub struct Args {
    /// Listen address: `tcp:<address>:<port>` or `unix:<path>`
    #[arg(long, default_value = "tcp:127.0.0.1:8080")]
    listen: SocketAddress,
    /// App name to use in responses and records
    #[arg(long, default_value = "app")]
    name: String,
    /// File to which one JSON line is appended per request
    #[arg(long)]
    records: Option<PathBuf>,
}

/// Runs the app until the process is killed.
pub fn run(args: Args) -> anyhow::Result<()> {
    block_on(async move {
        let records = Records::with_file(args.records.as_deref())?;
        serve(args.listen.listen().await?, args.name, records).await
    })
}

/// Serves connections from `listener` until `accept` fails.
pub async fn serve(listener: Listener, name: String, records: Records) -> anyhow::Result<()> {
    loop {
        let stream = listener.accept().await?;
        let metadata = json!({"app": name});
        let records = records.clone();
        tokio::spawn(async move {
            if let Err(error) = serve_connection(stream, metadata.clone(), records.clone()).await {
                records.push(json!({"error": error.to_string(), "app": metadata["app"]}));
            }
        });
    }
}

async fn serve_connection(stream: Box<dyn Duplex>, metadata: Value, records: Records) -> anyhow::Result<()> {
    let mut stream = BufReader::new(stream);

    if stream.fill_buf().await?.starts_with(HTTP2_PREFACE) {
        grpc::serve(stream, records).await
    } else {
        http::serve(stream, metadata, records).await
    }
}
