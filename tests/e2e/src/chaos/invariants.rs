//! Cross-checks the clients' journal, the audit logs and the upstreams' records.
//!
//! A killed supervisor may lose the records of operations in progress, since records are written on completion, and of
//! operations that completed within the last flush interval (see `docs/reference/audit-log.md`). No other record may be
//! missing.

use std::collections::{BTreeSet, HashMap};

use super::clients::{CLIENTS, ClientSpec, Hop, Journal, Round};
use super::history::{FaultHistory, TimeSpan};
use super::logs::{AuditLogs, AuditedOutcome};
use crate::lab::files::X;

/// Allowance for unflushed records. The flush interval is 100 ms, but a busy machine runs late.
const FLUSH_GRACE_MS: u64 = 1_000;
/// Longest time that a connection stays open after its last request. A round lasts 5 s and the pool's idle timeout is
/// 60 s.
const IDLE_CONNECTION_MS: u64 = 71_000;
/// A restarted guest serves traffic up to this long before the lab can run programs in it.
const BOOT_GRACE_MS: u64 = 5_000;
/// Number of short-lived workloads among which each kind of call must succeed at least once.
const MIN_JOBS: usize = 10;
/// Number of violations per category that are printed with the surrounding fault history.
const MAX_ANNOTATED: usize = 5;

/// The data collected during a run. Audit logs are passed separately because they are still being written.
pub(super) struct InvariantChecker<'a> {
    pub(super) journal: &'a Journal,
    pub(super) history: &'a FaultHistory,
    /// Request paths that the apps received. May be incomplete across restarts.
    pub(super) app_paths: BTreeSet<String>,
    /// All request paths that the external upstream received.
    pub(super) stub_paths: BTreeSet<String>,
}

