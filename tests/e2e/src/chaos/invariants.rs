//! Cross-checks the clients' journal, the audit logs and the upstreams' records.
//!
//! A killed supervisor may lose the records of operations in progress, since records are written on completion, and of
//! operations that completed within the last flush interval (see `docs/reference/audit-log.md`). No other record may be
//! missing.
//!
//! A soak run writes gigabytes, so the [`Ledger`] holds the details of a round only until it has been checked.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::UNIX_EPOCH;

use nova_programs::load::Outcome;

use super::causes::{GRPC_DENIED, GRPC_UNAVAILABLE};
use super::clients::{Hop, Journal, Round};
use super::history::{FaultHistory, TimeSpan};
use super::logs::{AuditRecord, Delivery};
use super::outcomes::request_span;
use super::report::{Findings, Problems};

/// Allowance for unflushed records. The flush interval is 100 ms, but a busy machine runs late.
const FLUSH_GRACE_MS: u64 = 1_000;
/// Longest time that a connection stays open after its last request. A round lasts 5 s and the pool's idle timeout is
/// 60 s.
const IDLE_CONNECTION_MS: u64 = 71_000;

/// The audit records and the deliveries of a run.
pub(super) struct Ledger<'a> {
    history: &'a FaultHistory,
    /// The `Authorization` header that the supervisor injects.
    credential: String,
    /// The requests of each round that has not been checked, by the round's prefix and then by path.
    rounds: HashMap<String, HashMap<String, RequestEntry>>,
    /// Number of `close` records of each length, for the streams that have not been checked.
    closed_streams: HashMap<u64, u32>,
    /// The latest record of each inbound connection, by slot and source address.
    connections: HashMap<(usize, String), ConnectionEntry>,
    /// The excess of `open` records over those that end a call, by decision ID.
    open_calls: HashMap<String, i32>,
    /// A hash of the kind and decision ID of every record.
    seen: HashSet<u64>,
    hasher: RandomState,
    duplicates: Problems,
    /// Number of unparsable lines, as left by a kill during a write.
    truncated: usize,
    /// The total counts of all `summary` records, and of those for denials.
    summarized: u64,
    summarized_denials: u64,
}

#[derive(Default)]
struct RequestEntry {
    hops: Vec<AuditedHop>,
    /// Number of times that an app or the external upstream received it.
    deliveries: u32,
    /// Its `Authorization` header on arrival.
    authorization: Option<String>,
}

/// The audited outcome of a request on one hop.
#[derive(Debug, Clone, Default)]
struct AuditedHop {
    direction: String,
    workload: String,
    /// Number of records.
    records: usize,
    /// An attempt was allowed and sent.
    allowed: bool,
    /// An attempt was allowed, and may have failed before or after it was sent.
    forwarded: bool,
    /// An attempt was denied with an error response.
    denied: bool,
    /// An attempt got the status 200.
    succeeded: bool,
}

struct ConnectionEntry {
    /// Whether it was a `connection` record, and not a `request`.
    has_ended: bool,
    time_ms: u64,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(history: &'a FaultHistory, credential: String) -> Self {
        Self {
            history,
            credential,
            rounds: HashMap::new(),
            closed_streams: HashMap::new(),
            connections: HashMap::new(),
            open_calls: HashMap::new(),
            seen: HashSet::new(),
            hasher: RandomState::new(),
            duplicates: Problems::default(),
            truncated: 0,
            summarized: 0,
            summarized_denials: 0,
        }
    }

