//! Whether callers, audit logs and upstreams agree.
//!
//! Of a killed process the log lacks what was in progress, because its line is written at the end, and what had ended within the time
//! in which lines are handed over (`docs/operator.md`, "Audit log"). Nothing else may be missing.

use std::collections::{BTreeSet, HashMap};

use super::callers::{CALLERS, Journal, Round};
use super::history::{History, Span};
use super::logs::{Logs, Said};
use crate::lab::files::X;

/// Lines are handed over every 100 ms. A busy machine is late with that.
const FLUSH_MS: u64 = 1_000;
/// A caller, or a pool, has closed its connection so long after its last request: a round takes five seconds, a pool waits for four.
const KEPT_MS: u64 = 15_000;
/// A guest that has started serves a little before the lab can run programs in it.
const BOOT_MS: u64 = 5_000;
/// Problems of one sort that are written out.
const SHOWN: usize = 5;

/// All but the logs, which are still being written when the others are closed.
pub(super) struct Books<'a> {
    pub(super) journal: &'a Journal,
    pub(super) history: &'a History,
    /// Paths of requests that the app of service-a got, as far as anybody looked.
    pub(super) app: BTreeSet<String>,
    /// Those that the host outside got: all of them.
    pub(super) stub: BTreeSet<String>,
}

