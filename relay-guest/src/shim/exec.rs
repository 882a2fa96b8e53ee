//! `nova-shim exec`: executes the app under Landlock and the seccomp filters provided by the node.

use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{env, thread};

use landlock::{
    AccessFs, CompatLevel, Compatible, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
};
use nix::sys::prctl;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nova_linux::sys::notify::ARCH;
use nova_proto::syscalls::ticket::{MalformedTicketError, TICKET_VARIABLE, Ticket};
use nova_proto::syscalls::{HEADER_LEN, LaunchPlan, SyscallRequest, SyscallResponse, parse_header};
use rustix::fs::{Access, Mode, OFlags};

use super::socket::{ACK, QUERY_ID, abstract_address};
use super::sys::{LaunchError, LaunchState, Program, exec_filtered};
use crate::relay::handover::send_with_fds;

/// Timeout for each read from the forwarder, which in turn waits for the node.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which the helper thread checks for a failed exec. A successful exec destroys the thread.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Search path used when `PATH` is unset.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Shell exit code for a program that was not found.
const NOT_FOUND: u8 = 127;
/// Shell exit code for a program that could not be executed.
const CANNOT_EXECUTE: u8 = 126;

/// The address and identity of the forwarder.
#[derive(Debug, Clone)]
pub struct ExecOptions {
    /// Name of the forwarder's abstract socket.
    pub socket: String,
    /// Expected UID of the forwarder. It must be checked because any process can bind an unused abstract name.
    pub forwarder_uid: u32,
    /// Whether the forwarder must be outside this PID namespace. Root in a container can assume any UID, but cannot
    /// leave the namespace.
    pub forwarder_outside: bool,
}

/// An error starting the program.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error("program {0:?} not found: use its path, or a name in PATH")]
    NotFound(OsString),
    #[error("cannot {operation}: {source}; the program was not started")]
    Setup { operation: &'static str, source: io::Error },
    #[error("cannot reach the forwarder at {socket}: {source}; start `nova-shim forward` in this guest first")]
    NoForwarder { socket: String, source: io::Error },
    #[error(
        "the forwarder's socket is held by uid {found}, expected uid {expected}: correct --forwarder-uid, or \
         stop that process"
    )]
    UntrustedForwarder { found: u32, expected: u32 },
    #[error("the forwarder's socket is held by process {0} of this container: restart the guest")]
    ForwarderInContainer(i32),
    #[error(transparent)]
    Ticket(#[from] MalformedTicketError),
    #[error("the forwarder's socket is held by another container of this pod: delete the pod")]
    ForwarderImpersonated,
    #[error("the node refused to start the program: {0}")]
    NoPlan(String),
    #[error(
        "cannot start {program:?}: {source}\nIf the syscall profile denied it, the node's denial log has the reason."
    )]
    Start { program: CString, source: io::Error },
}

impl ExecError {
    /// Returns the exit code that a shell would use for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::NotFound(_) => NOT_FOUND,
            Self::Start { source, .. } if source.kind() == io::ErrorKind::NotFound => NOT_FOUND,
            _ => CANNOT_EXECUTE,
        }
    }
}

fn setup_error<E: Into<io::Error>>(operation: &'static str) -> impl FnOnce(E) -> ExecError {
    move |source| ExecError::Setup { operation, source: source.into() }
}

/// Executes `command` under supervision, returning only on failure.
///
/// Errors that occur after the filters are installed are not returned. They are printed and the process exits.
pub fn exec(options: &ExecOptions, command: &[OsString]) -> Result<Infallible, ExecError> {
    exec_confined(command, || {
        let mut forwarder = connect_verified(options)?;
        Ok((request_plan(&mut forwarder, 0, None)?, forwarder))
    })
}

/// Like [`exec`], in a container of a pod. The container's ticket selects the profile and authenticates the forwarder.
///
/// A container without a ticket has no profile, so `command` then runs unconfined. The command lines of probes are fixed
/// before that is known.
pub fn exec_in_pod(socket: &str, command: &[OsString]) -> Result<Infallible, ExecError> {
    let Some(ticket) = env::var_os(TICKET_VARIABLE) else {
        let name = command.first().cloned().unwrap_or_default();
        let source = Command::new(&name).args(command.iter().skip(1)).exec();
        return Err(ExecError::Start { program: CString::new(name.as_bytes()).unwrap_or_default(), source });
    };

    let ticket: Ticket = ticket.to_string_lossy().parse()?;
    exec_confined(command, || {
        let mut forwarder = connect(socket)?;
        Ok((request_plan(&mut forwarder, 0, Some(&ticket))?, forwarder))
    })
}

