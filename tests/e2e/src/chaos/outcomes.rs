//! Checks and counts what the clients saw.

use nova_programs::load::{Outcome, RequestResult};

use super::causes::{Call, GRPC_DENIED, LOOKBACK_MS};
use super::clients::{CLIENTS, ClientSpec, Journal, Round, Route, STREAM_ROUTES, StreamResult};
use super::history::{Fault, FaultHistory, TimeSpan};
use super::report::Findings;
use crate::lab::files::X;

/// A restarted guest serves traffic up to this long before the lab can run programs in it.
const BOOT_GRACE_MS: u64 = 5_000;
/// Number of short-lived workloads among which each kind of call must succeed at least once.
const MIN_JOBS: usize = 10;

/// Adds the calls of a journal to the findings.
pub(super) struct OutcomeChecker<'a> {
    pub(super) history: &'a FaultHistory,
    pub(super) findings: &'a mut Findings,
}

impl OutcomeChecker<'_> {
    pub(super) fn check(&mut self, journal: &Journal) {
        for round in &journal.rounds {
            self.check_round(round);
        }

        for stream in &journal.streams {
            self.check_stream(stream);
        }
    }

    /// Reports the clients that never succeeded, once all calls have been counted.
    pub(super) fn check_coverage(&mut self) {
        let Findings { calls, outcomes, .. } = self.findings;

        // A short run has few jobs, and a fault may hit each of them.
        let has_many_jobs = self.history.count().new_pods >= MIN_JOBS;
        let job_clients = ClientSpec::for_job(X).into_iter().filter(|_| has_many_jobs);

        for client in CLIENTS.into_iter().chain(job_clients).filter(|client| client.is_allowed) {
            if !calls.succeeded.contains_key(client.name) {
                outcomes.add_with(|| format!("client {:?} never got a successful response", client.name));
            }
        }

        for route in STREAM_ROUTES.iter().filter(|route| !calls.streams.contains_key(route.rule)) {
            outcomes.add_with(|| format!("no stream under the rule {} completed", route.rule));
        }
    }

    fn check_round(&mut self, round: &Round) {
        let requests = match &round.results {
            Ok(requests) => requests,
            Err(error) => return self.check_missing_result(&round.path_prefix, round.client.route, round.span, error),
        };

        let faults = self.history.during(round.span.preceded_by(LOOKBACK_MS));
        for request in requests {
            self.check_request(round, request, &faults);
        }
    }

    fn check_request(&mut self, round: &Round, request: &RequestResult, faults: &[Fault]) {
        let client = round.client;
        let span = request_span(request);
        let call = Call { route: client.route, span, client_started_ms: round.span.start_ms, outcome: request.outcome };

        match request.outcome {
            Outcome::Succeeded if client.is_allowed => {
                *self.findings.calls.succeeded.entry(client.name.to_owned()).or_default() += 1;
                self.count_success(call, faults);
            }
            outcome if is_denial(outcome) && !client.is_allowed => self.findings.calls.denied += 1,
            Outcome::Succeeded | Outcome::Corrupt | Outcome::TimedOut => {
                self.findings.outcomes.add_with(|| self.history.annotate(&format!("{request:?}"), span));
            }
            _ => self.count_failure(call, faults, &format!("{request:?}")),
        }
    }

    fn check_stream(&mut self, stream: &StreamResult) {
        let StreamResult { route, bytes, span, .. } = *stream;
        let name = format!("stream {bytes}");

        let call = Call { route, span, client_started_ms: span.start_ms, outcome: Outcome::Unanswered };
        let faults = self.history.during(span.preceded_by(LOOKBACK_MS));

        match &stream.end {
            Err(error) => self.check_missing_result(&name, route, span, error),
            Ok(end) if end == "timeout" => {
                self.findings.outcomes.add_with(|| self.history.annotate(&format!("{name} timed out"), span));
            }
            Ok(_) if stream.is_complete => {
                *self.findings.calls.streams.entry(route.rule.to_owned()).or_default() += 1;
                self.count_success(call, &faults);
            }
            Ok(end) => self.count_failure(call, &faults, &format!("{name} ended early: {end}")),
        }
    }

    /// Only the restart of its guest can stop a client before it reports its results.
    fn check_missing_result(&mut self, name: &str, route: Route, span: TimeSpan, error: &str) {
        let since_boot = span.preceded_by(BOOT_GRACE_MS);

        if route.caller.is_some_and(|caller| self.history.has_restart(caller.pod, since_boot)) {
            self.findings.calls.killed_clients += 1;
        } else {
            self.findings.outcomes.add_with(|| self.history.annotate(&format!("no result for {name}: {error}"), span));
        }
    }

    fn count_success(&mut self, call: Call, faults: &[Fault]) {
        let as_failure = Call { outcome: Outcome::Unanswered, ..call };

        if as_failure.cause(faults).is_none() {
            self.findings.calls.succeeded_without_fault += 1;
        }
    }

    fn count_failure(&mut self, call: Call, faults: &[Fault], description: &str) {
        if let Some(cause) = call.cause(faults) {
            *self.findings.calls.failed.entry(cause).or_default() += 1;
        } else {
            self.findings.calls.unexplained += 1;
            self.findings.unexplained.add_with(|| self.history.annotate(description, call.span));
        }
    }
}

pub(super) fn request_span(request: &RequestResult) -> TimeSpan {
    TimeSpan { start_ms: request.started_ms, end_ms: request.ended_ms }
}

fn is_denial(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Status(403) | Outcome::GrpcStatus(GRPC_DENIED))
}
