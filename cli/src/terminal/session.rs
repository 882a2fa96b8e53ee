//! Connects this process's streams and signals to a process in a container, through the container's monitor.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io::{self, ErrorKind};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::Signal::{self, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
use nova_agent::console;
use nova_daemon::unix::UnixStream;
use nova_local::home::Home;
use nova_proto::container::{Message, MessageReader};
use nova_proto::local::{Attach, Console, ErrorCode, State, WaitCondition, Workload};
use tokio::io::{ReadHalf, WriteHalf, split};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::stdio::{RawMode, check_terminal, read_input, window_size, write_output};
use crate::{lifecycle, node, output};

/// Time after `SIGKILL` at which the command ends even if its streams are blocked.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Exit code of a process that was killed by `SIGKILL`.
const EXIT_KILLED: u8 = 137;
/// Exit code of a process that was killed by `SIGPIPE`.
const EXIT_BROKEN_PIPE: u8 = 141;
const FORWARDED_SIGNALS: [Signal; 6] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2];

type Reader = MessageReader<ReadHalf<UnixStream>>;
type Writer = WriteHalf<UnixStream>;

/// Starts a new workload, connects this process's streams and signals to its main process, and returns the exit code.
/// Returns `None` if the monitor disappears first.
pub(crate) fn start_attached(home: &Home, workload: &Workload) -> anyhow::Result<Option<u8>> {
    Session { home, workload, exec: None, tty: workload.guest.tty, stdin: workload.guest.stdin }.run()
}

/// A session with one process.
pub(super) struct Session<'a> {
    pub(super) home: &'a Home,
    pub(super) workload: &'a Workload,
    /// The JSON-encoded process to start, or `None` for the main process.
    pub(super) exec: Option<Vec<u8>>,
    pub(super) tty: bool,
    pub(super) stdin: bool,
}

/// A connection to the monitor that has received its first response.
struct Connection {
    first: Message,
    reader: Reader,
    writer: Writer,
}

