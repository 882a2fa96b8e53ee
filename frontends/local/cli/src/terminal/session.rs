//! Connects this process's streams and signals to a process in a container, through the container's monitor.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io::{self, ErrorKind};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::Signal::{self, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
use nova_agent::console;
use nova_daemon::net::unix::UnixStream;
use nova_local::home::Home;
use nova_local_api::{Attach, Console, ErrorCode, State, WaitCondition, Workload};
use nova_local_client::{OutOfMemoryError, check_boot};
use nova_proto::container::{Message, MessageReader, WindowSize};
use rustix::io::Errno;
use tokio::io::{ReadHalf, WriteHalf, split};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::stdio::{RawMode, read_input, window_size, write_output};
use crate::{node, output};

/// Time after `SIGKILL` at which the command ends even if its streams are blocked.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Exit code of a process that was killed by `SIGKILL`.
const EXIT_KILLED: u8 = 137;
/// Exit code of a process that was killed by `SIGPIPE`.
const EXIT_BROKEN_PIPE: u8 = 141;
/// Time for which a program sees a different window size, so that it notices the change.
const REDRAW_DELAY: Duration = Duration::from_millis(250);
const FORWARDED_SIGNALS: [Signal; 6] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2];

type Reader = MessageReader<ReadHalf<UnixStream>>;
type Writer = WriteHalf<UnixStream>;

/// A session with one process.
pub(super) struct Session<'a> {
    pub(super) home: &'a Home,
    pub(super) workload: &'a Workload,
    pub(super) target: Target,
    pub(super) tty: bool,
    pub(super) stdin: bool,
}

/// The process of a session.
#[derive(PartialEq)]
pub(super) enum Target {
    /// The main process of a new boot, which follows the generation `previous`.
    Boot { previous: u64 },
    /// The main process, which is already running.
    Running,
    /// A new process, encoded as JSON.
    Exec(Vec<u8>),
}

/// The reason why a session has ended.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Ending {
    Exited(u8),
    /// The main process keeps running without this client.
    Detached,
}

/// A connection to the monitor of a process that has started, or has failed to.
struct Connection {
    /// A response that has already been read.
    first: Option<Message>,
    reader: Reader,
    writer: Writer,
}

impl<'a> Session<'a> {
    pub(super) fn with_main_process(
        home: &'a Home,
        workload: &'a Workload,
        target: Target,
        is_interactive: bool,
    ) -> Self {
        Self { home, workload, target, tty: workload.guest.tty, stdin: workload.guest.stdin && is_interactive }
    }

    /// Connects this process's streams and signals to the target. Returns `None` if the monitor disappears.
    pub(super) fn run(&self) -> anyhow::Result<Option<Ending>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(async {
            let mut signals = Signals::install().context("failed to install signal handlers")?;
            let opened = tokio::select! {
                opened = self.wait_for_start() => opened?,
                signal = signals.next() => bail!("interrupted by {signal} before the command started"),
            };

            match opened {
                Some(connection) => self.relay(connection, signals).await,
                None => Ok(None),
            }
        });

