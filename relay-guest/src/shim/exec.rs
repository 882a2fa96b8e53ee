//! `nova-shim exec`: becomes the app, under Landlock and the filters that the node gives for it.

use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString};
use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, thread};

use nix::sys::prctl;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nova_proto::syscalls::{SyscallResponse, HEADER_LEN, LaunchPlan, SyscallRequest, parse_header};
use rustix::fs::{Access, Mode, OFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::socket::{ACK, abstract_address};
use super::sys::landlock;
use super::sys::notify::ARCH;
use super::sys::start::{LaunchError, Program, LaunchState, exec_filtered};

/// For each word of the forwarder, which itself waits for the node.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Between two looks at whether the start failed; if it did not, nobody is left to look.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Where programs are looked for without `PATH`.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Exit code when there is no such program, as shells use it.
const NOT_FOUND: u8 = 127;
/// Exit code when the program cannot be started, as shells use it.
const CANNOT_EXECUTE: u8 = 126;

/// Where the forwarder is.
#[derive(Debug, Clone)]
pub struct ExecOptions {
    /// Name of its abstract socket.
    pub socket: String,
    /// Its user. Any program of the guest can take the name of a socket that is free.
    pub forwarder_uid: u32,
}

/// Why the program does not run.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// There is none of that name.
    #[error("{0:?} is no program: give its path, or a name in PATH")]
    NotFound(OsString),
    /// Something in between cannot be done.
    #[error("cannot {operation}: {source}; the program was not started")]
    Setup {
        /// What.
        operation: &'static str,
        /// Why.
        source: io::Error,
    },
    /// Nobody serves the socket.
    #[error("cannot reach the forwarder at {socket}: {source}; start `nova-shim forward` in this guest first")]
    NoForwarder {
        /// The socket.
        socket: String,
        /// Why.
        source: io::Error,
    },
    /// Somebody else serves the socket.
    #[error(
        "uid {found} serves the socket of the forwarder, whose uid is {expected}: give another with --forwarder-uid, or stop that program"
    )]
    UntrustedForwarder {
        /// Who does.
        found: u32,
        /// Who should.
        expected: u32,
    },
    /// The node says no.
    #[error("the node lets no program start: {0}")]
    NoPlan(String),
    /// The program itself.
    #[error("cannot start {program:?}: {source}; if the node refused it, its log of denials says why")]
    Start {
        /// The program.
        program: CString,
        /// Why.
        source: io::Error,
    },
}

