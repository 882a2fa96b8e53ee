//! A scripted client that controls the exact bytes and write boundaries it sends, and reports the bytes it received.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::block_on;
use crate::link::{Duplex, SocketAddress};

const FILE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Arguments of `nova-lab talk`.
#[derive(clap::Args)]
pub struct Args {
    /// Address to connect to: `tcp:<ip>:<port>`, `unix:<path>`, `vsock:<cid>:<port>`
    #[arg(long)]
    to: SocketAddress,
    /// Timeout for the whole script, in milliseconds
    #[arg(long, default_value_t = 20_000)]
    timeout_ms: u64,
}

/// One step of a script.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Step {
    /// Sends this text in a single write.
    Send(String),
    /// Sends these base64-encoded bytes in a single write.
    SendB64(String),
    /// Sends this many zero bytes.
    SendZeros(usize),
    /// Reads until this text has been received.
    ReadUntil(String),
    /// Reads until EOF.
    ReadAll,
    /// Shuts down the write half.
    Shutdown,
    /// Creates an empty file to signal progress to another process.
    MakeFile(PathBuf),
    /// Waits until this file exists.
    WaitForFile(PathBuf),
}

/// Result of running a script.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct ScriptOutcome {
    /// Whether the connection was established.
    pub connected: bool,
    /// All received bytes, as lossy UTF-8.
    pub received: String,
    /// All received bytes, base64.
    pub received_b64: String,
    /// Number of completed steps.
    pub steps: usize,
    /// `fin`, `reset`, `timeout`, `open` (still connected at the end of the script) or an error message.
    pub end: String,
}

/// Runs the script on standard input and prints the outcome as JSON. Succeeds whatever the outcome, which the lab
/// evaluates.
///
/// # Errors
/// Fails if the script cannot be read or parsed.
pub fn run(args: Args) -> anyhow::Result<()> {
    let text = std::io::read_to_string(std::io::stdin())?;
    let script: Vec<Step> = serde_json::from_str(&text).context("invalid script on standard input")?;
    block_on(async move {
        let outcome = run_script(&args.to, &script, Duration::from_millis(args.timeout_ms)).await;
        println!("{}", serde_json::to_string(&outcome)?);
        Ok(())
    })
}

/// Runs `script` over one connection to `to`.
pub async fn run_script(to: &SocketAddress, script: &[Step], timeout: Duration) -> ScriptOutcome {
    let mut outcome = ScriptOutcome { end: "open".into(), ..ScriptOutcome::default() };
    let mut received = Vec::new();
    let run_steps = async {
        let mut stream = to.connect().await?;
        outcome.connected = true;

        for step in script {
            if run_step(&mut stream, step, &mut received).await? {
                outcome.end = "fin".into();
            }
            outcome.steps += 1;
        }

        Ok(())
    };

    match tokio::time::timeout(timeout, run_steps).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => outcome.end = end_label(&error),
        Err(_) => outcome.end = "timeout".into(),
    }

    outcome.received = String::from_utf8_lossy(&received).into_owned();
    outcome.received_b64 = STANDARD.encode(&received);
    outcome
}

/// Runs one step. Returns `true` if it read to EOF.
async fn run_step(stream: &mut Box<dyn Duplex>, step: &Step, received: &mut Vec<u8>) -> std::io::Result<bool> {
    match step {
        Step::Send(text) => write(stream, text.as_bytes()).await?,
        Step::SendB64(text) => write(stream, &STANDARD.decode(text).map_err(std::io::Error::other)?).await?,
        Step::SendZeros(count) => write(stream, &vec![0; *count]).await?,
        Step::Shutdown => stream.shutdown().await?,
        Step::MakeFile(path) => std::fs::write(path, "")?,
        Step::WaitForFile(path) => {
            while !path.exists() {
                tokio::time::sleep(FILE_POLL_INTERVAL).await;
            }
        }
        Step::ReadUntil(text) => {
            let start = received.len();
            while !contains(&received[start..], text.as_bytes()) {
                if stream.read_buf(received).await? == 0 {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
            }
        }
        Step::ReadAll => {
            stream.read_to_end(received).await?;
            return Ok(true);
        }
    }
    Ok(false)
}

async fn write(stream: &mut Box<dyn Duplex>, bytes: &[u8]) -> std::io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len().max(1)).any(|window| window == needle)
}

fn end_label(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionReset => "reset".into(),
        std::io::ErrorKind::UnexpectedEof => "fin".into(),
        _ => error.to_string(),
    }
}
