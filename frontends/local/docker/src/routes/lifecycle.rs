//! Starts, stops and removes containers.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use nova_local_api::{Notes, Remove, Restart, Signal, Start, State, Stop, Wait, WaitCondition, WorkloadStatus};
use nova_model::parse_signal;
use nova_proto::container::Message;

use super::{attach, volumes};
use crate::console;
use crate::error::{ApiError, FieldContext, Result};
use crate::http::{self, Request};
use crate::server::Server;
use crate::state::Container;

const SIGKILL: u8 = 9;

pub(super) fn start(server: Arc<Server>, mut request: Request) -> Result<Response> {
    // Clients of API 1.23 and older pass restrictions here.
    if !matches!(request.read_body()?.trim_ascii(), b"" | b"{}" | b"null") {
        return Err(ApiError::invalid("a start takes no settings: pass them when you create the container"));
    }

    let container = server.container(&request.name)?;
    if container.status.state.is_active() {
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    }

    let started = begin_start(&server, &container);
    if started.is_err() && container.workload.auto_remove {
        // `docker run --rm` waits for this.
        server.node.call(Remove { id: container.pod_uid(), force: true, volumes: true, discard: false })?;
    }

    finish_start(&server, &container, started)
}

fn begin_start(server: &Server, container: &Container) -> Result<Notes> {
    volumes::check_disks(server, &container.workload, &server.list()?)?;
    let start = Start { id: container.pod_uid(), generation: Some(container.status.generation), attach: false };
    Ok(server.node.call(start)?)
}

pub(super) fn restart(server: Arc<Server>, request: Request) -> Result<Response> {
    let container = server.container(&request.name)?;
    let restart = Restart { id: container.pod_uid(), generation: Some(container.status.generation) };

    // The node removes such a container if it exits before the call.
    if !container.workload.auto_remove {
        signal_early(&server, &container, &request)?;
    }

    let restarted = with_timeout(&server, &container, &request, || Ok(server.node.call(restart)?));
    finish_start(&server, &container, restarted)
}

fn finish_start(server: &Server, container: &Container, started: Result<Notes>) -> Result<Response> {
    attach::connect_pending(server, container, started.is_ok());
    server.print_notes(&started?);

    let status = server.node.call(Wait { id: container.pod_uid(), until: WaitCondition::Started, generation: None })?;
    check_started(status)?;
    Ok(http::no_content())
}

fn check_started(status: WorkloadStatus) -> Result<()> {
    match (status.state, status.problem) {
        _ if status.has_started => Ok(()),
        (State::Exited { exit_code, error }, _) => {
            // The docker CLI derives its exit code from these phrases.
            let summary = match exit_code {
                126 => "permission denied",
                127 => "executable file not found",
                _ => "failed to start the container",
            };
            Err(ApiError::invalid(format!("{summary}: {}", error.unwrap_or_default())))
        }
        (State::Failed { error }, _) | (_, Some(error)) => Err(ApiError::internal(error)),
        _ => Err(ApiError::conflict("the container was stopped before it started")),
    }
}

pub(super) fn stop(server: Arc<Server>, request: Request) -> Result<Response> {
    let container = server.container(&request.name)?;
    if !container.status.state.is_active() {
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    }

    signal_early(&server, &container, &request)?;
    with_timeout(&server, &container, &request, || Ok(server.node.call(Stop { id: container.pod_uid() })?))?;
    Ok(http::no_content())
}

/// Returns the time between the stop signal and `SIGKILL`. A negative `t` means no limit.
fn grace_period(container: &Container, request: &Request) -> Result<Duration> {
    Ok(match request.parsed::<i64>("t")? {
        Some(seconds) => seconds.try_into().map_or(Duration::MAX, Duration::from_secs),
        None => container.workload.guest.options.stop_timeout(),
    })
}

/// Ends the process if the request has its own signal or a longer timeout. The node applies only the container's.
fn signal_early(server: &Server, container: &Container, request: &Request) -> Result<()> {
    let grace_period = grace_period(container, request)?;
    if request.param("signal").is_none() && grace_period <= container.workload.guest.options.stop_timeout() {
        return Ok(());
    }

    let name = request.param("signal").or(container.record.config.stop_signal.as_deref());
    signal_if_running(server, container, parse_signal(name.unwrap_or("TERM")).field("signal")?)?;

    let start = Instant::now();
    let mut position = server.events.end();
    while start.elapsed() < grace_period && is_still_running(server, container)? {
        server.events.wait(&mut position);
    }

    signal_if_running(server, container, SIGKILL)
}

/// Makes a `call` that stops the container, and kills the process once the request's timeout has passed.
fn with_timeout<T: Send>(
    server: &Server,
    container: &Container,
    request: &Request,
    call: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let grace_period = grace_period(container, request)?;
    let (sender, result) = mpsc::channel();

    thread::scope(|scope| {
        scope.spawn(move || sender.send(call()));
        if let Ok(result) = result.recv_timeout(grace_period) {
            return result;
        }

        signal_if_running(server, container, SIGKILL)?;
        result.recv().map_err(ApiError::internal)?
    })
}

/// Unlike the node's `Signal`, this does not cancel a restart.
fn signal_if_running(server: &Server, container: &Container, signal: u8) -> Result<()> {
    if is_still_running(server, container)? {
        let _has_exited = console::send(&server.dir(&container.record), &Message::Signal(signal));
    }
    Ok(())
}

/// Returns whether the boot that `container` was seen in is still running.
fn is_still_running(server: &Server, container: &Container) -> Result<bool> {
    let Some(current) = server.inspect(container.record.pod_uid())? else { return Ok(false) };
    Ok(matches!(current.status.state, State::Running { .. })
        && current.status.generation == container.status.generation)
}

pub(super) fn kill(server: Arc<Server>, request: Request) -> Result<Response> {
    let signal = parse_signal(request.param("signal").unwrap_or("KILL")).field("signal")?;
    let container = server.container(&request.name)?;
    container.check_running()?;

    server.node.call(Signal { id: container.pod_uid(), signal })?;
    Ok(http::no_content())
}

pub(super) fn remove(server: Arc<Server>, request: Request) -> Result<Response> {
    if request.flag("link") {
        return Err(ApiError::field("link", "links cannot be removed: recreate the container"));
    }

    let container = server.container(&request.name)?;
    let force = request.flag("force");
    if !force && container.status.state.is_active() {
        let name = &container.record.name;
        return Err(ApiError::conflict(format!(
            "{name} is running: stop the container before removing it, or use force"
        )));
    }

    let notes =
        server.node.call(Remove { id: container.pod_uid(), force, volumes: request.flag("v"), discard: false })?;
    server.print_notes(&notes);
    Ok(http::no_content())
}