        // A read of stdin may never return.
        runtime.shutdown_background();
        result
    }

    async fn wait_for_start(&self) -> anyhow::Result<Option<Connection>> {
        let Target::Boot { previous } = self.target else { return self.open().await };

        self.call_node(move |home, workload| Ok(node::local(home).boot_attached(workload, previous)?)).await?;
        tokio::select! {
            biased;
            opened = self.open() => opened,
            Err(error) = self.call_node(check_supervisor) => Err(error),
        }
    }

    /// Runs blocking calls on another thread, so that a signal can interrupt the wait.
    async fn call_node<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Home, &Workload) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let home = self.home.clone();
        let workload = self.workload.clone();
        spawn_blocking(move || call(&home, &workload)).await?
    }

    /// Waits for the monitor, sends the request, and waits for a new process to start.
    async fn open(&self) -> anyhow::Result<Option<Connection>> {
        let Some(Console { socket }) = self.call_node(find_console).await? else { return Ok(None) };
        let stream = match UnixStream::connect(&socket).await {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                return Ok(None);
            }
            stream => stream.with_context(|| format!("failed to connect to {}", socket.display()))?,
        };
        let (reader, mut writer) = split(stream);

        let request = match &self.target {
            Target::Boot { .. } => Message::Start(window_size()),
            Target::Running => Message::Attach,
            Target::Exec(process) => Message::Exec(window_size(), process.clone()),
        };

        // If this fails, so does the read.
        let _ = request.write(&mut writer).await;

        let mut reader = MessageReader::new(reader);
        if self.target == Target::Running {
            return Ok(Some(Connection { first: None, reader, writer }));
        }

        let Ok(first) = reader.next().await else { return Ok(None) };
        Ok(Some(Connection { first: Some(first), reader, writer }))
    }

    async fn relay(&self, connection: Connection, signals: Signals) -> anyhow::Result<Option<Ending>> {
        let Connection { first, reader, writer } = connection;
        let raw_mode = if self.tty && self.stdin { Some(RawMode::enter()?) } else { None };

        let (control, control_rx) = mpsc::unbounded_channel();
        let mut outcome = Outcome::default();
        tokio::select! {
            // A hangup also breaks pipelines, and must detach before a failed write kills the process.
            biased;
            ending = self.forward_signals(signals, &control) => outcome.ending = Some(ending),
            never = self.forward_resizes(&control) => match never {},
            () = self.copy_input(writer, control_rx) => outcome.ending = Some(Ending::Detached),
            () = self.copy_output(first, reader, &control, &mut outcome) => {}
        }
        drop(raw_mode);

        if let Some(text) = outcome.guest_error {
            output::note(&format!("nova: {text}"));
        }

        match outcome.write_error {
            Some(error) if error.kind() == ErrorKind::BrokenPipe => Ok(Some(Ending::Exited(EXIT_BROKEN_PIPE))),
            Some(error) => Err(error).context("failed to write the command's output, so it was killed"),
            None => Ok(outcome.ending),
        }
    }

    /// Copies output until the process exits. If that fails, the session detaches, or else the process is killed, as it
    /// would be by `SIGPIPE` if it wrote to the pipe itself.
    async fn copy_output(&self, first: Option<Message>, mut reader: Reader, control: &Control, outcome: &mut Outcome) {
        let mut next = match first {
            Some(first) => Ok(first),
            None => reader.next().await,
        };

        while let Ok(message) = next {
            let is_stderr = matches!(message, Message::Stderr(_));
            match message {
                Message::Stdout(data) | Message::Stderr(data) => {
                    output::watch_workload_output(&data);
                    let written = spawn_blocking(move || write_output(is_stderr, &data)).await;
                    if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
                        if self.detaches_on(&error) {
                            outcome.ending = Some(Ending::Detached);
                            return;
                        }

                        outcome.write_error = Some(error);
                        self.send_signal(SIGKILL, control).await;
                        let discard = async { while !matches!(reader.next().await, Ok(Message::Exit(_)) | Err(_)) {} };
                        let _ = timeout(KILL_TIMEOUT, discard).await;
                        return;
                    }
                }
                Message::Error(text) => outcome.guest_error = Some(text),
                Message::OutOfMemory => outcome.guest_error = Some(OutOfMemoryError::new(self.workload).to_string()),
                Message::Exit(code) => {
                    outcome.ending = Some(Ending::Exited(code));
                    return;
                }
                _ => {}
            }

            next = reader.next().await;
        }
    }

    /// Sends stdin and control messages. Write errors are left to the output side, which has yet to read the exit code.
    /// Returns only to detach.
    async fn copy_input(&self, mut writer: Writer, mut control: mpsc::UnboundedReceiver<Message>) {
        let mut read = if self.stdin { Some(spawn_blocking(read_input)) } else { None };
        loop {
            let message = tokio::select! {
                biased;
                Some(message) = control.recv() => message,
                Some(result) = async { Some(read.as_mut()?.await) } => match result {
                    Ok(Ok(data)) if !data.is_empty() => {
                        read = Some(spawn_blocking(read_input));
                        Message::Stdin(data)
                    }
                    // In raw mode, Ctrl-D is data, so only a hangup ends the input.
                    _ if self.detaches_on_hangup() => return,
                    // The process's input stays open for the next client.
                    _ if self.target == Target::Running => {
                        read = None;
                        continue;
                    }
                    _ => {
                        read = None;
                        Message::StdinClosed
                    }
                },
                else => return pending().await,
            };
            if message.write(&mut writer).await.is_err() {
                return pending().await;
            }
        }
    }

    async fn forward_resizes(&self, control: &Control) -> Infallible {
        if self.tty
            && let Ok(mut resizes) = unix::signal(SignalKind::from_raw(SIGWINCH as i32))
        {
            if self.target == Target::Running {
                force_redraw(control).await;
            }

            // The first message covers changes during the boot.
            send_size(window_size(), control);
            while resizes.recv().await.is_some() {
                send_size(window_size(), control);
            }
        }
        pending().await
    }

    /// Forwards signals. PID 1 ignores those that it has no handler for, so a second `SIGINT` becomes `SIGKILL`.
    /// Returns if the session outlasts that, or to detach.
    async fn forward_signals(&self, mut signals: Signals, control: &Control) -> Ending {
        let mut was_interrupted = false;
        loop {
            let signal = signals.next().await;
            if signal == SIGHUP && self.detaches_on_hangup() {
                return Ending::Detached;
            }

            let is_repeat = signal == SIGINT && was_interrupted;
            self.send_signal(if is_repeat { SIGKILL } else { signal }, control).await;

            // In an exec session, a signal can be stuck behind unread input. Ending the session kills the process.
            let may_be_stuck = self.is_exec() && self.stdin && [SIGTERM, SIGHUP, SIGQUIT].contains(&signal);
            if is_repeat || may_be_stuck {
                let _ = timeout(KILL_TIMEOUT, signals.next()).await;
                return Ending::Exited(EXIT_KILLED);
            }

            if signal == SIGINT {
                was_interrupted = true;
                // stderr may be blocked.
                spawn_blocking(|| output::note("nova: sent SIGINT; press Ctrl-C again to kill the command"));
            }
        }
    }

    /// Signals the process, unless it has exited. The main process has a separate path that input cannot block.
    async fn send_signal(&self, signal: Signal, control: &Control) {
        let message = Message::Signal(signal as u8);
        if self.is_exec() {
            let _ = control.send(message);
        } else if let Ok(mut monitor) = console::connect(&self.home.container_dir(&self.workload.pod_uid)).await {
            let _ = message.write(&mut monitor).await;
        }
    }

    fn is_exec(&self) -> bool {
        matches!(self.target, Target::Exec(_))
    }

    /// Returns whether the process has a terminal that a later client can attach to.
    fn detaches_on_hangup(&self) -> bool {
        self.tty && !self.is_exec()
    }

    /// Returns whether the process survives this failure to write its output. Only its starter may kill it.
    fn detaches_on(&self, error: &io::Error) -> bool {
        let is_hangup = Errno::from_io_error(error) == Some(Errno::IO);
        self.target == Target::Running || (is_hangup && self.detaches_on_hangup())
    }
}