impl InvariantChecker<'_> {
    /// Reports requests and streams that hung or have no outcome, and clients that never got their expected result.
    pub(super) fn check_outcomes(&self) -> Vec<String> {
        let mut violations = Violations::new(self.history);

        // Only a guest restart can kill a client before it reports its results.
        let guest_restarted = |span: TimeSpan| {
            self.history.has_restart(X.pod, TimeSpan { start_ms: span.start_ms.saturating_sub(BOOT_GRACE_MS), ..span })
        };
        for round in &self.journal.rounds {
            match &round.results {
                Ok(requests) => {
                    for request in requests.iter().filter(|request| request.timed_out) {
                        let span = TimeSpan { start_ms: request.started_ms, end_ms: request.ended_ms };
                        violations.add(format!("request {} timed out", request.path), span);
                    }
                }
                Err(_)
                    if round.client.caller.is_some_and(|caller| caller.pod == X.pod) && guest_restarted(round.span) => {
                }
                Err(error) => violations.add(format!("no results for {}: {error}", round.path_prefix), round.span),
            }
        }

        for stream in &self.journal.streams {
            match &stream.end {
                Ok(end) if end == "timeout" => {
                    violations.add(format!("stream {} timed out", stream.bytes), stream.span)
                }
                Err(error) if !guest_restarted(stream.span) => {
                    violations.add(format!("no result for stream {}: {error}", stream.bytes), stream.span);
                }
                _ => {}
            }
        }

        // A short run has few jobs, and a fault may hit each of them.
        let has_many_jobs = self.history.count().new_pods >= MIN_JOBS;
        let job_clients = ClientSpec::for_job(X).into_iter().filter(|_| has_many_jobs);

        for client in CLIENTS.into_iter().chain(job_clients) {
            let rounds = self.journal.rounds.iter().filter(|round| round.client.name == client.name);
            let mut requests = rounds.flat_map(|round| round.results.iter().flatten());
            if requests.any(|request| request.error.is_none()) != client.is_allowed {
                let problem = if client.is_allowed {
                    "never got a successful response"
                } else {
                    "succeeded although no rule allows it"
                };
                violations.messages.push(format!("client {:?} {problem}", client.name));
            }
        }

        for is_app in [false, true] {
            if !self.journal.streams.iter().any(|stream| stream.is_app == is_app && stream.is_complete) {
                violations
                    .messages
                    .push(format!("no stream {} completed", if is_app { "from the app" } else { "from outside" }));
            }
        }

        violations.messages
    }

    /// Reports missing and duplicate records of requests, connections and streams.
    pub(super) fn check_records(&self, logs: &AuditLogs) -> Vec<String> {
        let mut violations = Violations::new(self.history);
        let kills = self.history.count().supervisor_kills;
        if logs.truncated > kills {
            violations.messages.push(format!("{} truncated records but only {kills} kills", logs.truncated));
        }

        let mut ids = HashMap::<_, u32>::new();
        let mut open = HashMap::<_, i32>::new();
        for record in logs.records().filter(|record| !record.decision_id.is_empty()) {
            *ids.entry((record.kind.as_str(), record.decision_id.as_str())).or_default() += 1;
            match record.kind.as_str() {
                "open" => *open.entry(record.decision_id.as_str()).or_default() += 1,
                "close" | "lost" => *open.entry(record.decision_id.as_str()).or_default() -= 1,
                // Only a slow request has an `open` record.
                "request" => _ = open.entry(record.decision_id.as_str()).and_modify(|balance| *balance -= 1),
                _ => {}
            }
        }

        let duplicates = ids.iter().filter(|(_, count)| **count > 1);
        violations.messages.extend(duplicates.map(|((kind, id), count)| format!("{count} {kind} records for {id}")));
        let unbalanced = open.iter().filter(|(_, balance)| **balance != 0);
        violations
            .messages
            .extend(unbalanced.map(|(id, balance)| format!("stream {id} has {balance} more open than close records")));
        self.check_connections(logs, &mut violations);
        self.check_responses(logs, &mut violations);

        let mut closed = HashMap::<_, u32>::new();
        logs.records()
            .filter(|record| record.kind == "close")
            .for_each(|record| *closed.entry(record.bytes_in).or_default() += 1);

        for stream in self.journal.streams.iter().filter(|stream| stream.is_complete) {
            let close_count = closed.get(&stream.bytes).copied().unwrap_or_default();
            if close_count > 1
                || (close_count == 0 && !self.history.has_kill(None, stream.span.extended_by(FLUSH_GRACE_MS)))
            {
                violations.add(format!("{close_count} close records for stream {}", stream.bytes), stream.span);
            }
        }

        violations.messages
    }

    /// Checks that every connection that carried a request has its own record, unless it was open when its supervisor
    /// was killed.
    fn check_connections(&self, logs: &AuditLogs, violations: &mut Violations<'_>) {
        let rounds = self.rounds_by_prefix();
        let mut missing = Vec::new();
        for (slot, records) in logs.by_slot.iter().enumerate() {
            let ingress_records =
                || records.iter().filter(|record| record.direction == "ingress" && !record.src.is_empty());
            let recorded: BTreeSet<&str> = ingress_records()
                .filter(|record| record.kind == "connection")
                .map(|record| record.src.as_str())
                .collect();

            let mut last_request = HashMap::new();
            for record in
                ingress_records().filter(|record| record.kind == "request" && !recorded.contains(record.src.as_str()))
            {
                if let Some(span) = span_of(&rounds, &record.path) {
                    last_request.insert(record.src.as_str(), span);
                }
            }

            let lost = last_request
                .into_iter()
                .filter(|(_, span)| !self.history.has_kill(Some(slot), span.extended_by(IDLE_CONNECTION_MS)));
            missing.extend(
                lost.map(|(src, span)| (format!("no record of the connection from {src} at supervisor {slot}"), span)),
            );
        }

        // When an endpoint has too many fully denied connections, they appear only as a count in a summary record.
        let summarized: u64 = logs.records().filter(|record| record.kind == "summary").map(|record| record.count).sum();
        if missing.len() as u64 > summarized {
            missing.into_iter().for_each(|(text, span)| violations.add(text, span));
        }
    }

    /// Checks that each response has its records: a success on every hop, and an error on the first. Only the second
    /// hop may have several, because the caller's supervisor retries requests.
    fn check_responses(&self, logs: &AuditLogs, violations: &mut Violations<'_>) {
        let outcomes = logs.request_outcomes();
        let mut unlogged_denials = Vec::new();

        for round in &self.journal.rounds {
            for request in round.results.iter().flatten() {
                let span = TimeSpan { start_ms: request.started_ms, end_ms: request.ended_ms };

                for (index, Hop { direction, workload }) in round.client.hops().enumerate() {
                    let outcome = outcomes.get(&(direction, workload, request.path.as_str()));
                    let count = outcome.map_or(0, |outcome| outcome.records);
                    let is_required = request.status.is_some_and(|status| status == 200 || index == 0);

                    let is_missing = is_required && count == 0;
                    let is_duplicate = index == 0 && count > 1;
                    if !is_missing && !is_duplicate {
                        continue;
                    }
                    if is_missing && self.history.has_kill(None, span.extended_by(FLUSH_GRACE_MS)) {
                        continue;
                    }

                    let text = format!("{count} {direction} records for {request:?}");
                    if is_missing && request.status == Some(403) {
                        unlogged_denials.push((text, span));
                    } else {
                        violations.add(text, span);
                    }
                }
            }
        }

        // Denials above the rate limit are only counted.
        let summaries = logs.records().filter(|record| record.kind == "summary" && record.verdict == "deny");
        let summarized: u64 = summaries.map(|record| record.count).sum();
        if unlogged_denials.len() as u64 > summarized {
            unlogged_denials.into_iter().for_each(|(text, span)| violations.add(text, span));
        }
    }

    /// Reports requests on which the audit logs and the upstreams disagree.
    pub(super) fn check_agreement(&self, logs: &AuditLogs) -> Vec<String> {
        let mut violations = Violations::new(self.history);
        let rounds = self.rounds_by_prefix();
        let summaries = logs.request_outcomes();
        for path in self.app_paths.iter().chain(&self.stub_paths) {
            // Skip requests that were sent before the clients started.
            let (Some(round), Some(span)) = (round_of(&rounds, path), span_of(&rounds, path)) else { continue };
            for Hop { direction, workload } in round.client.hops() {
                let AuditedOutcome { allowed, forwarded, denied, .. } =
                    summaries.get(&(direction, workload, path.as_str())).copied().unwrap_or_default();

                // A revocation closes the connection, so the caller's supervisor may retry. The instances do not load a
                // bundle at the same instant, so one can deny an attempt while the other allows one.
                if denied && !allowed {
                    violations.add(format!("{path} was denied at {direction} of {workload} but delivered"), span);
                } else if !forwarded && !self.history.has_kill(None, span.extended_by(FLUSH_GRACE_MS)) {
                    violations.add(format!("{path} was delivered but has no {direction} record for {workload}"), span);
                }
            }
        }

        let succeeded = logs.records().filter(|record| {
            record.kind == "request"
                && record.direction == "egress"
                && record.dest_host == "api.stripe.com"
                && record.status == 200
        });

        for record in succeeded.filter(|record| !self.stub_paths.contains(&record.path)) {
            violations.messages.push(format!("{} was audited as 200 but never reached the upstream", record.path));
        }

        if self.app_paths.is_empty() || self.stub_paths.is_empty() {
            violations.messages.push("an upstream received no requests".to_owned());
        }

        violations.messages
    }

    /// Indexes the rounds by path prefix.
    fn rounds_by_prefix(&self) -> HashMap<&str, &Round> {
        self.journal.rounds.iter().map(|round| (round.path_prefix.as_str(), round)).collect()
    }
}

