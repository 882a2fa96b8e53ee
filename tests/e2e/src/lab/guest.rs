//! The lab's view of a guest: commands go through the guest link, exactly as the supervisor's connections do.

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
use serde_json::Value;
use socket2::{Domain, SockAddr, Socket, Type};

use super::files::WORKLOADS;
use super::wait_for;
use crate::programs::agent::{self, AgentResponse, AgentRequest};
use crate::programs::talk::{ScriptOutcome, Step};

/// Deadline of a command in a guest, unless told otherwise.
pub const EXEC_TIMEOUT: Duration = Duration::from_secs(90);
/// Port of the HTTP app in every guest.
const HTTP_APP_PORT: u16 = 8080;
/// What the link may take on top of the command itself.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `nova-lab in-guest`.
#[derive(clap::Args)]
pub struct InGuestArgs {
    /// Folder of the run
    #[arg(long)]
    run: PathBuf,
    /// Workload
    workload: String,
    /// Program and arguments
    #[arg(required = true, last = true)]
    command: Vec<String>,
}

/// Runs a command in a guest and shows what it printed.
///
/// # Errors
/// When the guest cannot be reached.
pub fn in_guest(args: &InGuestArgs) -> anyhow::Result<ExitCode> {
    let workload = WORKLOADS.iter().find(|workload| workload.id == args.workload).context("x, service-a or b")?;
    let socket = args.run.join("pods").join(workload.pod).join("v.sock");
    let argv: Vec<&str> = args.command.iter().map(String::as_str).collect();
    let output = Guest { link: GuestLink::Hybrid(socket), uplink: String::new() }.exec(&argv, b"", EXEC_TIMEOUT)?;
    print!("{}", output.stdout);
    eprint!("{}", output.stderr);
    Ok(ExitCode::from(output.exit.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

/// A guest and the way to it. Cheap to clone, so that commands can run at the same time.
#[derive(Debug, Clone)]
pub struct Guest {
    /// How the lab reaches it.
    pub link: GuestLink,
    /// Where programs in the guest dial the host: `vsock:2:15001` or `unix:<path>`.
    pub uplink: String,
}

/// The host's end of a guest link.
#[derive(Debug, Clone)]
pub enum GuestLink {
    /// The hybrid socket of its pod.
    Hybrid(PathBuf),
    /// AF_VSOCK, to a guest of this machine; only where this machine is a virtual one of ours.
    Vsock(u32),
}

/// How a command ended.
#[derive(Debug, Clone)]
pub struct ExecOutput {
    /// Exit code.
    pub exit: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// What curl got.
#[derive(Debug, Clone, Default)]
pub struct CurlResponse {
    /// curl's exit code.
    pub exit: Option<i32>,
    /// Status of the answer; 0 when there was none.
    pub status: u16,
    /// Head of the answer.
    pub head: String,
    /// Body of the answer.
    pub body: String,
}

impl CurlResponse {
    /// The value of a header of the answer.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let has_name = |line: &&str| line.split(':').next().is_some_and(|key| key.eq_ignore_ascii_case(name));
        self.head.lines().find(has_name).and_then(|line| line.split_once(':')).map(|(_, value)| value.trim())
    }
}

impl Guest {
    /// Runs a command as the app.
    ///
    /// # Errors
    /// When the guest cannot be reached or the command does not end in time.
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
            bail!("{} did not end within {} s", argv.join(" "), timeout.as_secs());
        }
        Ok(ExecOutput { exit: response.exit, stdout: decode(&response.stdout_b64)?, stderr: decode(&response.stderr_b64)? })
    }

    /// curl, as an app would use it: the proxy comes from the environment that nova-init made.
    ///
    /// # Errors
    /// When the guest cannot be reached.
    pub fn curl(&self, arguments: &[&str]) -> anyhow::Result<CurlResponse> {
        let mut argv = vec!["curl", "-sS", "-i", "--max-time", "60"];
        argv.extend(arguments);
        let output = self.exec(&argv, b"", EXEC_TIMEOUT)?;
        let (head, body) = output.stdout.split_once("\r\n\r\n").unwrap_or((&output.stdout, ""));
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        let body = if output.exit == Some(0) { body.to_owned() } else { format!("{body}{}", output.stderr) };
        Ok(CurlResponse { exit: output.exit, status, head: head.to_owned(), body })
    }

    /// A scripted conversation from inside the guest.
    ///
    /// # Errors
    /// When the guest cannot be reached.
    pub fn run_script(&self, to: &str, script: &[Step], timeout: Duration) -> anyhow::Result<ScriptOutcome> {
        let timeout_ms = timeout.as_millis().to_string();
        let argv = ["nova-lab", "talk", "--to", to, "--timeout-ms", &timeout_ms];
        let output = self.exec(&argv, &serde_json::to_vec(script)?, timeout + Duration::from_secs(10))?;
        serde_json::from_str(&output.stdout).with_context(|| output.stderr)
    }

    /// Requests that the HTTP app received so far. Health checks connect and send nothing: they are no requests.
    ///
    /// # Errors
    /// When the guest cannot be reached.
    pub fn requests(&self) -> anyhow::Result<Vec<Value>> {
        let records = self.records(HTTP_APP_PORT)?;
        Ok(records.into_iter().filter(|record| record["line"].is_string()).collect())
    }

    /// What the app on `port` recorded so far.
    ///
    /// # Errors
    /// When the guest cannot be reached.
    pub fn records(&self, port: u16) -> anyhow::Result<Vec<Value>> {
        Ok(self.request(&AgentRequest::Records { port }, LINK_TIMEOUT)?.records)
    }

    fn request(&self, request: &AgentRequest, timeout: Duration) -> anyhow::Result<AgentResponse> {
        let mut stream = self.dial(timeout)?;
        let bytes = serde_json::to_vec(request)?;
        stream.get_mut().write_all(&u32::try_from(bytes.len())?.to_be_bytes())?;
        stream.get_mut().write_all(&bytes)?;
        let mut length = [0; 4];
        stream.read_exact(&mut length).context("the guest's answer")?;
        let mut bytes = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut bytes)?;
        let response: AgentResponse = serde_json::from_slice(&bytes)?;
        match response.error {
            Some(error) => bail!("in the guest: {error}"),
            None => Ok(response),
        }
    }

    fn dial(&self, timeout: Duration) -> anyhow::Result<BufReader<UnixStream>> {
        let stream = match &self.link {
            GuestLink::Hybrid(socket) => UnixStream::connect(socket).with_context(|| socket.display().to_string())?,
            // The kernel gives up after two seconds, which a slow guest may need.
            GuestLink::Vsock(cid) => wait_for(&format!("CID {cid}"), timeout, || Ok(dial_vsock(*cid)?))?,
        };
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        let mut stream = BufReader::new(stream);
        if matches!(self.link, GuestLink::Hybrid(_)) {
            muxer_handshake(&mut stream)?;
        }
        Ok(stream)
    }
}

fn muxer_handshake(stream: &mut BufReader<UnixStream>) -> anyhow::Result<()> {
    // One write: the muxer takes what comes first for the whole line.
    stream.get_mut().write_all(format!("CONNECT {}\n", agent::PORT).as_bytes())?;
    let mut line = String::new();
    stream.read_line(&mut line)?;
    if !line.starts_with("OK ") {
        bail!("the guest does not answer");
    }
    Ok(())
}

/// What can be done with the stream are the same system calls as with one of a Unix socket.
fn dial_vsock(cid: u32) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::VSOCK, Type::STREAM, None)?;
    socket.connect(&SockAddr::vsock(cid, agent::PORT))?;
    Ok(OwnedFd::from(socket).into())
}
