//! The blocking client of the node's [API](nova_local_api).

pub mod console;
mod spawn;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::time::{Duration, Instant};

use nova_agent::host::start_time;
use nova_local_api::{Call, Error, ErrorCode, Event, Greeting, MAX_REQUEST_LEN, Notes, Remove, Request, Shutdown};
use nova_proto::admin::Response;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use self::spawn::SpawnError;
use crate::admin::{self, poll};
use crate::home::Home;
use crate::pid_file;

/// Time allowed for the daemon to start, which includes building the initramfs, or to exit.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(120);
/// Time after which the user is told about a wait.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// Bounds the restarts of a daemon that keeps crashing.
const MAX_ATTEMPTS: usize = 5;

/// A client of the node in one state directory. Each call has its own connection.
#[derive(Debug, Clone)]
pub struct Client {
    home: Home,
    on_delay: fn(),
}

/// The result of a call, with the connection that it arrived on.
pub struct Reply<T> {
    /// The result.
    pub output: T,
    /// The connection, which `Create`, `Watch`, `OpenFiles` and `OpenForward` continue to use.
    pub connection: Connection,
}

/// A connection to the daemon.
pub struct Connection(BufReader<UnixStream>);

/// The conditions under which a call starts the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartPolicy {
    /// Whenever it is not running.
    Always,
    /// Only after a crash or a reboot.
    UnlessStopped,
}

