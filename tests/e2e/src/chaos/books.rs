//! Whether callers, audit logs and upstreams agree.
//!
//! Of a killed process the log lacks what was in progress, because its line is written at the end, and what had ended within the time
//! in which lines are handed over (`docs/operator.md`, "Audit log"). Nothing else may be missing.

use std::collections::{BTreeSet, HashMap};

use super::callers::{CLIENTS, Journal, Round};
use super::history::{FaultHistory, TimeSpan};
use super::logs::{AuditLogs, AuditedOutcome};
use crate::lab::files::X;

/// Lines are handed over every 100 ms. A busy machine is late with that.
const FLUSH_GRACE_MS: u64 = 1_000;
/// A caller, or a pool, has closed its connection so long after its last request: a round takes five seconds, a pool waits for four.
const IDLE_CONNECTION_MS: u64 = 15_000;
/// A guest that has started serves a little before the lab can run programs in it.
const BOOT_GRACE_MS: u64 = 5_000;
/// Problems of one sort that are written out.
const MAX_ANNOTATED: usize = 5;

/// All but the logs, which are still being written when the others are closed.
pub(super) struct InvariantChecker<'a> {
    pub(super) journal: &'a Journal,
    pub(super) history: &'a FaultHistory,
    /// Paths of requests that the app of service-a got, as far as anybody looked.
    pub(super) app_paths: BTreeSet<String>,
    /// Those that the host outside got: all of them.
    pub(super) stub_paths: BTreeSet<String>,
}

