//! Runs the guest's container with an OCI runtime, under the control of the host's [console](nova_proto::container).
//!
//! ```text
//! mount the root -----\
//! start the services --+-> the supervisor accepts the guest --\
//! the host sends Start ----------------------------------------+-> run -> exit -> flush, sync -> Exit -> host closes
//! ```
//!
//! A failure at any step is held until the host has sent `Start`, and is then reported on that session.

mod cgroup;
mod console;
mod error;
mod files;
mod health;
mod process;
mod reaper;
mod reclaim;
mod rootfs;
mod runtime;
mod seccomp;
mod session;
mod settings;
mod spec;
mod sysctl_filter;
mod terminal;
pub mod user;
mod volume;

use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use nova_proto::container::{ContainerConfig, WindowSize};
use nova_proto::guest::GuestConfig;
use nova_proto::link::{CONSOLE_PORT, RELAY_READY};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};

use self::console::{Console, Event};
use self::error::{ProcessError, failed_to};
pub use self::files::serve_files;
use self::process::RunningProcess;
pub use self::reaper::reap;
pub use self::rootfs::disable_devices;
use self::runtime::Runtime;
use self::session::{Outcome, ProcessExit, Session};
use super::children::{Children, EXIT_SERVICE_DIED, SIGNAL_BASE};
use super::config::forwarder_uid;
use super::stop::ShutdownRequests;
use super::trust::ContainerTrust;
use crate::relay::link::LinkListener;

const SIGKILL: u8 = Signal::SIGKILL as u8;
/// Time for the host to read the exit code once it has asked the guest to stop.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the container and returns its exit code. `start_services` sets up the network and starts the relay.
pub(super) async fn run<E: Display>(
    config: &GuestConfig,
    container: &ContainerConfig,
    start_services: impl AsyncFnOnce(&mut Children) -> Result<(), E>,
) -> io::Result<i32> {
    umask(Mode::from_bits_truncate(0o022));
    let mut children = Children::new()?;
    let mut stop = ShutdownRequests::new()?;
    stop.listen(config)?;
    let listener = LinkListener::bind(&config.relay.link, CONSOLE_PORT)?;
    let runtime = Runtime::new(config, container, children.exits());

    let (events_tx, mut events) = mpsc::channel(1);
    let console = Console::new(&runtime, events_tx.clone());
    let forward_stop = async {
        loop {
            stop.recv().await;
            console.request_stop().await;
        }
    };

    let (session, outcome) = tokio::select! {
        result = Box::pin(run_container(&runtime, &console, &mut events)) => result,
        never = Box::pin(run_guest(&runtime, &mut children, start_services, &events_tx)) => match never {},
        never = Box::pin(console.serve(listener)) => match never {},
        never = forward_stop => never,
    };

    // The forwarder reports its last denials when it stops.
    children.stop_services().await;
    if config.is_guest_init {
        rootfs::unmount();
    }

    let code = outcome.as_ref().map_or_else(|error| error.code, |exit| exit.code);
    if let Some(session) = session {
        report_outcome(session, outcome, &mut stop).await;
    }

    Ok(code.into())
}

/// Sends the outcome and waits for the host to read it. A stop request limits the wait.
async fn report_outcome(session: Session, outcome: Outcome, stop: &mut ShutdownRequests) {
    let mut report = pin!(session.finish(outcome));
    tokio::select! {
        () = &mut report => return,
        () = stop.recv() => {}
    }

    // The host may have sent the request before it could know of the exit, and still needs the code.
    let _ = timeout(REPORT_TIMEOUT, report).await;
}

/// Prepares the guest, then keeps its CAs up to date, watches its services and reaps all processes.
async fn run_guest<E: Display>(
    runtime: &Runtime<'_>,
    children: &mut Children,
    start_services: impl AsyncFnOnce(&mut Children) -> Result<(), E>,
    events: &mpsc::Sender<Event>,
) -> Infallible {
    let error = match prepare(runtime, children, start_services).await {
        Ok(trust) => {
            let _ = events.send(Event::Ready).await;
            let (pid, code) = tokio::select! {
                exited = children.wait_any() => exited,
                never = trust.run() => match never {},
                never = reclaim::drop_idle_cache(), if runtime.config.is_guest_init => match never {},
            };

            let service = children.name(pid);
            let message = format!("{service} exited with code {code}, so the container was killed: start it again");
            ProcessError { code: EXIT_SERVICE_DIED, message }
        }
        Err(error) => error,
    };

    eprintln!("nova-init: {error}");
    let reap = async {
        loop {
            children.wait_any().await;
        }
    };
    tokio::join!(reap, events.send(Event::Failed(error))).0
}