/// A failure to exchange messages with the daemon.
#[derive(Debug, thiserror::Error)]
enum TransportError {
    #[error("timed out waiting for the node (PID {pid}) to exit: run `nova doctor`")]
    ExitTimeout { pid: u32 },
    #[error("failed to start the node:\n{log}")]
    StartFailed { log: String },
    #[error("the node is not responding: run `nova doctor`")]
    NotResponding,
    #[error(
        "the node has no socket, and may belong to another version of nova: stop it with that version's `nova node \
         stop`, or with `kill {pid}`"
    )]
    NoSocket { pid: u32 },
    #[error("timed out waiting for the node to start:\n{log}")]
    StartTimeout { log: String },
    #[error("the node sent an invalid message; run `nova node stop` to replace it: {cause}")]
    InvalidMessage { cause: serde_json::Error },
    #[error("the workload's settings are too large: pass data in a file instead")]
    RequestTooLarge,
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
    #[error(transparent)]
    Spawn(#[from] SpawnError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Client {
    /// Creates a client. `on_delay` is called when the node is slow to do something that is normally quick.
    pub fn new(home: &Home, on_delay: fn()) -> Self {
        Self { home: home.clone(), on_delay }
    }

    /// Starts the node unless it is running, and checks its version.
    pub fn ensure_running(&self) -> Result<(), Error> {
        for _ in 0..MAX_ATTEMPTS {
            if let Some(reply) = self.connect()? {
                return check_version(&reply.output);
            }
        }

        Err(self.crash_loop())
    }

    /// Makes a call, and starts the daemon if the call [needs it](Request::needs_daemon).
    ///
    /// # Errors
    /// Returns the node's error, `FailedPrecondition` if it has another version, or `Unavailable` if it cannot start.
    pub fn call<C: Call>(&self, call: C) -> Result<C::Output, Error> {
        let request = call.into();
        if request.needs_daemon() {
            return Ok(self.send(&request, StartPolicy::Always)?.ok_or_else(not_running)?.output);
        }

        let line = encode(&request)?;
        if let Ok(stream) = UnixStream::connect(self.home.api_socket())
            && let Some(greeted) = self.read_greeting(stream)?
            && let Some(reply) = self.exchange(greeted, &request, &line)?
        {
            return Ok(reply.output);
        }
        self.call_offline(&line)
    }

    /// Frees the space of a workload while the daemon cannot start on a full disk. The next daemon finishes the
    /// removal.
    pub fn remove_offline(&self, call: Remove) -> Result<Notes, Error> {
        self.call_offline(&encode(&call.into())?)
    }

    /// Like [`Self::call`], and keeps the connection open.
    pub fn call_and_hold<C: Call>(&self, call: C) -> Result<Reply<C::Output>, Error> {
        self.open(call, StartPolicy::Always)?.ok_or_else(not_running)
    }

    /// Like [`Self::call`], but returns `None` if the user has stopped the node.
    pub fn call_unless_stopped<C: Call>(&self, call: C) -> Result<Option<C::Output>, Error> {
        Ok(self.open(call, StartPolicy::UnlessStopped)?.map(|reply| reply.output))
    }

    /// Makes a call, and repeats it if the daemon exits first. Returns `None` if `policy` leaves the node stopped.
    pub fn open<C: Call>(&self, call: C, policy: StartPolicy) -> Result<Option<Reply<C::Output>>, Error> {
        self.send(&call.into(), policy)
    }

    /// Stops all workloads and the node, whatever its version, and waits until it has exited.
    pub fn shut_down(&self) -> Result<(), Error> {
        // Guests and supervisors outlive a killed daemon, and only a new one can find them.
        let processes = fs::read_dir(self.home.join("run/state/processes"));
        let has_processes = processes.is_ok_and(|mut entries| entries.next().is_some());
        if !has_processes && pid_file::read(self.home.dir()).is_none() {
            return Ok(pid_file::remove_stale(&self.home)?);
        }

        let reply = self.call_and_hold(Shutdown {})?;
        let daemon = rustix::net::sockopt::socket_peercred(reply.connection.0.get_ref())
            .map_err(|errno| TransportError::Io(errno.into()))?;
        let pid = daemon.pid.as_raw_pid().cast_unsigned();

        let exited = admin::wait_for(DAEMON_TIMEOUT, || start_time(pid).is_none().then_some(()));
        Ok(exited.ok_or(TransportError::ExitTimeout { pid })?)
    }

    fn send<T: DeserializeOwned>(&self, request: &Request, policy: StartPolicy) -> Result<Option<Reply<T>>, Error> {
        let line = encode(request)?;

        let mut attempts = 0;
        while attempts < MAX_ATTEMPTS {
            if policy == StartPolicy::UnlessStopped && pid_file::is_stopped(&self.home) {
                return Ok(None);
            }

            let start = Instant::now();
            if let Some(greeted) = self.connect()?
                && let Some(reply) = self.exchange(greeted, request, &line)?
            {
                return Ok(Some(reply));
            }

            // A long wait can outlast any number of daemons.
            attempts = if start.elapsed() > DAEMON_TIMEOUT { 0 } else { attempts + 1 };
        }

        Err(self.crash_loop())
    }

    fn call_offline<T: DeserializeOwned>(&self, line: &[u8]) -> Result<T, Error> {
        let output = spawn::call(&self.home, line).map_err(TransportError::Spawn)?;
        let response: Response<T, Error> =
            serde_json::from_slice(&output).map_err(|cause| TransportError::InvalidMessage { cause })?;
        response.into()
    }

    /// Returns `None` if the connection is lost.
    fn exchange<T: DeserializeOwned>(
        &self,
        greeted: Reply<Greeting>,
        request: &Request,
        line: &[u8],
    ) -> Result<Option<Reply<T>>, Error> {
        let Reply { output: greeting, mut connection } = greeted;
        if !matches!(request, Request::Shutdown(_)) {
            check_version(&greeting)?;
        }

        if connection.0.get_mut().write_all(line).is_err() {
            return Ok(None);
        }
        if request.needs_daemon() && !waits_for_workload(request) && !connection.is_readable_within(QUIET_PERIOD) {
            (self.on_delay)();
        }

        let response: Option<Response<T, Error>> = connection.read()?;
        match (response, request) {
            (Some(response), _) => Ok(Some(Reply { output: Result::from(response)?, connection })),
            (None, Request::Signal(_)) => Err(unavailable("the node has exited, and may not have sent the signal")),
            (None, _) => Ok(None),
        }
    }

    /// Connects and reads the greeting. Returns `None` if a daemon that this call did not start exits first.
    fn connect(&self) -> Result<Option<Reply<Greeting>>, TransportError> {
        let log_start = fs::metadata(self.home.join("node/node.log")).map_or(0, |metadata| metadata.len());
        let mut child = None;
        let stream = match UnixStream::connect(self.home.api_socket()) {
            Ok(stream) => Some(stream),
            Err(_) => self.start_daemon(&mut child)?,
        };

        if let Some(stream) = stream
            && let Some(greeted) = self.read_greeting(stream)?
        {
            return Ok(Some(greeted));
        }

        // A daemon that finds another one running exits successfully.
        if let Some(mut child) = child
            && child.wait()?.code().is_some_and(|code| code != 0)
        {
            return Err(TransportError::StartFailed { log: self.log_tail(log_start) });
        }
        Ok(None)
    }

    /// Returns `None` if the daemon exits first.
    fn read_greeting(&self, stream: UnixStream) -> Result<Option<Reply<Greeting>>, TransportError> {
        let mut connection = Connection(BufReader::new(stream));
        self.wait_for_greeting(&mut connection)?;

        let greeting = connection.read()?;
        Ok(greeting.map(|output| Reply { output, connection }))
    }

    fn wait_for_greeting(&self, connection: &mut Connection) -> Result<(), TransportError> {
        if connection.is_readable_within(QUIET_PERIOD) {
            return Ok(());
        }

        (self.on_delay)();
        if !connection.is_readable_within(DAEMON_TIMEOUT) {
            return Err(TransportError::NotResponding);
        }
        Ok(())
    }

    /// Starts the daemon, unless another client does, and connects to it. Returns `None` if it exits.
    fn start_daemon(&self, child: &mut Option<Child>) -> Result<Option<UnixStream>, TransportError> {
        // Unlike a lock file, the directory needs no free space.
        let lock = File::open(self.home.join("node"))?;
        lock.lock()?;

        let start = Instant::now();
        let outcome = poll(DAEMON_TIMEOUT, || {
            if let Ok(stream) = UnixStream::connect(self.home.api_socket()) {
                return Ok(Some(Some(stream)));
            }
            if let Some(child) = child {
                return Ok(child.try_wait()?.map(|_| None));
            }

            match pid_file::read(self.home.dir()) {
                None => *child = Some(spawn::spawn(&self.home)?),
                Some(pid) if start.elapsed() >= QUIET_PERIOD => return Err(TransportError::NoSocket { pid }),
                Some(_) => {}
            }
            Ok(None)
        })?;

        outcome.ok_or_else(|| TransportError::StartTimeout { log: self.log_tail(0) })
    }

    fn crash_loop(&self) -> Error {
        unavailable(format!("the node keeps exiting:\n{}", self.log_tail(0)))
    }

    /// Returns the last lines that the node has logged since `offset`.
    fn log_tail(&self, offset: u64) -> String {
        admin::log_tail(&self.home.join("node/node.log"), offset)
    }
}