impl InvariantChecker<'_> {
    /// Requests and streams without an outcome, and callers to whom nothing of what they are for has happened.
    pub(super) fn check_outcomes(&self) -> Vec<String> {
        let mut violations = Violations::new(self.history);
        // Only this ends a caller before it can say what it got.
        let guest_restarted =
            |span: TimeSpan| self.history.has_restart(X.pod, TimeSpan { start_ms: span.start_ms.saturating_sub(BOOT_GRACE_MS), ..span });
        for round in &self.journal.rounds {
            match &round.results {
                Ok(requests) => {
                    for request in requests.iter().filter(|request| request.is_late) {
                        let span = TimeSpan { start_ms: request.began_ms, end_ms: request.ended_ms };
                        violations.add(format!("{} hangs", request.path), span);
                    }
                }
                Err(_) if guest_restarted(round.span) => {}
                Err(error) => violations.add(format!("nobody knows of {}: {error}", round.path_prefix), round.span),
            }
        }
        for stream in &self.journal.streams {
            match &stream.end {
                Ok(end) if end == "timeout" => violations.add(format!("stream {} hangs", stream.bytes), stream.span),
                Err(error) if !guest_restarted(stream.span) => {
                    violations.add(format!("nobody knows of stream {}: {error}", stream.bytes), stream.span);
                }
                _ => {}
            }
        }
        for client in &CLIENTS {
            let rounds = self.journal.rounds.iter().filter(|round| round.client.name == client.name);
            let mut requests = rounds.flat_map(|round| round.results.iter().flatten());
            if requests.any(|request| request.error.is_none()) != client.is_allowed {
                let problem =
                    if client.is_allowed { "was never answered" } else { "was answered, and no rule allows it" };
                violations.messages.push(format!("caller {:?} {problem}", client.name));
            }
        }
        for is_app in [false, true] {
            if !self.journal.streams.iter().any(|stream| stream.is_app == is_app && stream.is_complete) {
                violations
                    .messages
                    .push(format!("no stream was whole: {}", if is_app { "of the app" } else { "from outside" }));
            }
        }
        violations.messages
    }

    /// Connections and streams that do not have exactly one record.
    pub(super) fn check_records(&self, logs: &AuditLogs) -> Vec<String> {
        let mut violations = Violations::new(self.history);
        if logs.truncated > self.history.kill_count() {
            violations.messages.push(format!("{} broken lines, and {} kills", logs.truncated, self.history.kill_count()));
        }
        let (mut ids, mut open) = (HashMap::<_, u32>::new(), HashMap::<_, i32>::new());
        for record in logs.records().filter(|record| !record.decision_id.is_empty()) {
            *ids.entry((record.kind.as_str(), record.decision_id.as_str())).or_default() += 1;
            match record.kind.as_str() {
                "open" => *open.entry(record.decision_id.as_str()).or_default() += 1,
                "close" | "lost" => *open.entry(record.decision_id.as_str()).or_default() -= 1,
                _ => {}
            }
        }
        let duplicates = ids.iter().filter(|(_, count)| **count > 1);
        violations.messages.extend(duplicates.map(|((kind, id), count)| format!("{count} lines {kind} of {id}")));
        let unbalanced = open.iter().filter(|(_, balance)| **balance != 0);
        violations.messages.extend(unbalanced.map(|(id, balance)| format!("{balance} more beginnings than ends of stream {id}")));
        self.check_connections(logs, &mut violations);
        let mut closed = HashMap::<_, u32>::new();
        logs.records().filter(|record| record.kind == "close").for_each(|record| *closed.entry(record.bytes_in).or_default() += 1);
        for stream in self.journal.streams.iter().filter(|stream| stream.is_complete) {
            let close_count = closed.get(&stream.bytes).copied().unwrap_or_default();
            if close_count > 1 || (close_count == 0 && !self.history.has_kill(None, stream.span.extended_by(FLUSH_GRACE_MS))) {
                violations.add(format!("{close_count} lines close of stream {}", stream.bytes), stream.span);
            }
        }
        violations.messages
    }

    /// Each connection that brought a request has a line of its own, unless it was open when its supervisor was killed.
    fn check_connections(&self, logs: &AuditLogs, violations: &mut Violations<'_>) {
        let rounds = self.rounds_by_prefix();
        let mut missing = Vec::new();
        for (slot, records) in logs.by_slot.iter().enumerate() {
            let ingress_records = || records.iter().filter(|record| record.direction == "ingress" && !record.src.is_empty());
            let recorded: BTreeSet<&str> =
                ingress_records().filter(|record| record.kind == "connection").map(|record| record.src.as_str()).collect();
            let mut last_request = HashMap::new();
            for record in ingress_records().filter(|record| record.kind == "request" && !recorded.contains(record.src.as_str())) {
                if let Some(span) = span_of(&rounds, &record.path) {
                    last_request.insert(record.src.as_str(), span);
                }
            }
            let lost = last_request.into_iter().filter(|(_, span)| !self.history.has_kill(Some(slot), span.extended_by(IDLE_CONNECTION_MS)));
            missing.extend(
                lost.map(|(src, span)| (format!("no line of the connection from {src} at supervisor {slot}"), span)),
            );
        }
        // Where one endpoint has too many on which nothing was allowed, they are counted instead.
        let summarized: u64 = logs.records().filter(|record| record.kind == "summary").map(|record| record.count).sum();
        if missing.len() as u64 > summarized {
            missing.into_iter().for_each(|(text, span)| violations.add(text, span));
        }
    }

    /// Requests of which the logs say something else than those who got them.
    pub(super) fn check_agreement(&self, logs: &AuditLogs) -> Vec<String> {
        let mut violations = Violations::new(self.history);
        let (rounds, summaries) = (self.rounds_by_prefix(), logs.request_outcomes());
        for path in self.app_paths.iter().chain(&self.stub_paths) {
            // Others were sent before the callers began.
            let (Some(round), Some(span)) = (round_of(&rounds, path), span_of(&rounds, path)) else { continue };
            for (direction, workload) in round.client.expected_records {
                let AuditedOutcome { forwarded: sent, denied: refused } =
                    summaries.get(&(*direction, *workload, path.as_str())).copied().unwrap_or_default();
                if refused {
                    violations.add(format!("{path} was refused at {direction} of {workload}, and arrived"), span);
                } else if !sent && !self.history.has_kill(None, span.extended_by(FLUSH_GRACE_MS)) {
                    violations.add(format!("{path} arrived, and no line of {direction} of {workload} says so"), span);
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
            violations.messages.push(format!("{} was answered, and the host has not seen it", record.path));
        }
        if self.app_paths.is_empty() || self.stub_paths.is_empty() {
            violations.messages.push("an upstream has seen nothing".to_owned());
        }
        violations.messages
    }

    /// By what the paths of their requests begin with.
    fn rounds_by_prefix(&self) -> HashMap<&str, &Round> {
        self.journal.rounds.iter().map(|round| (round.path_prefix.as_str(), round)).collect()
    }
}

fn round_of<'a>(rounds: &HashMap<&str, &'a Round>, path: &str) -> Option<&'a Round> {
    let prefix = path.rfind('-').and_then(|dash| path.get(..=dash))?;
    rounds.get(prefix).copied()
}

/// When a request was sent and ended; of those that nobody knows of, when its round was.
fn span_of(rounds: &HashMap<&str, &Round>, path: &str) -> Option<TimeSpan> {
    let round = round_of(rounds, path)?;
    let request = round.results.iter().flatten().find(|request| request.path == path);
    Some(request.map_or(round.span, |request| TimeSpan { start_ms: request.began_ms, end_ms: request.ended_ms }))
}