fn exec_confined(
    command: &[OsString],
    handshake: impl FnOnce() -> Result<(LaunchPlan, UnixStream), ExecError>,
) -> Result<Infallible, ExecError> {
    // Otherwise a process of the same user could take this one over before it is filtered. `execve` resets the flag.
    prctl::set_dumpable(false).map_err(setup_error("make the process non-dumpable"))?;
    let program = prepare(command)?;
    let (plan, forwarder) = handshake()?;
    prctl::set_no_new_privs().map_err(setup_error("set no_new_privs"))?;
    restrict_execution(&plan.executable_paths)?;
    let progress = Arc::new(LaunchState::new());
    let name = program.path.clone();
    let shared = Arc::clone(&progress);

    // The helper thread is unfiltered, so it can still do I/O once this thread cannot.
    let helper = thread::Builder::new().spawn(move || run_helper(&forwarder, &shared, &name));
    helper.map_err(setup_error("start a thread"))?;
    exec_filtered(&program, &plan.filters, &progress)
}

/// Returns the files and directories that the app may execute, or none if it is unrestricted. Blocks.
pub(crate) fn executable_paths(options: &ExecOptions) -> Result<Vec<PathBuf>, ExecError> {
    let plan = request_plan(&mut connect_verified(options)?, QUERY_ID, None)?;
    Ok(plan.executable_paths.iter().map(|path| OsStr::from_bytes(path).into()).collect())
}

fn prepare(command: &[OsString]) -> Result<Program, ExecError> {
    let to_c_string =
        |text: &OsStr| CString::new(text.as_bytes()).map_err(setup_error("convert an argument to a C string"));
    let name = command.first().cloned().unwrap_or_default();
    let path = find_in_path(&name).ok_or(ExecError::NotFound(name))?;

    let variable = |(name, value): (OsString, OsString)| to_c_string(&[name, value].join(OsStr::new("=")));
    let variables = env::vars_os().filter(|(name, _)| name != TICKET_VARIABLE);
    Ok(Program {
        path: to_c_string(path.as_os_str())?,
        arguments: command.iter().map(|argument| to_c_string(argument)).collect::<Result<_, _>>()?,
        environment: variables.map(variable).collect::<Result<_, _>>()?,
    })
}

/// Resolves `name` through `PATH` like a shell. This must happen before the filters are installed.
fn find_in_path(name: &OsStr) -> Option<PathBuf> {
    if name.as_bytes().contains(&b'/') {
        return Some(name.into());
    }
    if name.is_empty() {
        return None;
    }

    let path = env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let is_program = |path: &PathBuf| path.is_file() && rustix::fs::access(path, Access::EXEC_OK).is_ok();
    env::split_paths(&path).map(|dir| dir.join(name)).find(is_program)
}

/// Connects to the forwarder and checks its credentials.
fn connect_verified(options: &ExecOptions) -> Result<UnixStream, ExecError> {
    let forwarder = connect(&options.socket)?;
    let peer = getsockopt(&forwarder, PeerCredentials).map_err(setup_error("get the forwarder's credentials"))?;
    if peer.uid() != options.forwarder_uid {
        return Err(ExecError::UntrustedForwarder { found: peer.uid(), expected: options.forwarder_uid });
    }

    // The kernel reports PID 0 for a process that is not visible in this namespace.
    if options.forwarder_outside && peer.pid() != 0 {
        return Err(ExecError::ForwarderInContainer(peer.pid()));
    }

    Ok(forwarder)
}

fn connect(socket: &str) -> Result<UnixStream, ExecError> {
    let forwarder = abstract_address(socket).and_then(|address| UnixStream::connect_addr(&address));
    let forwarder = forwarder.map_err(|source| ExecError::NoForwarder { socket: socket.to_owned(), source })?;
    forwarder.set_read_timeout(Some(READ_TIMEOUT)).map_err(setup_error("set a read timeout"))?;
    Ok(forwarder)
}

fn request_plan(forwarder: &mut UnixStream, id: u64, ticket: Option<&Ticket>) -> Result<LaunchPlan, ExecError> {
    let request_error = |source| ExecError::Setup { operation: "request a launch plan from the forwarder", source };
    let mut request = SyscallRequest::Start { id, arch: ARCH }.encode_for(ticket.map(|ticket| &ticket.image));
    request.extend(ticket.iter().flat_map(|ticket| ticket.client.0));
    forwarder.write_all(&request).map_err(request_error)?;

    match read_response(forwarder).map_err(request_error)? {
        SyscallResponse::Plan { plan, .. } if plan.filters.is_empty() => {
            Err(ExecError::NoPlan("the launch plan has no filter".into()))
        }
        SyscallResponse::Plan { .. } if ticket.is_some_and(|ticket| !is_forwarder(forwarder, ticket)) => {
            Err(ExecError::ForwarderImpersonated)
        }
        SyscallResponse::Plan { plan, .. } => Ok(plan),
        SyscallResponse::NoPlan { reason, .. } => Err(ExecError::NoPlan(reason)),
        SyscallResponse::Verdict { .. } => Err(request_error(io::ErrorKind::InvalidData.into())),
    }
}