    /// Adds a line of the audit log of the supervisor in `slot`.
    pub(super) fn add_line(&mut self, slot: usize, line: &str) -> anyhow::Result<()> {
        let Ok(record) = serde_json::from_str::<AuditRecord>(line) else {
            self.truncated += 1;
            return Ok(());
        };

        if !record.decision_id.is_empty() {
            self.add_id(&record);
        }
        if record.direction == "ingress" && !record.src.is_empty() {
            self.add_connection(slot, &record)?;
        }

        match record.kind.as_str() {
            "request" => self.add_request(record),
            "close" => *self.closed_streams.entry(record.bytes_in).or_default() += 1,
            "summary" => {
                self.summarized += record.count;
                if record.verdict == "deny" {
                    self.summarized_denials += record.count;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Adds a request that an app or the external upstream received. An app's list may be incomplete across restarts.
    pub(super) fn add_delivery(&mut self, delivery: Delivery) {
        let Some(entry) = self.request_entry(&delivery.target) else { return };
        let authorization = delivery.headers.into_iter().find(|(name, _)| name.eq_ignore_ascii_case("authorization"));

        entry.deliveries += 1;
        entry.authorization = authorization.map(|(_, value)| value);
    }

    /// Reports the calls of `journal` whose records are missing, duplicated or contradicted by an upstream.
    pub(super) fn check(&self, journal: &Journal, findings: &mut Findings) {
        let no_requests = HashMap::new();
        for round in &journal.rounds {
            let requests = self.rounds.get(&round.path_prefix).unwrap_or(&no_requests);
            self.check_responses(round, requests, findings);

            for (path, entry) in requests {
                self.check_agreement(round, path, entry, &mut findings.agreement);
            }
        }

        for stream in journal.streams.iter().filter(|stream| stream.is_complete) {
            let count = self.closed_streams.get(&stream.bytes).copied().unwrap_or_default();

            if count > 1 || (count == 0 && !self.may_be_lost(stream.span)) {
                let text = format!("{count} close records for stream {}", stream.bytes);
                findings.records.add_with(|| self.history.annotate(&text, stream.span));
            }
        }
    }

    /// Frees the entries of the calls in `journal`.
    pub(super) fn forget(&mut self, journal: &Journal) {
        for round in &journal.rounds {
            self.rounds.remove(&round.path_prefix);
        }

        for stream in &journal.streams {
            self.closed_streams.remove(&stream.bytes);
        }
    }

    /// Makes the checks that need the complete logs. `last` has all calls that have not been forgotten.
    pub(super) fn check_totals(&self, last: &Journal, findings: &mut Findings) {
        let records = &mut findings.records;
        records.append(self.duplicates.clone());

        let kills = self.history.count().supervisor_kills;
        if self.truncated > kills {
            records.add_with(|| format!("{} truncated records but only {kills} kills", self.truncated));
        }

        for (id, balance) in &self.open_calls {
            records.add_with(|| format!("stream {id} has {balance} more open than close records"));
        }

        // Denials above the rate limit are only counted, and so are connections on which nothing was allowed.
        if findings.unlogged_denials.count > self.summarized_denials {
            records.append(findings.unlogged_denials.clone());
        }

        let unlogged_connections = self.find_unlogged_connections();
        if unlogged_connections.count > self.summarized {
            records.append(unlogged_connections);
        }

        let unchecked: HashSet<_> = last.rounds.iter().map(|round| &round.path_prefix).collect();
        for prefix in self.rounds.keys().filter(|prefix| !unchecked.contains(prefix)) {
            findings.agreement.add_with(|| format!("{prefix} has a record or a delivery that no client accounts for"));
        }
    }

    fn add_id(&mut self, record: &AuditRecord) {
        let AuditRecord { kind, decision_id, .. } = record;
        if !self.seen.insert(self.hasher.hash_one((kind, decision_id))) {
            self.duplicates.add_with(|| format!("a second {kind} record for {decision_id}"));
        }

        let change = match kind.as_str() {
            "open" => 1,
            "close" | "lost" => -1,
            // Only a slow request has an `open` record.
            "request" if self.open_calls.contains_key(decision_id) => -1,
            _ => return,
        };

        let balance = self.open_calls.remove(decision_id).unwrap_or_default() + change;
        if balance != 0 {
            self.open_calls.insert(decision_id.clone(), balance);
        }
    }

    fn add_connection(&mut self, slot: usize, record: &AuditRecord) -> anyhow::Result<()> {
        let has_ended = record.kind == "connection";
        if !has_ended && record.kind != "request" {
            return Ok(());
        }

        let since_epoch = humantime::parse_rfc3339(&record.time)?.duration_since(UNIX_EPOCH)?;
        let time_ms = u64::try_from(since_epoch.as_millis())?;
        let key = (slot, record.src.clone());

        // The record of a request can follow that of its connection. A later one is from a new connection on that port.
        let previous = self.connections.get(&key);
        let has_just_ended = previous.is_some_and(|entry| entry.has_ended && time_ms < entry.time_ms + FLUSH_GRACE_MS);

        if has_ended || !has_just_ended {
            self.connections.insert(key, ConnectionEntry { has_ended, time_ms });
        }
        Ok(())
    }

    fn add_request(&mut self, record: AuditRecord) {
        let AuditRecord { direction, workload, path, verdict, status, .. } = record;
        let Some(entry) = self.request_entry(&path) else { return };

        let known = entry.hops.iter().position(|hop| hop.direction == direction && hop.workload == workload);
        let index = known.unwrap_or(entry.hops.len());
        if known.is_none() {
            entry.hops.push(AuditedHop { direction, workload, ..AuditedHop::default() });
        }

        let hop = &mut entry.hops[index];
        hop.records += 1;
        hop.allowed |= verdict == "allow";
        hop.forwarded |= verdict == "allow" || verdict == "error";
        hop.denied |= verdict == "deny" && status != 0;
        hop.succeeded |= status == 200;
    }

    /// Returns `None` if `path` is not of the form that the clients use.
    fn request_entry(&mut self, path: &str) -> Option<&mut RequestEntry> {
        let prefix = path.get(..=path.rfind('-')?)?;
        Some(self.rounds.entry(prefix.to_owned()).or_default().entry(path.to_owned()).or_default())
    }

    /// Checks that each response has its records: a success on every hop, and an error on the first. Only the second
    /// hop may have several, because the caller's supervisor retries requests.
    fn check_responses(&self, round: &Round, entries: &HashMap<String, RequestEntry>, findings: &mut Findings) {
        for request in round.results.iter().flatten() {
            let span = request_span(request);
            let is_answered = !matches!(request.outcome, Outcome::Unanswered | Outcome::TimedOut);

            for (index, hop) in round.client.hops().enumerate() {
                let audited = entries.get(&request.path).and_then(|entry| entry.hop(hop));
                let count = audited.map_or(0, |audited| audited.records);
                let is_required = request.outcome == Outcome::Succeeded || (is_answered && index == 0);

                let is_missing = is_required && count == 0 && !self.may_be_lost(span);
                let is_duplicate = index == 0 && count > 1;
                if !is_missing && !is_duplicate {
                    continue;
                }

                let problems = if is_missing && may_be_summarized(request.outcome) {
                    &mut findings.unlogged_denials
                } else {
                    &mut findings.records
                };
                let text = format!("{count} {} records for {request:?}", hop.direction);
                problems.add_with(|| self.history.annotate(&text, span));
            }
        }
    }

    /// Checks that the audit logs and the upstreams agree on one request.
    fn check_agreement(&self, round: &Round, path: &str, entry: &RequestEntry, problems: &mut Problems) {
        let client = round.client;
        let mut report = |problem: &str| {
            problems.add_with(|| self.history.annotate(&format!("{path} {problem}"), span_of(round, path)));
        };

        if entry.deliveries == 0 {
            // Only the external upstream keeps all its records.
            if client.route.callee.is_none() && entry.hops.iter().any(|hop| hop.succeeded) {
                report("was audited as 200 but never reached the upstream");
            }
            return;
        }

        if entry.deliveries > 1 && !client.is_idempotent() {
            report("was delivered more than once");
        }
        if entry.authorization.as_ref() != client.has_credential.then_some(&self.credential) {
            report("arrived with a wrong credential, or without its own");
        }

        for hop @ Hop { direction, workload } in client.hops() {
            let audited = entry.hop(hop);

            // A revocation closes the connection, so the caller's supervisor may retry. The instances do not load a
            // bundle at the same instant, so one can deny an attempt while the other allows one.
            if audited.is_some_and(|audited| audited.denied && !audited.allowed) {
                report(&format!("was denied at {direction} of {workload} but delivered"));
            } else if !audited.is_some_and(|audited| audited.forwarded) && !self.may_be_lost(span_of(round, path)) {
                report(&format!("was delivered but has no {direction} record for {workload}"));
            }
        }
    }

    /// Finds the connections that carried a request and have no record, unless their supervisor was killed meanwhile.
    fn find_unlogged_connections(&self) -> Problems {
        let mut problems = Problems::default();

        for ((slot, src), entry) in self.connections.iter().filter(|(_, entry)| !entry.has_ended) {
            let span = TimeSpan { start_ms: entry.time_ms, end_ms: entry.time_ms };

            if !self.history.has_kill(Some(*slot), span.extended_by(IDLE_CONNECTION_MS)) {
                let text = format!("no record of the connection from {src} at supervisor {slot}");
                problems.add_with(|| self.history.annotate(&text, span));
            }
        }

        problems
    }

    /// Returns whether a kill can have lost the record of a call during `span`.
    fn may_be_lost(&self, span: TimeSpan) -> bool {
        self.history.has_kill(None, span.extended_by(FLUSH_GRACE_MS))
    }
}

impl RequestEntry {
    fn hop(&self, hop: Hop) -> Option<&AuditedHop> {
        self.hops.iter().find(|audited| audited.direction == hop.direction && audited.workload == hop.workload)
    }
}

/// Returns whether `outcome` is that of a denial, by the policy or because the audit log was not writable.
fn may_be_summarized(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Status(403 | 503) | Outcome::GrpcStatus(GRPC_DENIED | GRPC_UNAVAILABLE))
}

/// Returns the time span of a request, or of its whole round if the results were lost.
fn span_of(round: &Round, path: &str) -> TimeSpan {
    let request = round.results.iter().flatten().find(|request| request.path == path);
    request.map_or(round.span, request_span)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use nova_programs::load::RequestResult;
    use nova_programs::now_ms;
    use serde_json::{Value, json};

    use super::super::clients::CLIENTS;
    use super::super::history::FaultKind;
    use super::*;

    const PREFIX: &str = "/v1/orders/app-0-";
    const PATH: &str = "/v1/orders/app-0-1";
    const SOURCE: &str = "10.0.0.1:5";
    const CREDENTIAL: &str = "Bearer secret";

    /// One successful request. By default, it is from an app, and passed through egress and ingress.
    struct Scenario {
        client: &'static str,
        records: Vec<Value>,
        /// The `Authorization` header of each delivery.
        deliveries: Vec<Option<&'static str>>,
        is_killed: bool,
    }

    fn egress() -> Value {
        json!({"kind": "request", "decision_id": "1", "direction": "egress", "workload": "x", "path": PATH,
            "verdict": "allow", "status": 200})
    }

    fn ingress(id: &str, verdict: &str, status: u16) -> Value {
        json!({"kind": "request", "decision_id": id, "direction": "ingress", "workload": "service-a", "src": SOURCE,
            "path": PATH, "verdict": verdict, "status": status})
    }

    fn allowed() -> Value {
        ingress("2", "allow", 200)
    }

    fn connection() -> Value {
        json!({"kind": "connection", "decision_id": "3", "direction": "ingress", "src": SOURCE})
    }

    fn with_records(records: impl Into<Vec<Value>>) -> Scenario {
        Scenario { client: "app", records: records.into(), deliveries: vec![None], is_killed: false }
    }

    fn complete() -> Scenario {
        with_records([egress(), allowed(), connection()])
    }

    impl Scenario {
        fn killed(self) -> Self {
            Self { is_killed: true, ..self }
        }

        fn journal(&self, now: u64) -> Journal {
            let outcome = Outcome::Succeeded;
            let request = RequestResult { path: PATH.to_owned(), started_ms: now, ended_ms: now, outcome, error: None };

            let client = CLIENTS.into_iter().find(|client| client.name == self.client).unwrap();
            let span = request_span(&request);
            let round = Round { client, path_prefix: PREFIX.to_owned(), span, results: Ok(vec![request]) };
            Journal { rounds: vec![round], streams: Vec::new() }
        }

        fn check(self) -> Findings {
            let history = FaultHistory::new();
            let now = now_ms();
            if self.is_killed {
                history.record(FaultKind::Kill(0), "killed".to_owned(), || Ok(())).unwrap();
            }

            let journal = self.journal(now);
            let mut ledger = Ledger::new(&history, CREDENTIAL.to_owned());

            for mut record in self.records {
                let time = UNIX_EPOCH + Duration::from_millis(now);
                record["time"] = humantime::format_rfc3339_millis(time).to_string().into();
                ledger.add_line(0, &record.to_string()).unwrap();
            }

            for authorization in self.deliveries {
                let header = authorization.map(|value| ("authorization".to_owned(), value.to_owned()));
                ledger.add_delivery(Delivery { target: PATH.to_owned(), headers: header.into_iter().collect() });
            }

            let mut findings = Findings::default();
            ledger.check(&journal, &mut findings);
            ledger.check_totals(&journal, &mut findings);
            findings
        }
    }

    #[track_caller]
    fn assert_one(problems: &Problems, text: &str) {
        assert!(problems.count == 1 && problems.examples[0].contains(text), "{problems:?}");
    }

    #[test]
    fn accepts_complete_records_in_any_order() {
        assert_eq!(complete().check().problem_count(), 0);
        assert_eq!(with_records([connection(), allowed(), egress()]).check().problem_count(), 0);
    }

    #[test]
    fn detects_missing_and_duplicate_connection() {
        assert_one(&with_records([egress(), allowed()]).check().records, SOURCE);
        assert_eq!(with_records([egress(), allowed()]).killed().check().records.count, 0);

        let twice = with_records([egress(), allowed(), connection(), connection()]);
        assert_one(&twice.killed().check().records, "a second connection record for 3");
    }

    #[test]
    fn detects_unbalanced_stream() {
        let [open, close, lost] = ["open", "close", "lost"].map(|kind| json!({"kind": kind, "decision_id": "4"}));
        let check = |records: &[Value]| with_records(records).killed().check().records;

        assert_one(&check(std::slice::from_ref(&open)), "stream 4 has 1 more open");
        assert_eq!(check(&[open.clone(), close.clone()]).count, 0);
        assert_eq!(check(&[open.clone(), lost.clone()]).count, 0);
        assert_one(&check(&[open, close, lost]), "stream 4 has -1 more open");
    }

    #[test]
    fn detects_response_without_one_record() {
        assert_one(&with_records([allowed(), connection()]).check().records, "0 egress records");

        let mut second = egress();
        second["decision_id"] = "5".into();
        let twice = with_records([egress(), second, allowed(), connection()]);
        assert_one(&twice.killed().check().records, "2 egress records");
    }

    #[test]
    fn detects_unaudited_or_denied_delivery() {
        assert_one(&with_records([egress(), connection()]).check().agreement, "no ingress record for service-a");
        assert_eq!(with_records([egress(), connection()]).killed().check().agreement.count, 0);

        let denied = with_records([egress(), ingress("2", "deny", 403), connection()]);
        assert_one(&denied.killed().check().agreement, "was denied at ingress of service-a but delivered");
    }

    #[test]
    fn accepts_denial_only_beside_allowed_attempt() {
        let denied = ingress("6", "deny", 403);

        let retried = with_records([egress(), denied.clone(), allowed(), connection()]);
        assert_eq!(retried.check().agreement.count, 0);

        let never_allowed = with_records([egress(), denied, ingress("2", "error", 502), connection()]);
        assert_one(&never_allowed.check().agreement, "but delivered");
    }

    #[test]
    fn detects_repeated_upload() {
        let twice = |client| Scenario { client, deliveries: vec![None, None], ..complete() }.check().agreement;

        assert_eq!(twice("app").count, 0);
        assert_one(&twice("upload"), "more than once");
    }

    #[test]
    fn detects_missing_and_stray_credential() {
        let check = |client, header| Scenario { client, deliveries: vec![header], ..complete() }.killed().check();

        assert_eq!(check("credential", Some(CREDENTIAL)).agreement.count, 0);
        assert_one(&check("credential", None).agreement, "credential");
        assert_one(&check("app", Some(CREDENTIAL)).agreement, "credential");
    }

    #[test]
    fn detects_record_after_its_round_was_checked() {
        let history = FaultHistory::new();
        let mut ledger = Ledger::new(&history, CREDENTIAL.to_owned());
        ledger.add_line(0, &egress().to_string()).unwrap();

        let mut findings = Findings::default();
        ledger.check_totals(&Journal::default(), &mut findings);
        assert_one(&findings.agreement, PREFIX);
    }
}
