//! The console server: authenticates the host's sessions, serves those that exec, and passes the others on.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nova_proto::container::{Message, WindowSize};
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind, HelloStatus};
use nova_proto::ids::BootToken;
use rustix::time::{ClockId, clock_settime};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::cgroup;
use super::error::{ProcessError, failed_to};
use super::runtime::{Runtime, Started};
use super::session::{ProcessExit, Session};
use crate::relay::link::LinkListener;
use crate::relay::stream::Stream;

/// Timeout for reading a hello and responding to it.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of exec sessions.
const MAX_EXECS: u32 = 64;
/// Maximum number of connections. It exceeds [`MAX_EXECS`], so that signals can always be sent.
const MAX_CONNECTIONS: usize = 128;
/// Time for exec sessions to deliver their exit codes after the container has ended.
const EXEC_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// A clock that is ahead by less is not set back, because the host's message may have been delayed.
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(2);

/// An input to the container's lifecycle.
#[derive(Debug)]
pub(super) enum Event {
    /// The root is mounted and egress works.
    Ready,
    /// The guest could not be set up, or one of its services exited.
    Failed(ProcessError),
    /// The host asks to start the container.
    Start(Session, WindowSize),
    /// The host signals the main process.
    Signal(u8),
    /// The guest is asked to stop.
    Stop,
}

/// The console server.
pub(super) struct Console<'a> {
    runtime: &'a Runtime<'a>,
    events: mpsc::Sender<Event>,
    has_main_session: Cell<bool>,
    execs: Semaphore,
    is_running: Cell<bool>,
}

impl<'a> Console<'a> {
    pub(super) fn new(runtime: &'a Runtime<'a>, events: mpsc::Sender<Event>) -> Self {
        let execs = Semaphore::new(MAX_EXECS as usize);
        Self { runtime, events, has_main_session: Cell::new(false), execs, is_running: Cell::new(false) }
    }

    pub(super) async fn serve(&self, listener: LinkListener) -> Infallible {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                stream = listener.accept_with_retry(), if connections.len() < MAX_CONNECTIONS => {
                    connections.push(self.serve_connection(stream));
                }
                // An error only ends its own connection.
                Some(_) = connections.next() => {}
            }
        }
    }

    /// Stops the container as if the host had asked to.
    pub(super) async fn request_stop(&self) {
        // Fails if the container has already ended.
        let _ = self.events.send(Event::Stop).await;
    }

    /// Starts accepting exec sessions.
    pub(super) fn open_execs(&self) {
        self.is_running.set(true);
    }

    /// Stops accepting exec sessions, and waits briefly for the current ones to end.
    pub(super) async fn drain_execs(&self) {
        self.is_running.set(false);
        let _ = timeout(EXEC_DRAIN_TIMEOUT, self.execs.acquire_many(MAX_EXECS)).await;
    }

    async fn serve_connection(&self, mut stream: Stream) -> io::Result<()> {
        timeout(HELLO_TIMEOUT, self.authenticate(&mut stream)).await??;
        let mut session = Session::new(stream);

        let event = match session.receive().await? {
            Message::Clock(time_ms) => return self.set_clock(Duration::from_millis(time_ms)),
            Message::Start(size) if !self.has_main_session.replace(true) => Event::Start(session, size),
            Message::Signal(number) => Event::Signal(number),
            Message::Exec(size, process) => {
                return self.serve_exec(session, async || self.exec(size, &process).await).await;
            }
            Message::Files(request) => return self.serve_exec(session, async || self.files(&request)).await,
            _ => {
                session
                    .finish(Err(ProcessError::new("expected Clock, Exec, Files, Signal or this boot's first Start")))
                    .await;
                return Ok(());
            }
        };
        self.events.send(event).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Sets a VM's clock to the host's.
    fn set_clock(&self, host_time: Duration) -> io::Result<()> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let is_correct = (host_time..host_time + MAX_CLOCK_LEAD).contains(&now);
        if self.runtime.config.is_guest_init && !is_correct {
            clock_settime(ClockId::Realtime, host_time.try_into().map_err(io::Error::other)?)?;
        }
        Ok(())
    }

    async fn authenticate(&self, stream: &mut Stream) -> io::Result<()> {
        let hello = Hello::read(stream).await?;
        let has_token = BootToken(self.runtime.container.console_token).matches(&hello.token);
        let is_valid = has_token && hello.kind == HelloKind::Console && hello.framing == Framing::Raw;
        stream.write_u8(if is_valid { HelloStatus::Ok } else { HelloStatus::Denied } as u8).await?;
        if is_valid { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
    }

    /// Serves an exec or file session. If the host disconnects, the process is dropped and thereby killed.
    async fn serve_exec(
        &self,
        mut session: Session,
        start: impl AsyncFnOnce() -> Result<Started, ProcessError>,
    ) -> io::Result<()> {
        let permit = self.execs.try_acquire();
        let earlier_oom_kills = cgroup::oom_kills();
        let started = match permit {
            _ if !self.is_running.get() => Err(ProcessError::new("the container is not running")),
            Err(_) => Err(ProcessError::new(format!("the container already has {MAX_EXECS} exec sessions: end one"))),
            Ok(_) => start().await,
        };

        let outcome = match started {
            Ok((process, stdin)) => {
                session.attach(&process, stdin, async |_| {}).await?;
                let code = process.wait().await;
                Ok(ProcessExit { code, is_oom_killed: code != 0 && cgroup::oom_kills() > earlier_oom_kills })
            }
            Err(error) => Err(error),
        };

        session.finish(outcome).await;
        Ok(())
    }

    fn files(&self, request: &[u8]) -> Result<Started, ProcessError> {
        let request = serde_json::from_slice(request).map_err(failed_to("parse the file request"))?;
        self.runtime.serve_files(request).map_err(failed_to("start the copy"))
    }

    async fn exec(&self, size: WindowSize, process: &[u8]) -> Result<Started, ProcessError> {
        if self.runtime.container.is_files_only {
            return Err(ProcessError::new("the container is not running"));
        }

        // The error's text could quote the environment.
        let process = serde_json::from_slice(process).map_err(|_| "invalid JSON");
        self.runtime.exec(process.map_err(failed_to("parse the exec request"))?, size).await
    }
}