fn round_of<'a>(rounds: &HashMap<&str, &'a Round>, path: &str) -> Option<&'a Round> {
    let prefix = path.rfind('-').and_then(|dash| path.get(..=dash))?;
    rounds.get(prefix).copied()
}

/// Returns the time span of a request, or of its whole round if the results were lost.
fn span_of(rounds: &HashMap<&str, &Round>, path: &str) -> Option<TimeSpan> {
    let round = round_of(rounds, path)?;
    let request = round.results.iter().flatten().find(|request| request.path == path);
    Some(request.map_or(round.span, |request| TimeSpan { start_ms: request.started_ms, end_ms: request.ended_ms }))
}

/// Invariant violations, annotated with the faults injected around the same time.
struct Violations<'a> {
    history: &'a FaultHistory,
    messages: Vec<String>,
}

impl<'a> Violations<'a> {
    fn new(history: &'a FaultHistory) -> Self {
        Self { history, messages: Vec::new() }
    }

    fn add(&mut self, text: String, span: TimeSpan) {
        let context = if self.messages.len() < MAX_ANNOTATED {
            format!("\n{}", self.history.format_around(span))
        } else {
            String::new()
        };
        self.messages.push(text + &context);
    }
}

#[cfg(test)]
mod tests {
    use nova_programs::load::RequestResult;
    use nova_programs::now_ms;

    use super::super::history::FaultKind;
    use super::*;

    /// A successful request from an app that passed through egress and ingress.
    const PATH: &str = "/v1/orders/app-0-1";
    const REQUEST_RECORDS: [&str; 2] = [
        r#"{"kind":"request","decision_id":"1","direction":"egress","workload":"x","path":"/v1/orders/app-0-1","verdict":"allow","status":200}"#,
        r#"{"kind":"request","decision_id":"2","direction":"ingress","workload":"service-a","src":"10.0.0.1:5","path":"/v1/orders/app-0-1","verdict":"allow","status":200}"#,
    ];
    const CONNECTION_RECORD: &str =
        r#"{"kind":"connection","decision_id":"3","direction":"ingress","src":"10.0.0.1:5"}"#;