impl Session<'_> {
    /// Runs the session as described for [`start_attached`].
    pub(super) fn run(&self) -> anyhow::Result<Option<u8>> {
        check_terminal(self.stdin, self.tty)?;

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
        if self.exec.is_some() {
            return self.open().await;
        }

        self.call_node(|home, workload| lifecycle::boot(home, workload, 0)).await?;
        tokio::select! {
            biased;
            opened = self.open() => opened,
            Err(error) = self.call_node(check_supervisor) => Err(error),
        }
    }

    /// Runs blocking calls on another thread, so that a signal can interrupt the wait.
    async fn call_node<T: Send + 'static>(&self, call: fn(&Home, &Workload) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let home = self.home.clone();
        let workload = self.workload.clone();
        spawn_blocking(move || call(&home, &workload)).await?
    }

    /// Waits for the monitor, sends the request and returns the first response.
    async fn open(&self) -> anyhow::Result<Option<Connection>> {
        let Some(Console { socket }) = self.call_node(find_console).await? else { return Ok(None) };
        let stream = match UnixStream::connect(&socket).await {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                return Ok(None);
            }
            stream => stream.with_context(|| format!("failed to connect to {}", socket.display()))?,
        };
        let (reader, mut writer) = split(stream);

        let request = match &self.exec {
            Some(process) => Message::Exec(window_size(), process.clone()),
            None => Message::Start(window_size()),
        };

        // If this fails, so does the read.
        let _ = request.write(&mut writer).await;

        let mut reader = MessageReader::new(reader);
        let Ok(first) = reader.next().await else { return Ok(None) };
        Ok(Some(Connection { first, reader, writer }))
    }

    async fn relay(&self, connection: Connection, signals: Signals) -> anyhow::Result<Option<u8>> {
        let Connection { first, reader, writer } = connection;
        let raw_mode = if self.tty && self.stdin { Some(RawMode::enter()?) } else { None };

        let (control, control_rx) = mpsc::unbounded_channel();
        let mut outcome = Outcome::default();
        tokio::select! {
            () = self.copy_output(first, reader, &control, &mut outcome) => {}
            never = self.copy_input(writer, control_rx) => match never {},
            never = self.forward_resizes(&control) => match never {},
            () = self.forward_signals(signals, &control) => outcome.code = Some(EXIT_KILLED),
        }
        drop(raw_mode);

        if let Some(text) = outcome.guest_error {
            output::note(&format!("nova: {text}"));
        }

        match outcome.write_error {
            Some(error) if error.kind() == ErrorKind::BrokenPipe => Ok(Some(EXIT_BROKEN_PIPE)),
            Some(error) => Err(error).context("failed to write the command's output, so it was killed"),
            None => Ok(outcome.code),
        }
    }

    /// Copies output until the process exits. If that fails, the process is killed, as it would be by `SIGPIPE` if it
    /// wrote to the pipe itself.
    async fn copy_output(&self, first: Message, mut reader: Reader, control: &Control, outcome: &mut Outcome) {
        let mut next = Ok(first);
        while let Ok(message) = next {
            let is_stderr = matches!(message, Message::Stderr(_));
            match message {
                Message::Stdout(data) | Message::Stderr(data) => {
                    output::watch_workload_output(&data);
                    let written = spawn_blocking(move || write_output(is_stderr, &data)).await;
                    if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
                        outcome.write_error = Some(error);
                        self.send_signal(SIGKILL, control).await;
                        let discard = async { while !matches!(reader.next().await, Ok(Message::Exit(_)) | Err(_)) {} };
                        let _ = timeout(KILL_TIMEOUT, discard).await;
                        return;
                    }
                }
                Message::Error(text) => outcome.guest_error = Some(text),
                Message::OutOfMemory => outcome.guest_error = Some(output::out_of_memory(self.workload)),
                Message::Exit(code) => {
                    outcome.code = Some(code);
                    return;
                }
                _ => {}
            }

            next = reader.next().await;
        }
    }

    /// Sends stdin and control messages. Write errors are left to the output side, which has yet to read the exit code.
    async fn copy_input(&self, mut writer: Writer, mut control: mpsc::UnboundedReceiver<Message>) -> Infallible {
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
            // The first message covers changes during the boot.
            while control.send(Message::Resize(window_size())).is_ok() {
                if resizes.recv().await.is_none() {
                    break;
                }
            }
        }
        pending().await
    }

    /// Forwards signals. PID 1 ignores those that it has no handler for, so a second `SIGINT` becomes `SIGKILL`.
    /// Returns if the session outlasts that.
    async fn forward_signals(&self, mut signals: Signals, control: &Control) {
        let mut was_interrupted = false;
        loop {
            let signal = signals.next().await;
            let is_repeat = signal == SIGINT && was_interrupted;
            self.send_signal(if is_repeat { SIGKILL } else { signal }, control).await;

            // In an exec session, a signal can be stuck behind unread input. Ending the session kills the process.
            let may_be_stuck = self.exec.is_some() && self.stdin && [SIGTERM, SIGHUP, SIGQUIT].contains(&signal);
            if is_repeat || may_be_stuck {
                let _ = timeout(KILL_TIMEOUT, signals.next()).await;
                return;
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
        if self.exec.is_some() {
            let _ = control.send(message);
        } else if let Ok(mut monitor) = console::connect(&self.home.container_dir(&self.workload.pod_uid)).await {
            let _ = message.write(&mut monitor).await;
        }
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
    let status = lifecycle::wait_until(home, workload, WaitCondition::Started)?;
    if status.state == State::Starting { lifecycle::check_boot(workload, &status) } else { Ok(()) }
}

/// Sends messages to the process ahead of further input.
type Control = mpsc::UnboundedSender<Message>;

/// How a session ended.
#[derive(Default)]
struct Outcome {
    code: Option<u8>,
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