impl Connection {
    /// Waits for the next event of a `Watch`. Returns `None` once the node has ended the stream.
    pub fn next_event(&mut self) -> Result<Option<Event>, Error> {
        Ok(self.read()?)
    }

    /// Returns whether a message or the end of the stream arrives within `timeout`.
    pub fn is_readable_within(&mut self, timeout: Duration) -> bool {
        // This fails only for a zero timeout.
        let _ = self.0.get_ref().set_read_timeout(Some(timeout));
        let has_timed_out = self.0.fill_buf().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        let _ = self.0.get_ref().set_read_timeout(None);

        !has_timed_out
    }

    /// Ends the call, and waits until the node has released what it held for it.
    pub fn close(&mut self) {
        if self.0.get_ref().shutdown(std::net::Shutdown::Write).is_ok() {
            let _ = self.0.fill_buf();
        }
    }

    fn read<T: DeserializeOwned>(&mut self) -> Result<Option<T>, TransportError> {
        let mut line = Vec::new();
        if self.0.read_until(b'\n', &mut line).is_err() || !line.ends_with(b"\n") {
            return Ok(None);
        }

        serde_json::from_slice(&line).map_err(|cause| TransportError::InvalidMessage { cause })
    }
}

fn encode(request: &Request) -> Result<Zeroizing<Vec<u8>>, TransportError> {
    let mut line = Zeroizing::new(serde_json::to_vec(request)?);
    line.push(b'\n');

    if line.len() as u64 > MAX_REQUEST_LEN {
        return Err(TransportError::RequestTooLarge);
    }
    Ok(line)
}

fn check_version(node: &Greeting) -> Result<(), Error> {
    let own = Greeting::current();
    if *node == own {
        return Ok(());
    }

    let message = format!(
        "the node runs nova {} (API {}), but this is nova {} (API {}): run `nova node stop`, which stops its workloads \
         and keeps their data, and then repeat this command",
        node.version, node.api_version, own.version, own.api_version
    );
    Err(Error::new(ErrorCode::FailedPrecondition, message))
}

/// Returns whether the duration of a call depends on a workload, and so says nothing about the node.
fn waits_for_workload(request: &Request) -> bool {
    use Request::{Attach, OpenFiles, Remove, Restart, Shutdown, Stop, Wait};
    matches!(request, Attach(_) | OpenFiles(_) | Remove(_) | Restart(_) | Shutdown(_) | Stop(_) | Wait(_))
}

fn not_running() -> Error {
    unavailable("the node is not running")
}

fn unavailable(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::Unavailable, cause)
}

impl From<TransportError> for Error {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::RequestTooLarge | TransportError::Encode(_) => Self::new(ErrorCode::InvalidArgument, error),
            _ => unavailable(error),
        }
    }
}