    fn logs(lines: &[&str]) -> AuditLogs {
        AuditLogs {
            by_slot: vec![lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()],
            truncated: 0,
        }
    }

    /// Returns the record and agreement violations for `lines`, with or without a supervisor kill.
    fn check(lines: &[&str], is_killed: bool) -> [Vec<String>; 2] {
        let history = FaultHistory::new();
        let now = now_ms();

        if is_killed {
            history.record(FaultKind::Kill(0), "killed".to_owned(), || Ok(())).unwrap();
        }

        let request = RequestResult {
            path: PATH.to_owned(),
            started_ms: now,
            ended_ms: now,
            timed_out: false,
            status: Some(200),
            error: None,
        };
        let client = CLIENTS.into_iter().find(|client| client.name == "app").unwrap();
        let span = TimeSpan { start_ms: now, end_ms: now };
        let round = Round { client, path_prefix: "/v1/orders/app-0-".to_owned(), span, results: Ok(vec![request]) };
        let journal = Journal { rounds: vec![round], streams: Vec::new() };
        let received = BTreeSet::from([PATH.to_owned()]);

        let checker = InvariantChecker {
            journal: &journal,
            history: &history,
            app_paths: received.clone(),
            stub_paths: received,
        };
        [checker.check_records(&logs(lines)), checker.check_agreement(&logs(lines))]
    }

    #[test]
    fn detects_missing_and_duplicate_records() {
        let lines = [REQUEST_RECORDS[0], REQUEST_RECORDS[1], CONNECTION_RECORD];
        assert_eq!(check(&lines, false), [Vec::<String>::new(), Vec::new()]);
        assert!(check(&REQUEST_RECORDS, false)[0][0].contains("10.0.0.1:5"));
        assert!(check(&REQUEST_RECORDS, true)[0].is_empty());
        assert_eq!(
            check(&[REQUEST_RECORDS[0], REQUEST_RECORDS[1], CONNECTION_RECORD, CONNECTION_RECORD], true)[0],
            ["2 connection records for 3"]
        );

        let open = r#"{"kind":"open","decision_id":"4"}"#;
        let close = open.replace("open", "close");
        let lost = open.replace("open", "lost");
        assert_eq!(check(&[open], true)[0], ["stream 4 has 1 more open than close records"]);
        assert!(check(&[open, &close], true)[0].is_empty() && check(&[open, &lost], true)[0].is_empty());
        assert_eq!(check(&[open, &close, &lost], true)[0], ["stream 4 has -1 more open than close records"]);
    }

    #[test]
    fn detects_response_without_one_record() {
        let [missing, _] = check(&[REQUEST_RECORDS[1], CONNECTION_RECORD], false);
        assert!(missing[0].starts_with("0 egress records"), "{missing:?}");

        let second = REQUEST_RECORDS[0].replace(r#""1""#, r#""5""#);
        let [duplicate, _] = check(&[REQUEST_RECORDS[0], &second, REQUEST_RECORDS[1], CONNECTION_RECORD], true);
        assert!(duplicate[0].starts_with("2 egress records"), "{duplicate:?}");
    }

    #[test]
    fn detects_unaudited_or_denied_delivery() {
        let missing = check(&[REQUEST_RECORDS[0], CONNECTION_RECORD], false)[1].clone();
        assert!(missing[0].contains("no ingress record for service-a"), "{missing:?}");
        assert!(check(&[REQUEST_RECORDS[0], CONNECTION_RECORD], true)[1].is_empty());
        let refused = REQUEST_RECORDS[1].replace("allow", "deny").replace("200", "403");
        let refused = check(&[REQUEST_RECORDS[0], &refused, CONNECTION_RECORD], true)[1].clone();
        assert!(refused[0].contains("was denied at ingress of service-a but delivered"), "{refused:?}");
    }

    #[test]
    fn accepts_denial_only_beside_allowed_attempt() {
        let [egress, allowed] = REQUEST_RECORDS;
        let denied = allowed.replace("allow", "deny").replace("200", "403");
        let failed = allowed.replace("allow", "error").replace("200", "502");

        let [_, retried] = check(&[egress, &denied, allowed, CONNECTION_RECORD], false);
        assert!(retried.is_empty(), "{retried:?}");

        let [_, never_allowed] = check(&[egress, &denied, &failed, CONNECTION_RECORD], false);
        assert!(never_allowed[0].contains("but delivered"), "{never_allowed:?}");
    }
}