impl Books<'_> {
    /// Requests and streams without an outcome, and callers to whom nothing of what they are for has happened.
    pub(super) fn outcomes(&self) -> Vec<String> {
        let mut problems = Problems::new(self.history);
        // Only this ends a caller before it can say what it got.
        let has_guest_gone =
            |span: Span| self.history.has_restart(X.pod, Span { from: span.from.saturating_sub(BOOT_MS), ..span });
        for round in &self.journal.rounds {
            match &round.calls {
                Ok(calls) => {
                    for call in calls.iter().filter(|call| call.is_late) {
                        let span = Span { from: call.began_ms, to: call.ended_ms };
                        problems.add(format!("{} hangs", call.path), span);
                    }
                }
                Err(_) if has_guest_gone(round.span) => {}
                Err(error) => problems.add(format!("nobody knows of {}: {error}", round.paths), round.span),
            }
        }
        for stream in &self.journal.streams {
            match &stream.end {
                Ok(end) if end == "timeout" => problems.add(format!("stream {} hangs", stream.bytes), stream.span),
                Err(error) if !has_guest_gone(stream.span) => {
                    problems.add(format!("nobody knows of stream {}: {error}", stream.bytes), stream.span);
                }
                _ => {}
            }
        }
        for caller in &CALLERS {
            let rounds = self.journal.rounds.iter().filter(|round| round.caller.name == caller.name);
            let mut calls = rounds.flat_map(|round| round.calls.iter().flatten());
            if calls.any(|call| call.error.is_none()) != caller.is_allowed {
                let wrong =
                    if caller.is_allowed { "was never answered" } else { "was answered, and no rule allows it" };
                problems.all.push(format!("caller {:?} {wrong}", caller.name));
            }
        }
        for is_app in [false, true] {
            if !self.journal.streams.iter().any(|stream| stream.is_app == is_app && stream.is_whole) {
                problems
                    .all
                    .push(format!("no stream was whole: {}", if is_app { "of the app" } else { "from outside" }));
            }
        }
        problems.all
    }

    /// Connections and streams that do not have exactly one record.
    pub(super) fn records(&self, logs: &Logs) -> Vec<String> {
        let mut problems = Problems::new(self.history);
        if logs.broken > self.history.kills() {
            problems.all.push(format!("{} broken lines, and {} kills", logs.broken, self.history.kills()));
        }
        let (mut ids, mut open) = (HashMap::<_, u32>::new(), HashMap::<_, i32>::new());
        for line in logs.all().filter(|line| !line.decision_id.is_empty()) {
            *ids.entry((line.kind.as_str(), line.decision_id.as_str())).or_default() += 1;
            match line.kind.as_str() {
                "open" => *open.entry(line.decision_id.as_str()).or_default() += 1,
                "close" | "lost" => *open.entry(line.decision_id.as_str()).or_default() -= 1,
                _ => {}
            }
        }
        let twice = ids.iter().filter(|(_, count)| **count > 1);
        problems.all.extend(twice.map(|((kind, id), count)| format!("{count} lines {kind} of {id}")));
        let unequal = open.iter().filter(|(_, left)| **left != 0);
        problems.all.extend(unequal.map(|(id, left)| format!("{left} more beginnings than ends of stream {id}")));
        self.connections(logs, &mut problems);
        let mut closed = HashMap::<_, u32>::new();
        logs.all().filter(|line| line.kind == "close").for_each(|line| *closed.entry(line.bytes_in).or_default() += 1);
        for stream in self.journal.streams.iter().filter(|stream| stream.is_whole) {
            let ends = closed.get(&stream.bytes).copied().unwrap_or_default();
            if ends > 1 || (ends == 0 && !self.history.has_kill(None, stream.span.and(FLUSH_MS))) {
                problems.add(format!("{ends} lines close of stream {}", stream.bytes), stream.span);
            }
        }
        problems.all
    }

    /// Each connection that brought a request has a line of its own, unless it was open when its supervisor was killed.
    fn connections(&self, logs: &Logs, problems: &mut Problems<'_>) {
        let rounds = self.rounds();
        let mut missing = Vec::new();
        for (slot, lines) in logs.of.iter().enumerate() {
            let of_callers = || lines.iter().filter(|line| line.direction == "ingress" && !line.src.is_empty());
            let noted: BTreeSet<&str> =
                of_callers().filter(|line| line.kind == "connection").map(|line| line.src.as_str()).collect();
            let mut last = HashMap::new();
            for line in of_callers().filter(|line| line.kind == "request" && !noted.contains(line.src.as_str())) {
                if let Some(span) = span_of(&rounds, &line.path) {
                    last.insert(line.src.as_str(), span);
                }
            }
            let lost = last.into_iter().filter(|(_, span)| !self.history.has_kill(Some(slot), span.and(KEPT_MS)));
            missing.extend(
                lost.map(|(src, span)| (format!("no line of the connection from {src} at supervisor {slot}"), span)),
            );
        }
        // Where one endpoint has too many on which nothing was allowed, they are counted instead.
        let counted: u64 = logs.all().filter(|line| line.kind == "summary").map(|line| line.count).sum();
        if missing.len() as u64 > counted {
            missing.into_iter().for_each(|(text, span)| problems.add(text, span));
        }
    }

    /// Requests of which the logs say something else than those who got them.
    pub(super) fn agreement(&self, logs: &Logs) -> Vec<String> {
        let mut problems = Problems::new(self.history);
        let (rounds, said) = (self.rounds(), logs.requests());
        for path in self.app.iter().chain(&self.stub) {
            // Others were sent before the callers began.
            let (Some(round), Some(span)) = (round_of(&rounds, path), span_of(&rounds, path)) else { continue };
            for (direction, workload) in round.caller.records {
                let Said { sent, refused } =
                    said.get(&(*direction, *workload, path.as_str())).copied().unwrap_or_default();
                if refused {
                    problems.add(format!("{path} was refused at {direction} of {workload}, and arrived"), span);
                } else if !sent && !self.history.has_kill(None, span.and(FLUSH_MS)) {
                    problems.add(format!("{path} arrived, and no line of {direction} of {workload} says so"), span);
                }
            }
        }
        let answered = logs.all().filter(|line| {
            line.kind == "request"
                && line.direction == "egress"
                && line.dest_host == "api.stripe.com"
                && line.status == 200
        });
        for line in answered.filter(|line| !self.stub.contains(&line.path)) {
            problems.all.push(format!("{} was answered, and the host has not seen it", line.path));
        }
        if self.app.is_empty() || self.stub.is_empty() {
            problems.all.push("an upstream has seen nothing".to_owned());
        }
        problems.all
    }

    /// By what the paths of their requests begin with.
    fn rounds(&self) -> HashMap<&str, &Round> {
        self.journal.rounds.iter().map(|round| (round.paths.as_str(), round)).collect()
    }
}

fn round_of<'a>(rounds: &HashMap<&str, &'a Round>, path: &str) -> Option<&'a Round> {
    let begin = path.rfind('-').and_then(|dash| path.get(..=dash))?;
    rounds.get(begin).copied()
}

/// When a request was sent and ended; of those that nobody knows of, when its round was.
fn span_of(rounds: &HashMap<&str, &Round>, path: &str) -> Option<Span> {
    let round = round_of(rounds, path)?;
    let call = round.calls.iter().flatten().find(|call| call.path == path);
    Some(call.map_or(round.span, |call| Span { from: call.began_ms, to: call.ended_ms }))
}

