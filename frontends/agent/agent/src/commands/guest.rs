//! `nova-agent guest`: locates, configures or stops one guest. See `docs/reference/agent.md`.

use std::io::{Write, stderr, stdin};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand, value_parser};
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::files::read_bounded;
use nova_daemon::guest::{DialError, open};
use nova_daemon::terminal::{CliError, escape, print};
use nova_kata::push::{PushOutcome, push};
use nova_kata::shim::{DEFAULT_SHIM_DIRS, GuestLocation, MIN_GUEST_CID, ShimError};
use nova_proto::guest::token_hex;
use nova_proto::hello::HelloKind;
use nova_proto::ids::{BootToken, ImageDigest};
use nova_proto::link::{HOST_PORT, STOP_PORT, SYSCALL_PORT};
use nova_proto::push::MAX_CONFIG_LEN;
use nova_proto::syscalls::ticket::Ticket;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::guest::kata::{SANDBOX_TIMEOUT, link_muxer, wait_for_guest};
use crate::guest::service::CONFIG_PUSH_TIMEOUT;

/// Subcommands of `nova-agent guest`.
#[derive(Debug, Subcommand)]
pub enum GuestCommand {
    /// Print the CID or hybrid vsock socket of a Kata sandbox's guest
    #[command(after_help = "Exit codes: 0 ok, 1 failure, 2 bad input")]
    Locate(LocateOptions),
    /// Push the guest.json on standard input, and wait until the guest is ready
    ///
    /// Start the pod's containers only if this command exits with 0.
    #[command(after_help = "Exit codes: 0 ready, 2 bad input, 3 rejected, 4 unreachable, 5 destroy the VM")]
    Push(PushOptions),
    /// Ask a guest to stop its app, with its guest.json on standard input
    #[command(after_help = "Exit codes: 0 stopping, 2 bad input, 3 rejected, 4 unreachable")]
    Stop(RequestOptions),
    /// Print a container's syscall ticket, with its guest.json on standard input
    #[command(after_help = "Exit codes: 0 ok, 2 bad input")]
    Ticket(TicketOptions),
}

/// Options of `nova-agent guest locate`.
#[derive(Debug, Args)]
pub struct LocateOptions {
    /// Sandbox ID assigned by the container runtime
    sandbox: String,
    /// If the VMM uses a socket, link it to this path in the pod's directory
    #[arg(long, value_name = "PATH")]
    link: Option<PathBuf>,
    /// Host port to link, one per supervisor (repeatable)
    #[arg(long, value_name = "PORT", requires = "link", default_values_t = [HOST_PORT, HOST_PORT + 1, SYSCALL_PORT])]
    host_port: Vec<u32>,
    /// Directory containing Kata shim sandboxes (repeatable)
    #[arg(long, value_name = "DIR", default_values = DEFAULT_SHIM_DIRS)]
    kata_shims: Vec<PathBuf>,
    /// Time to wait for the sandbox [default: 20]
    #[arg(long, value_name = "SECS")]
    timeout: Option<u32>,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
}

/// Options of `nova-agent guest push`.
#[derive(Debug, Args)]
pub struct PushOptions {
    #[command(flatten)]
    request: RequestOptions,
    /// Time to wait for the guest [default: 30, plus any `ready_timeout_s`]
    #[arg(long, value_name = "SECS", value_parser = value_parser!(u32).range(1..))]
    timeout: Option<u32>,
}

/// Options of the commands that send a request to a guest.
#[derive(Debug, Args)]
pub struct RequestOptions {
    /// CID of a guest on kernel vsock
    #[arg(long, conflicts_with = "socket", value_parser = value_parser!(u32).range(i64::from(MIN_GUEST_CID)..))]
    cid: Option<u32>,
    /// Hybrid vsock socket of the guest's VMM or muxer, not a link to it
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
}

/// Options of `nova-agent guest ticket`.
#[derive(Debug, Args)]
pub struct TicketOptions {
    /// Digest of the container's image, as sha256:HEX
    image: ImageDigest,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
}

/// The keys of `guest.json` that the host needs. The guest validates the others.
#[derive(Deserialize)]
struct HostKeys {
    #[serde(with = "token_hex")]
    boot_token: BootToken,
    #[serde(default)]
    ready_timeout_s: u32,
}

/// The result of a request to a guest.
#[derive(Debug, Clone, Copy, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
enum RequestResult {
    Ready,
    Stopping,
    Rejected,
    Unreachable,
    DestroyVm,
}

impl GuestCommand {
    /// Runs the command, prints its result and returns its exit code.
    ///
    /// # Errors
    /// Fails on bad input, or if the guest cannot be located. A failed request has an exit code instead.
    pub async fn run(self) -> Result<ExitCode, CliError> {
        match self {
            Self::Locate(options) => locate(&options).await,
            Self::Push(options) => push_config(&options).await,
            Self::Stop(options) => stop(&options).await,
            Self::Ticket(options) => print_ticket(options),
        }
    }
}

impl RequestOptions {
    fn location(&self) -> Result<GuestLocation, CliError> {
        match (self.cid, &self.socket) {
            (Some(cid), _) => Ok(GuestLocation::Vsock { cid }),
            (None, Some(socket)) => Ok(GuestLocation::Hybrid { socket: socket.clone() }),
            (None, None) => Err(CliError::BadInput("no guest is named: pass --cid or --socket".to_owned())),
        }
    }