/// Reads the secret that follows a response, and returns whether it is the forwarder's.
fn is_forwarder(peer: &mut UnixStream, ticket: &Ticket) -> bool {
    let mut secret = [0; 16];
    peer.read_exact(&mut secret).is_ok() && ticket.forwarder.matches(&secret)
}

fn read_response(stream: &mut UnixStream) -> io::Result<SyscallResponse> {
    let mut head = [0; HEADER_LEN];
    stream.read_exact(&mut head)?;
    let mut message = vec![0; parse_header(head).map_err(io::Error::other)?];
    stream.read_exact(&mut message)?;
    SyscallResponse::decode(&message).map_err(io::Error::other)
}

/// Restricts execution to `paths` with Landlock, skipping any that do not exist.
///
/// If `paths` is empty, everything is executable. The ruleset is still installed, because a separate Landlock domain
/// prevents the program from inspecting other processes, such as a `nova-shim exec` that is not yet filtered.
fn restrict_execution(paths: &[Vec<u8>]) -> Result<(), ExecError> {
    let is_restricted = !paths.is_empty();
    let root = [b"/".to_vec()];
    let paths = if is_restricted { paths } else { &root[..] };

    let open = |path: &Vec<u8>| match rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => None,
        opened => Some(opened),
    };

    let paths: Vec<OwnedFd> =
        paths.iter().filter_map(open).collect::<Result<_, _>>().map_err(setup_error("open an executable path"))?;
    let root = rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(setup_error("open /"))?;
    match apply_landlock(&paths, &root).map_err(io::Error::other) {
        // The kernel lacks Landlock, but the plan requested no restriction.
        Err(_) if !is_restricted => Ok(()),
        result => result.map_err(setup_error("restrict execution; the guest needs Landlock (Linux 5.13)")),
    }
}

/// Restricts this thread and its descendants to executing files at or beneath `paths`.
fn apply_landlock(paths: &[OwnedFd], root: &OwnedFd) -> Result<(), RulesetError> {
    Ruleset::default()
        .set_compatibility(CompatLevel::HardRequirement)
        .handle_access(AccessFs::Execute)?
        // Every ruleset denies moving files between directories unless a rule grants `Refer`, which needs Linux 5.19.
        // Landlock still denies a move that would give the file more rights.
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(AccessFs::Refer)?
        .create()?
        .add_rule(PathBeneath::new(root, AccessFs::Refer))?
        .set_compatibility(CompatLevel::HardRequirement)
        .add_rules(paths.iter().map(|path| Ok::<_, RulesetError>(PathBeneath::new(path, AccessFs::Execute))))?
        .restrict_self()
        .map(drop)
}

/// Runs the unfiltered helper thread. A successful exec destroys it; on failure it exits the process.
fn run_helper(forwarder: &UnixStream, progress: &LaunchState, program: &CString) {
    let Err(error) = hand_over(forwarder, progress, program);
    eprintln!("nova-shim: {error}");
    std::process::exit(error.exit_code().into());
}

fn hand_over(forwarder: &UnixStream, progress: &LaunchState, program: &CString) -> Result<Infallible, ExecError> {
    let listener = loop {
        if let Some(listener) = progress.take_listener() {
            break listener;
        }
        check_failure(progress, program)?;
        thread::yield_now();
    };

    send_with_fds(forwarder, ACK, &[listener.as_fd()]).map_err(setup_error("send the seccomp listener"))?;

    // Leave the forwarder as the only holder, so that syscalls fail instead of blocking if it dies.
    drop(listener);
    let mut ack = [0];
    let mut stream = forwarder;
    stream.read_exact(&mut ack).map_err(setup_error("read the forwarder's acknowledgement"))?;

    if ack != [ACK] {
        return Err(setup_error("read the forwarder's acknowledgement")(io::Error::from(io::ErrorKind::InvalidData)));
    }

    progress.allow_exec();
    loop {
        check_failure(progress, program)?;
        thread::sleep(POLL_INTERVAL);
    }
}

fn check_failure(progress: &LaunchState, program: &CString) -> Result<(), ExecError> {
    match progress.failure() {
        None => Ok(()),
        Some(LaunchError::Filter(source)) => Err(setup_error("install the node's seccomp filter")(source)),
        Some(LaunchError::Start(source)) => Err(ExecError::Start { program: program.clone(), source }),
    }
}