/// What does not fit, with what was done to the node at that time.
struct Problems<'a> {
    history: &'a History,
    all: Vec<String>,
}

impl<'a> Problems<'a> {
    fn new(history: &'a History) -> Self {
        Self { history, all: Vec::new() }
    }

    fn add(&mut self, text: String, span: Span) {
        let around = if self.all.len() < SHOWN { format!("\n{}", self.history.around(span)) } else { String::new() };
        self.all.push(text + &around);
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::What;
    use super::*;
    use crate::programs::load::Call;
    use crate::programs::now_ms;

    /// A request of an app that was answered just now, and went over two supervisors.
    const PATH: &str = "/v1/orders/app-0-1";
    const SENT: [&str; 2] = [
        r#"{"kind":"request","decision_id":"1","direction":"egress","workload":"x","path":"/v1/orders/app-0-1","verdict":"allow","status":200}"#,
        r#"{"kind":"request","decision_id":"2","direction":"ingress","workload":"service-a","src":"10.0.0.1:5","path":"/v1/orders/app-0-1","verdict":"allow","status":200}"#,
    ];
    const CONNECTION: &str = r#"{"kind":"connection","decision_id":"3","direction":"ingress","src":"10.0.0.1:5"}"#;

    fn logs(lines: &[&str]) -> Logs {
        Logs { of: vec![lines.iter().map(|line| serde_json::from_str(line).expect("a line")).collect()], broken: 0 }
    }

    /// Problems of records and of agreement, after a kill or without one.
    fn judge(lines: &[&str], is_killed: bool) -> [Vec<String>; 2] {
        let (history, now) = (History::begin(), now_ms());
        if is_killed {
            history.note(What::Kill(0), "killed".to_owned(), || Ok(())).expect("noted");
        }
        let call = Call { path: PATH.to_owned(), began_ms: now, ended_ms: now, is_late: false, error: None };
        let caller = CALLERS.iter().find(|caller| caller.name == "app").expect("a caller");
        let span = Span { from: now, to: now };
        let round = Round { caller, paths: "/v1/orders/app-0-".to_owned(), span, calls: Ok(vec![call]) };
        let journal = Journal { rounds: vec![round], streams: Vec::new() };
        let seen = BTreeSet::from([PATH.to_owned()]);
        let books = Books { journal: &journal, history: &history, app: seen.clone(), stub: seen };
        [books.records(&logs(lines)), books.agreement(&logs(lines))]
    }

    #[test]
    fn a_connection_without_a_line_is_found_unless_its_supervisor_was_killed() {
        let lines = [SENT[0], SENT[1], CONNECTION];
        assert_eq!(judge(&lines, false), [Vec::<String>::new(), Vec::new()]);
        assert!(judge(&SENT, false)[0][0].contains("10.0.0.1:5"));
        assert!(judge(&SENT, true)[0].is_empty());
        assert_eq!(judge(&[SENT[0], SENT[1], CONNECTION, CONNECTION], true)[0], ["2 lines connection of 3"]);
        let open = r#"{"kind":"open","decision_id":"4"}"#;
        let (close, lost) = (open.replace("open", "close"), open.replace("open", "lost"));
        assert_eq!(judge(&[open], true)[0], ["1 more beginnings than ends of stream 4"]);
        assert!(judge(&[open, &close], false)[0].is_empty() && judge(&[open, &lost], true)[0].is_empty());
        assert_eq!(judge(&[open, &close, &lost], true)[0], ["-1 more beginnings than ends of stream 4"]);
    }

    #[test]
    fn what_arrived_has_a_line_that_says_so_and_none_that_says_it_was_refused() {
        let unsaid = judge(&[SENT[0], CONNECTION], false)[1].clone();
        assert!(unsaid[0].contains("no line of ingress of service-a"), "{unsaid:?}");
        assert!(judge(&[SENT[0], CONNECTION], true)[1].is_empty());
        let refused = SENT[1].replace("allow", "deny").replace("200", "403");
        let refused = judge(&[SENT[0], &refused, CONNECTION], true)[1].clone();
        assert!(refused[0].contains("was refused at ingress of service-a, and arrived"), "{refused:?}");
    }
}