impl ExecError {
    /// The exit code that shells give in such a case.
    #[must_use]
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

/// Becomes `command`. Once its filters are installed, what goes wrong is printed, and the process ends.
///
/// # Errors
/// What goes wrong before; otherwise this does not return.
pub fn exec(options: &ExecOptions, command: &[OsString]) -> Result<Infallible, ExecError> {
    // A program of the same user could otherwise take this one over before it is filtered. The start of the app ends this.
    prctl::set_dumpable(false).map_err(setup_error("close the memory to others"))?;
    let program = prepare(command)?;
    let mut forwarder = connect(options)?;
    let plan = request_plan(&mut forwarder)?;
    prctl::set_no_new_privs().map_err(setup_error("set no_new_privs"))?;
    restrict_execution(&plan.executable_paths)?;
    let progress = Arc::new(LaunchState::new());
    let (name, shared) = (program.path.clone(), Arc::clone(&progress));
    // Not filtered: it can still speak when this thread cannot.
    let helper = thread::Builder::new().spawn(move || run_helper(&forwarder, &shared, &name));
    helper.map_err(setup_error("start a thread"))?;
    exec_filtered(&program, &plan.filters, &progress)
}

fn prepare(command: &[OsString]) -> Result<Program, ExecError> {
    let text = |text: &OsStr| CString::new(text.as_bytes()).map_err(setup_error("pass on an argument"));
    let name = command.first().cloned().unwrap_or_default();
    let path = find_in_path(&name).ok_or(ExecError::NotFound(name))?;
    let variable = |(name, value): (OsString, OsString)| text(&[name, value].join(OsStr::new("=")));
    Ok(Program {
        path: text(path.as_os_str())?,
        arguments: command.iter().map(|argument| text(argument)).collect::<Result<_, _>>()?,
        environment: env::vars_os().map(variable).collect::<Result<_, _>>()?,
    })
}

/// As a shell finds it. After the filters are installed nothing can be looked for.
fn find_in_path(name: &OsStr) -> Option<PathBuf> {
    if name.as_bytes().contains(&b'/') {
        return Some(name.into());
    }
    let path = env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let is_program = |path: &PathBuf| path.is_file() && rustix::fs::access(path, Access::EXEC_OK).is_ok();
    env::split_paths(&path).map(|dir| dir.join(name)).find(is_program).filter(|_| !name.is_empty())
}

fn connect(options: &ExecOptions) -> Result<UnixStream, ExecError> {
    let unreachable_error = |source| ExecError::NoForwarder { socket: options.socket.clone(), source };
    let forwarder = abstract_address(&options.socket).and_then(|address| UnixStream::connect_addr(&address)).map_err(unreachable_error)?;
    let peer = getsockopt(&forwarder, PeerCredentials).map_err(setup_error("see who the forwarder is"))?;
    if peer.uid() != options.forwarder_uid {
        return Err(ExecError::UntrustedForwarder { found: peer.uid(), expected: options.forwarder_uid });
    }
    forwarder.set_read_timeout(Some(READ_TIMEOUT)).map_err(setup_error("set a deadline"))?;
    Ok(forwarder)
}

fn request_plan(forwarder: &mut UnixStream) -> Result<LaunchPlan, ExecError> {
    let request_error = |source| ExecError::Setup { operation: "ask the forwarder how to start", source };
    forwarder.write_all(&SyscallRequest::Start { id: 0, arch: ARCH }.encode()).map_err(request_error)?;
    match read_response(forwarder).map_err(request_error)? {
        SyscallResponse::Plan { plan, .. } if plan.filters.is_empty() => Err(ExecError::NoPlan("its plan has no filter".into())),
        SyscallResponse::Plan { plan, .. } => Ok(plan),
        SyscallResponse::NoPlan { reason, .. } => Err(ExecError::NoPlan(reason)),
        SyscallResponse::Verdict { .. } => Err(request_error(io::ErrorKind::InvalidData.into())),
    }
}

fn read_response(stream: &mut UnixStream) -> io::Result<SyscallResponse> {
    let mut head = [0; HEADER_LEN];
    stream.read_exact(&mut head)?;
    let mut message = vec![0; parse_header(head).map_err(io::Error::other)?];
    stream.read_exact(&mut message)?;
    SyscallResponse::decode(&message).map_err(io::Error::other)
}

/// Places that are not there cannot be executed in either. Where the plan has none, the program may execute everything, but under rules
/// of its own it still cannot look into other processes, such as the next one that waits here for its filter.
fn restrict_execution(paths: &[Vec<u8>]) -> Result<(), ExecError> {
    let (is_restricted, root) = (!paths.is_empty(), [b"/".to_vec()]);
    let paths = if is_restricted { paths } else { &root[..] };
    let open = |path: &Vec<u8>| match rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => None,
        opened => Some(opened),
    };
    let paths: Vec<OwnedFd> =
        paths.iter().filter_map(open).collect::<Result<_, _>>().map_err(setup_error("open a path to execute in"))?;
    match landlock::restrict_execute(&paths) {
        // An older kernel: nobody asked for a limit.
        Err(_) if !is_restricted => Ok(()),
        result => result.map_err(setup_error("limit what may be executed; the guest needs Landlock (Linux 5.13)")),
    }
}

/// What the thread does that is not filtered. The start of the program ends it; if there is none, it ends the process.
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
    send_listener(forwarder, &listener).map_err(setup_error("hand over the listener"))?;
    // The forwarder's is the only one from here on: if it dies, calls fail instead of waiting.
    drop(listener);
    let mut ack = [0];
    let mut stream = forwarder;
    stream.read_exact(&mut ack).map_err(setup_error("hear that calls are served"))?;
    if ack != [ACK] {
        return Err(setup_error("hear that calls are served")(io::Error::from(io::ErrorKind::InvalidData)));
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
        Some(LaunchError::Filter(source)) => Err(setup_error("install the filter that the node gave")(source)),
        Some(LaunchError::Start(source)) => Err(ExecError::Start { program: program.clone(), source }),
    }
}

fn send_listener(stream: &UnixStream, listener: &OwnedFd) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [listener.as_fd()];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(stream, &[IoSlice::new(&[ACK])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}
