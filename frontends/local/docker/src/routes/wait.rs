//! `POST /containers/{id}/wait`. The headers are sent at once, since clients start the container only after them.

use std::sync::Arc;

use axum::response::Response;
use bollard_stubs::models::{ContainerWaitExitError, ContainerWaitResponse};
use nova_local_api::{EventKind, State, Wait, WaitCondition, WorkloadStatus};

use crate::error::{ApiError, Result};
use crate::http::{self, BodySender, JSON, Request};
use crate::server::Server;
use crate::state::Container;
use crate::{time, view};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    NotRunning,
    NextExit,
    Removed,
}

/// One wait.
struct Waiter {
    /// The container at the time of the request.
    container: Container,
    condition: Condition,
    /// The time of the request, in Unix milliseconds.
    since: u64,
    /// The position in the server's events.
    position: usize,
}

pub(super) fn wait(server: Arc<Server>, request: Request) -> Result<Response> {
    let condition = match request.param("condition") {
        None | Some("not-running") => Condition::NotRunning,
        Some("next-exit") => Condition::NextExit,
        Some("removed") => Condition::Removed,
        Some(_) => return Err(ApiError::field("condition", "expected not-running, next-exit or removed")),
    };

    let position = server.events.end();
    let container = server.container(&request.name)?;
    let waiter = Waiter { container, condition, since: time::now_ms(), position };

    Ok(http::stream(JSON, move |body| {
        let state = waiter.run(&server, body).unwrap_or_else(|error| State::Failed { error: error.to_string() });
        let status_code = view::exit_code(&state).unwrap_or(0).into();
        let error = match state {
            State::Failed { error } => Some(ContainerWaitExitError { message: Some(error) }),
            _ => None,
        };

        Ok(body.send_json(&ContainerWaitResponse { status_code, error })?)
    }))
}

impl Waiter {
    /// Returns the state that meets the condition.
    fn run(mut self, server: &Server, client: &BodySender) -> Result<State> {
        let id = self.container.pod_uid();
        let mut last_exit = None;

        loop {
            let Some(current) = server.inspect(&id)? else {
                return Ok(server.node.call(Wait { id, until: WaitCondition::Removed, generation: None })?.state);
            };
            if self.is_met(&current.status) {
                return Ok(current.status.state);
            }

            // The container has already been restarted.
            if let Some(exit_code) = last_exit.filter(|_| self.condition != Condition::Removed) {
                return Ok(State::Restarting { exit_code });
            }

            client.check_open()?;
            for event in server.events.wait(&mut self.position) {
                if let EventKind::Exited { exit_code } = event.kind
                    && event.container.pod_uid() == id
                    && event.time > self.since
                {
                    last_exit = Some(exit_code);
                }
            }
        }
    }

    fn is_met(&self, status: &WorkloadStatus) -> bool {
        let initial = &self.container.status;
        let is_later_exit = initial.state.is_active() || status.generation > initial.generation;

        match self.condition {
            Condition::NotRunning => !status.state.is_active(),
            Condition::NextExit => status.state.is_finished() && is_later_exit,
            Condition::Removed => false,
        }
    }
}
