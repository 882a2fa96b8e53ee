//! `GET /containers/{id}/logs`.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use axum::response::Response;
use nova_agent::console::{LineReader, LogChunk};
use nova_local_api::{State, WorkloadInfo};

use crate::error::{ApiError, Result};
use crate::http::{self, BodySender, OutputFormat, Request};
use crate::server::Server;
use crate::state::Container;
use crate::time;

/// Delay between reads of a log that has no new output.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between checks that a followed container is still running, unless there is an event.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);

/// A read of one log.
struct LogQuery {
    reader: LineReader,
    format: OutputFormat,
    /// Unix milliseconds.
    period: RangeInclusive<u64>,
    tail: Option<usize>,
    has_timestamps: bool,
}

pub(super) fn logs(server: Arc<Server>, request: Request) -> Result<Response> {
    let container = server.container(&request.name)?;
    let format = output_format(&request, &container);
    if !format.stdout && !format.stderr {
        return Err(ApiError::invalid("no stream is selected: set stdout or stderr"));
    }

    let is_following = request.flag("follow") && container.status.state.is_active();
    let mut query = LogQuery {
        reader: LineReader::new(&server.dir(&container.record)),
        format,
        period: request.time("since")?.unwrap_or(0)..=request.time("until")?.unwrap_or(u64::MAX),
        // As under Docker, anything but a count means all lines.
        tail: request.param("tail").and_then(|count| count.parse().ok()),
        has_timestamps: request.flag("timestamps"),
    };

    Ok(http::stream(format.content_type(), move |body| {
        query.send_backlog(body)?;
        if is_following {
            query.follow(&server, &container, body)?;
        }
        Ok(())
    }))
}

/// Returns the format that a request for the output of the main process selects.
pub(super) fn output_format(request: &Request, container: &Container) -> OutputFormat {
    OutputFormat {
        stdout: request.flag("stdout"),
        stderr: request.flag("stderr"),
        is_raw: container.workload.guest.tty,
    }
}

/// Returns whether the container has not exited since it was looked up. Clients follow each run separately.
fn is_same_run(server: &Server, container: &Container) -> Result<bool> {
    let Some(WorkloadInfo { status, .. }) = server.inspect(&container.pod_uid())? else { return Ok(false) };
    let has_restarted = container.status.has_started && status.generation != container.status.generation;
    Ok(matches!(status.state, State::Starting | State::Running { .. }) && !has_restarted)
}

impl LogQuery {
    fn send_backlog(&mut self, body: &BodySender) -> Result<()> {
        let mut held = VecDeque::new();
        loop {
            let lines = self.reader.read_backlog()?;
            let is_last = lines.is_none();
            held.extend(lines.unwrap_or_else(|| self.reader.take_partial()));

            match self.tail {
                Some(count) => _ = held.drain(..held.len().saturating_sub(count)),
                None => self.send(held.drain(..), body)?,
            }
            if is_last {
                return self.send(held, body);
            }
        }
    }

    fn follow(&mut self, server: &Server, container: &Container, body: &BodySender) -> Result<()> {
        let mut is_running = true;
        let mut checked_at = Instant::now();
        let mut position = 0;

        loop {
            match self.reader.read()? {
                Some(lines) => self.send(lines, body)?,
                None if !is_running || time::now_ms() > *self.period.end() => break,
                None if position == server.events.end() && checked_at.elapsed() < STATUS_INTERVAL => {
                    sleep(POLL_INTERVAL)
                }
                None => {
                    body.check_open()?;
                    position = server.events.end();
                    checked_at = Instant::now();
                    is_running = is_same_run(server, container)?;
                }
            }
        }

        let partial = self.reader.take_partial();
        self.send(partial, body)
    }

    fn send(&self, lines: impl IntoIterator<Item = LogChunk>, body: &BodySender) -> Result<()> {
        let mut chunk = Vec::new();
        for mut line in lines.into_iter().filter(|line| self.period.contains(&line.time)) {
            if self.has_timestamps {
                line.data = [time::rfc3339(line.time).as_bytes(), b" ", &line.data].concat();
            }
            chunk.extend(self.format.encode(line.is_stderr, &line.data));
        }

        Ok(body.send(chunk)?)
    }
}