/// Narrows the window briefly. The kernel sends `SIGWINCH` only for a new size, and Node.js compares the sizes again.
async fn force_redraw(control: &Control) {
    let size = window_size();
    send_size(WindowSize { columns: size.columns.saturating_sub(1), ..size }, control);
    sleep(REDRAW_DELAY).await;
}

fn send_size(size: WindowSize, control: &Control) {
    // A client whose terminal is missing or has hung up leaves the size as it is.
    if size != WindowSize::default() {
        let _ = control.send(Message::Resize(size));
    }
}

/// Returns `None` if the workload ends before it has a console.
fn find_console(home: &Home, workload: &Workload) -> anyhow::Result<Option<Console>> {
    match node::client(home).call_unless_stopped(Attach { id: workload.pod_uid.clone() }) {
        Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::FailedPrecondition) => Ok(None),
        console => Ok(console?),
    }
}

/// Fails if the supervisor refuses a booting workload. All other failures end the console session.
fn check_supervisor(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let status = node::local(home).wait_until(workload, WaitCondition::Started)?;
    if status.state == State::Starting {
        check_boot(workload, &status)?;
    }
    Ok(())
}

/// Sends messages to the process ahead of further input.
type Control = mpsc::UnboundedSender<Message>;

/// How a session ended.
#[derive(Default)]
struct Outcome {
    ending: Option<Ending>,
    guest_error: Option<String>,
    write_error: Option<io::Error>,
}

/// The signals that are forwarded.
struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    fn install() -> io::Result<Self> {
        let mut streams = Vec::new();
        for signal in FORWARDED_SIGNALS {
            let stream = unix::signal(SignalKind::from_raw(signal as i32))?;
            streams.push((signal, stream));
        }

        Ok(Self(streams))
    }

    async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(cx).is_ready() {
                    return Poll::Ready(*signal);
                }
            }

            Poll::Pending
        })
        .await
    }
}
