//! A workload app: an HTTP/1.1 server that records every request.

use std::path::PathBuf;

use serde_json::json;

use crate::link::{Listener, SocketAddress};
use crate::records::Records;
use crate::{block_on, http};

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
            if let Err(error) = http::serve(stream, metadata.clone(), records.clone()).await {
                records.push(json!({"error": error.to_string(), "app": metadata["app"]}));
            }
        });
    }
}
