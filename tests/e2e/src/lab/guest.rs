//! Runs commands in a guest. They travel over the guest link, just like the supervisor's connections.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_programs::agent::{self, AgentRequest, AgentResponse};
use nova_programs::talk::{ScriptOutcome, Step};
use serde::de::DeserializeOwned;
use serde_json::Value;
use socket2::{Domain, SockAddr, Socket, Type};

use super::wait_for;

/// Address of the egress proxy inside a guest.
pub const PROXY: &str = "tcp:127.0.0.1:3128";
/// Default timeout for a command in a guest.
pub const EXEC_TIMEOUT: Duration = Duration::from_secs(90);
/// Port of the HTTP app in every guest.
const HTTP_APP_PORT: u16 = 8080;
/// Time allowed for the link, in addition to the command's own timeout.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `nova-scenario in-guest`.
#[derive(clap::Args)]
pub struct InGuestArgs {
    /// Hybrid vsock socket of the pod
    #[arg(long)]
    socket: PathBuf,
    /// Program to run and its arguments
    #[arg(required = true, last = true)]
    command: Vec<String>,
}

/// Runs a command in a guest and forwards its output and exit code.
pub fn in_guest(args: &InGuestArgs) -> anyhow::Result<ExitCode> {
    let argv: Vec<&str> = args.command.iter().map(String::as_str).collect();
    let output = Guest::new(GuestLink::Hybrid(args.socket.clone()), "").exec(&argv, b"", EXEC_TIMEOUT)?;
    print!("{}", output.stdout);
    eprint!("{}", output.stderr);
    Ok(ExitCode::from(output.exit.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

/// A handle to a guest. It is cheap to clone, so that commands can run concurrently.
#[derive(Debug, Clone)]
pub struct Guest {
    pub link: GuestLink,
    /// The address at which guest programs reach the host: `vsock:2:15001` or `unix:<path>`.
    pub uplink: String,
    /// Port of the agent that runs the commands.
    pub port: u32,
}

/// The host side of a guest link.
#[derive(Debug, Clone)]
pub enum GuestLink {
    /// The pod's hybrid vsock socket.
    Hybrid(PathBuf),
    /// An `AF_VSOCK` CID. Used only inside the node VM.
    Vsock(u32),
}

/// The exit status and output of a guest command.
#[derive(Debug, Clone)]
pub struct ExecOutput {
    /// Exit code, or `None` if the command was killed by a signal.
    pub exit: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// The result of a curl invocation.
#[derive(Debug, Clone, Default)]
pub struct CurlResponse {
    /// curl's exit code.
    pub exit: Option<i32>,
    /// Response status, or 0 if there was no response.
    pub status: u16,
    /// Response head.
    pub head: String,
    /// Response body, followed by curl's stderr if it failed.
    pub body: String,
}

impl CurlResponse {
    /// Returns the value of a response header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let has_name = |line: &&str| line.split(':').next().is_some_and(|key| key.eq_ignore_ascii_case(name));
        self.head.lines().find(has_name).and_then(|line| line.split_once(':')).map(|(_, value)| value.trim())
    }
}

impl Guest {
    /// Returns a handle to the guest's app.
    pub fn new(link: GuestLink, uplink: &str) -> Self {
        Self { link, uplink: uplink.into(), port: agent::PORT }
    }

    /// Runs a command as the app's user.
    ///
    /// # Errors
    /// Fails if the guest is unreachable or the command times out.
    pub fn exec(&self, argv: &[&str], stdin: &[u8], timeout: Duration) -> anyhow::Result<ExecOutput> {
        let request = AgentRequest::Exec {
            argv: argv.iter().map(|arg| (*arg).to_owned()).collect(),
            env: HashMap::new(),
            stdin_b64: STANDARD.encode(stdin),
            timeout_ms: u64::try_from(timeout.as_millis())?,
        };

        let response = self.request(&request, timeout + LINK_TIMEOUT).with_context(|| argv.join(" "))?;
        let decode = |b64: &str| anyhow::Ok(String::from_utf8_lossy(&STANDARD.decode(b64)?).into_owned());

        if response.timed_out {
            bail!("{} timed out after {} s", argv.join(" "), timeout.as_secs());
        }

        Ok(ExecOutput {
            exit: response.exit,
            stdout: decode(&response.stdout_b64)?,
            stderr: decode(&response.stderr_b64)?,
        })
    }

    /// Runs curl as an app would, with the proxy settings from the environment that `nova-init` provides.
    pub fn curl(&self, arguments: &[&str]) -> anyhow::Result<CurlResponse> {
        let mut argv = vec!["curl", "-sS", "-i", "--max-time", "60"];
        argv.extend(arguments);
        let output = self.exec(&argv, b"", EXEC_TIMEOUT)?;
        let (head, body) = output.stdout.split_once("\r\n\r\n").unwrap_or((&output.stdout, ""));
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        let body = if output.exit == Some(0) { body.to_owned() } else { format!("{body}{}", output.stderr) };
        Ok(CurlResponse { exit: output.exit, status, head: head.to_owned(), body })
    }

    /// Runs a scripted exchange with `to` from inside the guest.
    pub fn run_script(&self, to: &str, script: &[Step], timeout: Duration) -> anyhow::Result<ScriptOutcome> {
        let timeout_ms = timeout.as_millis().to_string();
        let args = ["talk", "--to", to, "--timeout-ms", &timeout_ms];
        self.run_client(&args, &serde_json::to_vec(script)?, timeout + Duration::from_secs(10))
    }

    /// Runs a `nova-lab` client as the app's user and parses its output.
    pub fn run_client<T: DeserializeOwned>(&self, args: &[&str], stdin: &[u8], timeout: Duration) -> anyhow::Result<T> {
        let output = self.exec(&[&["nova-lab"], args].concat(), stdin, timeout)?;
        serde_json::from_str(&output.stdout).with_context(|| output.stderr)
    }

    /// Returns the requests that the HTTP app has received. Health checks send no data and are excluded.
    pub fn requests(&self) -> anyhow::Result<Vec<Value>> {
        let records = self.records(HTTP_APP_PORT)?;
        Ok(records.into_iter().filter(|record| record["line"].is_string()).collect())
    }

    /// Returns the records of the app on `port`.
    pub fn records(&self, port: u16) -> anyhow::Result<Vec<Value>> {
        Ok(self.request(&AgentRequest::Records { port }, LINK_TIMEOUT)?.records)
    }

    fn request(&self, request: &AgentRequest, timeout: Duration) -> anyhow::Result<AgentResponse> {
        let mut stream = self.dial(timeout)?;
        let bytes = serde_json::to_vec(request)?;
        stream.get_mut().write_all(&u32::try_from(bytes.len())?.to_be_bytes())?;
        stream.get_mut().write_all(&bytes)?;
        let mut length = [0; 4];
        stream.read_exact(&mut length).context("failed to read the guest agent's response")?;
        let mut bytes = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut bytes)?;

        let response: AgentResponse = serde_json::from_slice(&bytes)?;
        match response.error {
            Some(error) => bail!("guest agent error: {error}"),
            None => Ok(response),
        }
    }

    fn dial(&self, timeout: Duration) -> anyhow::Result<BufReader<UnixStream>> {
        let stream = match &self.link {
            GuestLink::Hybrid(socket) => UnixStream::connect(socket).with_context(|| socket.display().to_string())?,
            // The kernel's vsock connect timeout is 2 s, which a slow guest can exceed, so retry.
            GuestLink::Vsock(cid) => wait_for(&format!("CID {cid}"), timeout, || Ok(dial_vsock(*cid, self.port)?))?,
        };

        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;

        let mut stream = BufReader::new(stream);
        if matches!(self.link, GuestLink::Hybrid(_)) {
            muxer_handshake(&mut stream, self.port)?;
        }

        Ok(stream)
    }
}

fn muxer_handshake(stream: &mut BufReader<UnixStream>, port: u32) -> anyhow::Result<()> {
    // Use a single write, because the muxer treats its first read as the whole line.
    stream.get_mut().write_all(format!("CONNECT {port}\n").as_bytes())?;
    let mut line = String::new();
    stream.read_line(&mut line)?;

    if !line.starts_with("OK ") {
        bail!("the muxer failed to connect to the guest agent");
    }

    Ok(())
}

/// Connects over vsock. Wrapping the socket in a `UnixStream` works because both use the same syscalls for I/O.
fn dial_vsock(cid: u32, port: u32) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::VSOCK, Type::STREAM, None)?;
    socket.connect(&SockAddr::vsock(cid, port))?;
    Ok(OwnedFd::from(socket).into())
}