async fn prepare<E: Display>(
    runtime: &Runtime<'_>,
    children: &mut Children,
    start_services: impl AsyncFnOnce(&mut Children) -> Result<(), E>,
) -> Result<ContainerTrust, ProcessError> {
    let config = runtime.config.clone();
    let container = runtime.container.clone();

    // The kernel then ends the container with `nova-init`. It also keeps these mounts off a host's own namespace.
    if std::process::id() != 1 {
        return Err(ProcessError::new("nova-init must be PID 1 to run a container: give it PID and mount namespaces"));
    }

    if container.options.nested && (!config.is_guest_init || config.syscalls) {
        return Err(ProcessError::new(
            "a nested container needs a microVM, and an image without a syscall profile: remove that option",
        ));
    }

    let mounted = spawn_blocking(move || rootfs::prepare(&config, &container));
    if runtime.container.is_files_only {
        // The host connects to the console after this line.
        eprintln!("{RELAY_READY}");
        mounted.await.map_err(failed_to("mount the container's root"))??;
        return Ok(ContainerTrust::default());
    }

    let started = start_services(children).await;
    mounted.await.map_err(failed_to("mount the container's root"))??;
    started.map_err(ProcessError::new)?;
    settings::write_socket_sysctls(&runtime.container.options)?;
    cgroup::prepare(runtime.config, runtime.container, children.services()).map_err(failed_to("set up cgroups"))?;
    let trust = ContainerTrust::prepare(runtime.config, Path::new(rootfs::ROOT)).await.map_err(ProcessError::new)?;

    if runtime.config.syscalls {
        let forwarder_uid = forwarder_uid(runtime.config);
        spawn_blocking(move || rootfs::seal_programs(forwarder_uid))
            .await
            .map_err(failed_to("seal the programs"))??;
    }

    Ok(trust)
}

/// Runs the main process. Returns its session, if the host is still connected, and the outcome to report.
async fn run_container(
    runtime: &Runtime<'_>,
    console: &Console<'_>,
    events: &mut mpsc::Receiver<Event>,
) -> (Option<Session>, Outcome) {
    let (mut session, size) = match wait_for_start(runtime.container, events).await {
        Ok(request) => request,
        Err(ended) => return ended,
    };

    if runtime.container.is_files_only {
        console.open_execs();
        tokio::select! {
            () = session.idle() => {}
            _ = events.recv() => {}
        }
        return (Some(session), Ok(ProcessExit { code: 0, is_oom_killed: false }));
    }

    let (process, stdin) = match runtime.run(size).await {
        Ok(started) => started,
        Err(error) => return (Some(session), Err(error)),
    };

    console.open_execs();
    let attached = async {
        if session.attach(&process, stdin, async |messages| health::monitor(runtime, messages).await).await.is_ok() {
            return Some(session);
        }

        // The host cannot attach again, so the output would be lost from now on.
        console.request_stop().await;
        tokio::select! {
            _ = process.wait() => None,
            never = process.discard_output() => match never {},
        }
    };

    let supervised = async {
        let outcome = supervise(runtime, &process, events).await;
        events.close();

        // Do not wait for the output, because the host may kill the VM instead of reading it.
        if runtime.config.is_guest_init {
            nix::unistd::sync();
        }

        console.drain_execs().await;
        outcome
    };
    tokio::join!(attached, supervised)
}

/// Waits until the guest is ready and the host has asked to start. A signal or a stop request cancels the start.
async fn wait_for_start(
    container: &ContainerConfig,
    events: &mut mpsc::Receiver<Event>,
) -> Result<(Session, WindowSize), (Option<Session>, Outcome)> {
    let mut request = None;
    let mut setup = None;
    let signal = loop {
        match events.recv().await {
            Some(Event::Start(session, size)) => request = Some((session, size)),
            Some(Event::Ready) => setup = Some(Ok(())),
            Some(Event::Failed(error)) => setup = Some(Err(error)),
            Some(Event::Signal(number)) => break number,
            Some(Event::Stop) | None => break container.stop_signal,
        }
        match (request, setup) {
            (Some(request), Some(Ok(()))) => return Ok(request),
            (Some((session, _)), Some(Err(error))) => return Err((Some(session), Err(error))),
            incomplete => (request, setup) = incomplete,
        }
    };

    let exit = ProcessExit { code: SIGNAL_BASE.saturating_add(signal), is_oom_killed: false };
    Err((request.map(|(session, _)| session), Ok(exit)))
}

/// Applies signals and stop requests until the main process has exited.
async fn supervise(runtime: &Runtime<'_>, process: &RunningProcess, events: &mut mpsc::Receiver<Event>) -> Outcome {
    let mut deadline = None;
    let mut failure = None;
    let mut was_killed = false;
    let code = loop {
        let signal = tokio::select! {
            code = process.wait() => break code,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() && !was_killed => SIGKILL,
            Some(event) = events.recv() => match event {
                Event::Signal(number) => number,
                Event::Stop if deadline.is_none() => {
                    deadline = Some(Instant::now() + runtime.container.options.stop_timeout());
                    runtime.container.stop_signal
                }
                // No grace period: the container could otherwise take the place of the service.
                Event::Failed(error) => {
                    failure = Some(error);
                    SIGKILL
                }
                Event::Stop | Event::Ready | Event::Start(..) => continue,
            },
        };

        was_killed |= signal == SIGKILL;
        process.signal(signal);
    };

    let was_stopped = was_killed || deadline.is_some();
    let is_oom_killed = code != 0 && !was_stopped && cgroup::oom_kills() > 0;
    failure.map_or(Ok(ProcessExit { code, is_oom_killed }), Err)
}