/// What does not fit, with what was done to the node at that time.
struct Violations<'a> {
    history: &'a FaultHistory,
    messages: Vec<String>,
}

impl<'a> Violations<'a> {
    fn new(history: &'a FaultHistory) -> Self {
        Self { history, messages: Vec::new() }
    }

    fn add(&mut self, text: String, span: TimeSpan) {
        let context = if self.messages.len() < MAX_ANNOTATED { format!("\n{}", self.history.format_around(span)) } else { String::new() };
        self.messages.push(text + &context);
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::FaultKind;
    use super::*;
    use crate::programs::load::RequestResult;
    use crate::programs::now_ms;

    /// A request of an app that was answered just now, and went over two supervisors.
    const PATH: &str = "/v1/orders/app-0-1";
    const REQUEST_RECORDS: [&str; 2] = [
        r#"{"kind":"request","decision_id":"1","direction":"egress","workload":"x","path":"/v1/orders/app-0-1","verdict":"allow","status":200}"#,
        r#"{"kind":"request","decision_id":"2","direction":"ingress","workload":"service-a","src":"10.0.0.1:5","path":"/v1/orders/app-0-1","verdict":"allow","status":200}"#,
    ];
    const CONNECTION_RECORD: &str = r#"{"kind":"connection","decision_id":"3","direction":"ingress","src":"10.0.0.1:5"}"#;

    fn logs(lines: &[&str]) -> AuditLogs {
        AuditLogs { by_slot: vec![lines.iter().map(|line| serde_json::from_str(line).expect("a line")).collect()], truncated: 0 }
    }

    /// Problems of records and of agreement, after a kill or without one.
    fn check(lines: &[&str], is_killed: bool) -> [Vec<String>; 2] {
        let (history, now) = (FaultHistory::new(), now_ms());
        if is_killed {
            history.record(FaultKind::Kill(0), "killed".to_owned(), || Ok(())).expect("noted");
        }
        let request = RequestResult { path: PATH.to_owned(), began_ms: now, ended_ms: now, is_late: false, error: None };
        let client = CLIENTS.iter().find(|client| client.name == "app").expect("a caller");
        let span = TimeSpan { start_ms: now, end_ms: now };
        let round = Round { client, path_prefix: "/v1/orders/app-0-".to_owned(), span, results: Ok(vec![request]) };
        let journal = Journal { rounds: vec![round], streams: Vec::new() };
        let received = BTreeSet::from([PATH.to_owned()]);
        let checker = InvariantChecker { journal: &journal, history: &history, app_paths: received.clone(), stub_paths: received };
        [checker.check_records(&logs(lines)), checker.check_agreement(&logs(lines))]
    }

    #[test]
    fn detects_missing_and_duplicate_records() {
        let lines = [REQUEST_RECORDS[0], REQUEST_RECORDS[1], CONNECTION_RECORD];
        assert_eq!(check(&lines, false), [Vec::<String>::new(), Vec::new()]);
        assert!(check(&REQUEST_RECORDS, false)[0][0].contains("10.0.0.1:5"));
        assert!(check(&REQUEST_RECORDS, true)[0].is_empty());
        assert_eq!(check(&[REQUEST_RECORDS[0], REQUEST_RECORDS[1], CONNECTION_RECORD, CONNECTION_RECORD], true)[0], ["2 lines connection of 3"]);
        let open = r#"{"kind":"open","decision_id":"4"}"#;
        let (close, lost) = (open.replace("open", "close"), open.replace("open", "lost"));
        assert_eq!(check(&[open], true)[0], ["1 more beginnings than ends of stream 4"]);
        assert!(check(&[open, &close], false)[0].is_empty() && check(&[open, &lost], true)[0].is_empty());
        assert_eq!(check(&[open, &close, &lost], true)[0], ["-1 more beginnings than ends of stream 4"]);
    }

    #[test]
    fn detects_unaudited_or_denied_delivery() {
        let missing = check(&[REQUEST_RECORDS[0], CONNECTION_RECORD], false)[1].clone();
        assert!(missing[0].contains("no line of ingress of service-a"), "{missing:?}");
        assert!(check(&[REQUEST_RECORDS[0], CONNECTION_RECORD], true)[1].is_empty());
        let refused = REQUEST_RECORDS[1].replace("allow", "deny").replace("200", "403");
        let refused = check(&[REQUEST_RECORDS[0], &refused, CONNECTION_RECORD], true)[1].clone();
        assert!(refused[0].contains("was refused at ingress of service-a, and arrived"), "{refused:?}");
    }
}
