//! The lab's in-guest agent. It runs as the workload's app, with the app's user and namespaces and no extra privileges,
//! so hostile app code could run any command that the lab runs through it.
//!
//! Each connection alternates requests and responses. A message is a four-byte big-endian length followed by JSON.

use std::collections::HashMap;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::link::{Listener, SocketAddress};
use crate::records::Records;
use crate::{app, block_on, tcp_first};

/// Port of the agent on the guest link.
pub const PORT: u32 = 16000;
const MAX_MESSAGE_LEN: u32 = 64 * 1024 * 1024;

/// Arguments of `nova-lab agent`.
#[derive(clap::Args)]
pub struct Args {
    /// Control socket: vsock:any:16000, or `unix:<relay dir>/guest_16000` in a process guest
    #[arg(long)]
    listen: SocketAddress,
    /// Apps to start: `http:<port>` or `tcp-first:<port>`, on 127.0.0.1
    #[arg(long)]
    app: Vec<String>,
    /// App name to use in responses and records
    #[arg(long, default_value = "app")]
    name: String,
}

/// A request from the lab to the agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum AgentRequest {
    /// Runs a command and waits for it to exit.
    Exec {
        /// Program and arguments. `nova-lab` refers to the current executable.
        argv: Vec<String>,
        /// Additional environment variables.
        #[serde(default)]
        env: HashMap<String, String>,
        /// Standard input, base64.
        #[serde(default)]
        stdin_b64: String,
        /// Time after which the command is killed.
        timeout_ms: u64,
    },
    /// Returns the records of one app.
    Records {
        /// Port that the app listens on.
        port: u16,
    },
}

/// The agent's response.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentResponse {
    /// Exit code, or `None` if the command was killed by a signal.
    pub exit: Option<i32>,
    /// Standard output, base64.
    pub stdout_b64: String,
    /// Standard error, base64.
    pub stderr_b64: String,
    /// Whether the command timed out.
    pub timed_out: bool,
    /// Requests recorded by the app.
    pub records: Vec<Value>,
    /// Error message if the request failed.
    pub error: Option<String>,
}

type Apps = Arc<HashMap<u16, Records>>;

/// Starts the apps and serves the lab until the process is killed.
pub fn run(args: Args) -> anyhow::Result<()> {
    block_on(async move {
        let mut apps = HashMap::new();
        for spec in &args.app {
            let (port, records) = start_app(spec, &args.name).await.with_context(|| format!("app {spec}"))?;
            apps.insert(port, records);
        }

        let apps = Arc::new(apps);
        let listener = args.listen.listen().await.with_context(|| format!("listening on {:?}", args.listen))?;
        loop {
            let mut stream = listener.accept().await?;
            let apps = Arc::clone(&apps);
            tokio::spawn(async move {
                // There is nowhere to report the error. The lab sees the connection close.
                let _ = serve(&mut stream, &apps).await;
            });
        }
    })
}

async fn start_app(spec: &str, name: &str) -> anyhow::Result<(u16, Records)> {
    let (kind, port) = spec.split_once(':').context("expected http:<port> or tcp-first:<port>")?;
    let port = port.parse()?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    let records = Records::default();

    match kind {
        "http" => drop(tokio::spawn(app::serve(Listener::Tcp(listener), name.to_owned(), records.clone()))),
        "tcp-first" => drop(tokio::spawn(tcp_first::serve(listener, records.clone()))),
        other => bail!("unknown app {other:?}"),
    }

    Ok((port, records))
}

async fn serve<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, apps: &Apps) -> anyhow::Result<()> {
    loop {
        let request: AgentRequest = read_message(stream).await?;
        let response = tokio::select! {
            response = handle(request, apps) => response.unwrap_or_else(|error| AgentResponse { error: Some(format!("{error:#}")), ..AgentResponse::default() }),
            // The lab disconnected (any byte here would violate the protocol). Dropping the future kills the command.
            _ = stream.read_u8() => return Ok(()),
        };
        write_message(stream, &response).await?;
    }
}

async fn handle(request: AgentRequest, apps: &Apps) -> anyhow::Result<AgentResponse> {
    match request {
        AgentRequest::Records { port } => {
            let records = apps.get(&port).with_context(|| format!("no app on port {port}"))?;
            Ok(AgentResponse { records: records.all(), ..AgentResponse::default() })
        }
        AgentRequest::Exec { argv, env, stdin_b64, timeout_ms } => {
            exec(&argv, &env, &STANDARD.decode(stdin_b64)?, Duration::from_millis(timeout_ms)).await
        }
    }
}

async fn exec(
    argv: &[String],
    env: &HashMap<String, String>,
    stdin: &[u8],
    timeout: Duration,
) -> anyhow::Result<AgentResponse> {
    let (program, arguments) = argv.split_first().context("empty command")?;
    let program = if program == "nova-lab" { std::env::current_exe()? } else { program.into() };
    let mut child = Command::new(&program)
        .args(arguments)
        .envs(env)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("running {}", program.display()))?;

    let mut stdin_pipe = child.stdin.take().context("stdin")?;
    let mut stdout_pipe = child.stdout.take().context("stdout")?;
    let mut stderr_pipe = child.stderr.take().context("stderr")?;

    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let result = tokio::time::timeout(timeout, async {
        let feed = async {
            // A command that ignores its input closes the pipe. Its exit code reports any real failure.
            let _ = stdin_pipe.write_all(stdin).await;
            drop(stdin_pipe);
        };

        let (_, out, err) =
            tokio::join!(feed, stdout_pipe.read_to_end(&mut stdout), stderr_pipe.read_to_end(&mut stderr));
        out.and(err)?;
        child.wait().await
    })
    .await;

    let timed_out = result.is_err();
    let exit = result.ok().transpose()?.and_then(|status| status.code());
    let stdout_b64 = STANDARD.encode(stdout);
    let stderr_b64 = STANDARD.encode(stderr);
    Ok(AgentResponse { exit, timed_out, stdout_b64, stderr_b64, ..AgentResponse::default() })
}

/// Writes one length-prefixed JSON message.
pub async fn write_message<S: AsyncWrite + Unpin, M: Serialize>(stream: &mut S, message: &M) -> anyhow::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    stream.write_u32(u32::try_from(bytes.len())?).await?;
    // vhost-device-vsock drops the packets of 32 KiB and more that recent guest kernels send.
    for chunk in bytes.chunks(16 * 1024) {
        stream.write_all(chunk).await?;
    }
    Ok(stream.flush().await?)
}

/// Reads one length-prefixed JSON message.
pub async fn read_message<S: AsyncRead + Unpin, M: for<'a> Deserialize<'a>>(stream: &mut S) -> anyhow::Result<M> {
    let length = stream.read_u32().await?;
    ensure!(length <= MAX_MESSAGE_LEN, "message too large: {length} bytes");
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