    fn report(&self, result: RequestResult, failure: Option<&str>) -> Result<ExitCode, CliError> {
        if self.json {
            print(&format!("{}\n", json!({"result": result, "message": failure})))?;
        } else if let Some(message) = failure {
            // stderr may be a closed pipe.
            let _ = writeln!(stderr(), "nova-agent: {message}");
        } else {
            print(&format!("{result}\n"))?;
        }

        Ok(result.exit_code())
    }
}

impl RequestResult {
    fn exit_code(self) -> ExitCode {
        match self {
            Self::Ready | Self::Stopping => ExitCode::SUCCESS,
            Self::Rejected => ExitCode::from(3),
            Self::Unreachable => ExitCode::from(4),
            Self::DestroyVm => ExitCode::from(5),
        }
    }
}

async fn locate(options: &LocateOptions) -> Result<ExitCode, CliError> {
    let timeout = options.timeout.map_or(SANDBOX_TIMEOUT, seconds);
    let location = match wait_for_guest(&options.kata_shims, &options.sandbox, timeout).await {
        Ok(location) => location,
        Err(error @ ShimError::InvalidId(_)) => return Err(CliError::BadInput(error.to_string())),
        Err(error) => return Err(CliError::Failure(error.to_string())),
    };

    if let GuestLocation::Hybrid { socket } = &location
        && let Some(pod_socket) = &options.link
    {
        link(socket, pod_socket, &options.host_port)?;
    }

    let text = match location {
        GuestLocation::Vsock { cid } if options.json => json!({"cid": cid}).to_string(),
        GuestLocation::Vsock { cid } => format!("cid {cid}"),
        GuestLocation::Hybrid { socket } if options.json => json!({"socket": socket.to_string_lossy()}).to_string(),
        GuestLocation::Hybrid { socket } => format!("socket {}", socket.display()),
        GuestLocation::Direct { .. } => return Err(CliError::Failure("the sandbox is not a VM".to_owned())),
    };
    print(&(text + "\n"))?;
    Ok(ExitCode::SUCCESS)
}

fn link(muxer: &Path, pod_socket: &Path, ports: &[u32]) -> Result<(), CliError> {
    let linked = std::path::absolute(pod_socket).and_then(|pod_socket| link_muxer(muxer, &pod_socket, ports));
    linked.map_err(|error| {
        let remedy = "run as root, and name a new file in an existing directory";
        CliError::Failure(format!("cannot link {} to {}: {error}; {remedy}", pod_socket.display(), muxer.display()))
    })
}

async fn push_config(options: &PushOptions) -> Result<ExitCode, CliError> {
    let location = options.request.location()?;
    let config = read_config()?;
    let keys = parse_keys(&config)?;

    let timeout = options.timeout.map_or(CONFIG_PUSH_TIMEOUT + seconds(keys.ready_timeout_s), seconds);
    let outcome = push(&location, &config, timeout).await;

    let result = match outcome {
        PushOutcome::Ready => RequestResult::Ready,
        PushOutcome::Rejected(_) => RequestResult::Rejected,
        PushOutcome::Unreachable(_) => RequestResult::Unreachable,
        PushOutcome::DestroyVm(_) => RequestResult::DestroyVm,
    };
    let failure = outcome.failure().map(|message| sanitize(&message, keys.boot_token));
    options.request.report(result, failure.as_deref())
}

async fn stop(options: &RequestOptions) -> Result<ExitCode, CliError> {
    let location = options.location()?;
    let keys = parse_keys(&read_config()?)?;

    match send_stop(&location, keys.boot_token).await {
        Ok(()) => options.report(RequestResult::Stopping, None),
        Err(DialError::Status(_)) => {
            options.report(RequestResult::Rejected, Some("guest rejected the token: use the guest.json of this boot"))
        }
        Err(error) => {
            let cause = format_error_chain(&error);
            let message = format!("{cause}; a guest listens only while nova-init runs its app, so stop the VM instead");
            options.report(RequestResult::Unreachable, Some(&message))
        }
    }
}

async fn send_stop(location: &GuestLocation, token: BootToken) -> Result<(), DialError> {
    let pinned = location.pin(STOP_PORT).map_err(DialError::Transport)?;
    open(&pinned.address, token, HelloKind::Stop, String::new()).await?;
    Ok(())
}

fn print_ticket(options: TicketOptions) -> Result<ExitCode, CliError> {
    let keys = parse_keys(&read_config()?)?;
    let ticket = Ticket::derive(keys.boot_token, options.image).to_string();

    let text = if options.json { json!({"ticket": ticket}).to_string() } else { ticket };
    print(&(text + "\n"))?;
    Ok(ExitCode::SUCCESS)
}

fn read_config() -> Result<Vec<u8>, CliError> {
    read_bounded(stdin(), MAX_CONFIG_LEN as u64)
        .map_err(|error| CliError::BadInput(format!("cannot read guest.json from standard input: {error}")))
}

fn parse_keys(config: &[u8]) -> Result<HostKeys, CliError> {
    // Serde's own message may quote the token.
    serde_json::from_slice(config).map_err(|error| {
        CliError::BadInput(format!(
            "invalid guest.json on standard input, at line {} column {}: it must be a JSON object with a boot_token \
             of 32 hex digits, and a whole number in any ready_timeout_s",
            error.line(),
            error.column()
        ))
    })
}

/// Removes control characters and the token from a message that quotes the guest.
fn sanitize(message: &str, token: BootToken) -> String {
    let lines: Vec<String> = message.lines().map(escape).collect();
    let mut text = lines.join("\n  ");

    let token = hex::encode(token.0);
    while let Some(start) = text.to_ascii_lowercase().find(&token) {
        text.replace_range(start..start + token.len(), "<boot token>");
    }
    text
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}
