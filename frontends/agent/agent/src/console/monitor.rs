//! The monitor process and the session of the container's main process.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal::SIGKILL;
use nova_daemon::clock::ClockSteps;
use nova_daemon::guest::{DialError, GuestStream};
use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_proto::container::{Message, MessageReader, WindowSize};
use tokio::io::{ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::clients::AttachedClients;
use super::config::MonitorConfig;
use super::log::LogWriter;
use super::sessions::{Client, Sessions, sanitize};
use super::status::ContainerStatus;
use super::{clock, socket};
use crate::history::now_ms;

/// Time after which a container starts without the client that it waits for, which has probably been killed.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between attempts to reach a booting guest. A new client also causes an attempt, and the agent connects once
/// the guest is ready, so this delays only boots that fail or that outlive their agent.
const CONNECT_INTERVAL: Duration = Duration::from_millis(250);
/// Delay after a failed `accept`, which is usually a lack of descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for clients to take their last messages once the container has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed for a guest to sync its disks and report the exit after `SIGKILL`.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Exit code of a container that has reached its time limit, as for timeout(1).
const EXIT_TIMED_OUT: u8 = 124;
/// Further clients wait in the listener's backlog.
const MAX_SESSIONS: usize = 256;

/// A failure of the monitor. The container's fate is unknown, so its guest must be stopped.
#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    #[error("failed to read the monitor's configuration {0}")]
    Config(PathBuf, #[source] io::Error),
    #[error("failed to create the console socket in {0}")]
    Listen(PathBuf, #[source] io::Error),
    #[error("failed to watch the host's clock")]
    Clock(#[source] io::Error),
    #[error("the guest refused the console")]
    Refused(#[source] DialError),
    #[error("lost the guest's console before the container exited")]
    Console(#[source] io::Error),
    #[error("failed to record the container's exit in {0}")]
    Record(PathBuf, #[source] io::Error),
}

/// The receivers for the channels of [`Sessions`].
struct Requests {
    start: mpsc::Receiver<(WindowSize, Client)>,
    attach: mpsc::Receiver<WriteHalf<UnixStream>>,
    input: mpsc::Receiver<Message>,
}

/// Starts the container described by the configuration file at `path`, and returns once its exit has been recorded.
pub async fn run(path: &Path) -> Result<(), MonitorError> {
    let config = read_config(path).map_err(|error| MonitorError::Config(path.to_owned(), error))?;
    let listener = socket::listen(&config.dir).map_err(|error| MonitorError::Listen(config.dir.clone(), error))?;

    let (status_tx, status) = watch::channel(ContainerStatus::default());
    let (start, start_rx) = mpsc::channel(1);
    let (attach, attach_rx) = mpsc::channel(1);
    let (input, input_rx) = mpsc::channel(1);
    let requests = Requests { start: start_rx, attach: attach_rx, input: input_rx };
    let recorder = Recorder { dir: config.dir.clone(), log: LogWriter::new(&config.dir), status_tx, has_warned: false };

    let sessions = Arc::new(Sessions { config, status, start, attach, input, accepted: Notify::new() });
    let mut tasks = JoinSet::new();
    let result = tokio::select! {
        result = run_container(&sessions, requests, recorder) => result,
        never = accept_clients(listener, &sessions, &mut tasks) => match never {},
    };

    let _ = timeout(FLUSH_TIMEOUT, tasks.join_all()).await;
    result
}

fn read_config(path: &Path) -> io::Result<MonitorConfig> {
    let text = std::fs::read(path)?;
    Ok(serde_json::from_slice(&text)?)
}

async fn accept_clients(listener: UnixListener, sessions: &Arc<Sessions>, tasks: &mut JoinSet<()>) -> Infallible {
    loop {
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            accepted = listener.accept(), if tasks.len() < MAX_SESSIONS => match accepted {
                Ok(stream) => {
                    sessions.accepted.notify_one();
                    tasks.spawn(serve_client(Arc::clone(sessions), stream));
                }
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            },
        }
    }
}

async fn serve_client(sessions: Arc<Sessions>, stream: UnixStream) {
    if let Err(error) = sessions.serve(stream).await {
        debug!(%error, "console session ended");
    }
}

async fn run_container(
    sessions: &Sessions,
    mut requests: Requests,
    mut recorder: Recorder,
) -> Result<(), MonitorError> {
    let config = &sessions.config;
    let mut clients = AttachedClients::default();
    let mut size = WindowSize::default();
    let mut starter = None;

    if config.wait_for_attach {
        tokio::select! {
            Some((client_size, client)) = requests.start.recv() => {
                size = client_size;
                starter = Some(client.reader);
                clients.add(client.writer);
            }
            Some(writer) = requests.attach.recv() => clients.add(writer),
            () = sleep(ATTACH_TIMEOUT) => {}
        }
    }
    drop(requests.start);

    let mut clock_steps = None;
    if config.has_clock {
        clock_steps = Some(ClockSteps::new().map_err(MonitorError::Clock)?);
        let guest = connect_guest(sessions).await?;
        clock::send(guest).await.map_err(MonitorError::Console)?;
    }

    let guest = connect_guest(sessions).await?;
    let (guest_reader, mut guest_writer) = split(guest);
    Message::Start(size).write(&mut guest_writer).await.map_err(MonitorError::Console)?;

    let output = forward_output(guest_reader, &mut recorder, &mut clients, requests.attach);
    let mut is_timed_out = false;
    let code = tokio::select! {
        code = output => code.map_err(MonitorError::Console)?,
        never = write_input(requests.input, &mut guest_writer) => match never {},
        never = forward_starter_input(sessions, starter) => match never {},
        never = clock::follow(config, clock_steps) => match never {},
        () = enforce_time_limit(sessions, &mut is_timed_out) => EXIT_TIMED_OUT,
    };
    let code = if is_timed_out { EXIT_TIMED_OUT } else { code };

    let recorded = recorder.update(|status| {
        status.exit_code = Some(code);
        status.is_timed_out = is_timed_out;
    });

    // All output is in the clients' socket buffers, which outlive this process. A client that is too slow for this
    // message finds the code in the status.
    let _ = timeout(FLUSH_TIMEOUT, clients.send(&Message::Exit(code))).await;
    recorded.map_err(|error| MonitorError::Record(config.dir.clone(), error))
}

/// Stops the container at its time limit. Returns if the guest does not comply: the monitor then exits, and the agent
/// kills the guest.
async fn enforce_time_limit(sessions: &Sessions, is_timed_out: &mut bool) {
    let Some(limit) = sessions.config.time_limit else { return pending().await };
    sessions.wait_until_running().await;
    sleep(limit.duration).await;
    *is_timed_out = true;

    for (signal, grace_period) in [(limit.stop_signal, limit.stop_timeout), (SIGKILL as u8, KILL_TIMEOUT)] {
        let request = Message::Signal(signal);
        let _ = tokio::join!(timeout(grace_period, sessions.signal(&request)), sleep(grace_period));
    }
}

/// Waits for the guest's console. The agent ends the wait if the guest does not boot.
async fn connect_guest(sessions: &Sessions) -> Result<GuestStream, MonitorError> {
    loop {
        match sessions.config.open_console().await {
            Err(DialError::Transport(_) | DialError::WrongPeer(_) | DialError::Timeout) => {
                let _ = timeout(CONNECT_INTERVAL, sessions.accepted.notified()).await;
            }
            result => return result.map_err(MonitorError::Refused),
        }
    }
}

/// Forwards the input of the client that has started the container.
async fn forward_starter_input(sessions: &Sessions, client: Option<MessageReader<ReadHalf<UnixStream>>>) -> Infallible {
    let Some(mut client) = client else { return pending().await };
    let has_closed = sessions.forward_input(&mut client).await;

    // As under Docker, a pipe is closed with its client, and a terminal stays open.
    if !has_closed && sessions.config.stdin && !sessions.config.tty {
        let _has_exited = sessions.input.send(Message::StdinClosed).await;
    }
    pending().await
}

async fn write_input(mut input: mpsc::Receiver<Message>, guest: &mut WriteHalf<GuestStream>) -> Infallible {
    while let Some(message) = input.recv().await {
        // The output side notices a broken console.
        if message.write(guest).await.is_err() {
            break;
        }
    }
    pending().await
}

/// Records the guest's messages and passes them to the attached clients, until the exit code arrives.
async fn forward_output(
    guest: ReadHalf<GuestStream>,
    recorder: &mut Recorder,
    clients: &mut AttachedClients,
    mut attachments: mpsc::Receiver<WriteHalf<UnixStream>>,
) -> io::Result<u8> {
    let mut guest = MessageReader::new(guest);
    loop {
        let message = tokio::select! {
            biased;
            Some(writer) = attachments.recv() => {
                clients.add_late(writer).await;
                continue;
            }
            message = guest.next() => sanitize(message?),
        };

        let recorded = match &message {
            // The guest probes the connection with these while the container does not read its input.
            Message::Stdout(data) if data.is_empty() => continue,
            Message::Stdout(_) | Message::Stderr(_) => recorder.log.append(now_ms(), &message),
            Message::Started => recorder.update(|status| status.started_at = status.started_at.or(Some(now_ms()))),
            Message::Health(is_healthy) => recorder.update(|status| status.is_healthy = Some(*is_healthy)),
            Message::Error(text) => recorder.update(|status| status.error = Some(text.clone())),
            Message::OutOfMemory => recorder.update(|status| status.is_oom_killed = true),
            Message::Exit(code) => return Ok(*code),
            _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "the guest sent a host message")),
        };

        // A full disk must not stop the container, and a warning for each write would fill it again.
        if let Err(error) = recorded
            && !recorder.has_warned
        {
            recorder.has_warned = true;
            warn!(%error, dir = %recorder.dir.display(), "failed to record the container's output or status");
        }

        clients.send(&message).await;
    }
}

/// The container's log and status.
struct Recorder {
    dir: PathBuf,
    log: LogWriter,
    status_tx: watch::Sender<ContainerStatus>,
    has_warned: bool,
}

impl Recorder {
    fn update(&self, change: impl FnOnce(&mut ContainerStatus)) -> io::Result<()> {
        let mut status = self.status_tx.borrow().clone();
        change(&mut status);

        let previous = self.status_tx.send_replace(status.clone());
        if status != previous {
            status.write(&self.dir)?;
        }
        Ok(())
    }
}
