//! What the audit log says is in use: recorded calls are decided again, on both bundles.

use std::collections::{BTreeMap, BTreeSet};

use nova_bundle::VerifiedBundle;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::{Direction, Input, Phase};
use nova_engine::risk::{Found, Kind};
use serde_json::Value;
use thiserror::Error;

use super::flat::Names;

/// Most different calls that are decided again.
pub(super) const MAX_CALLS: usize = 200_000;

/// Pairs and calls that must go on working.
#[derive(Debug, Clone, Default)]
pub struct InUse {
    pairs: BTreeSet<String>,
    calls: BTreeMap<String, Input>,
    unfinished: usize,
}

/// Why a file is no list of what is in use.
#[derive(Debug, Error)]
pub enum InUseError {
    /// A line is neither an audit line nor a pair.
    #[error("line {0}: neither an audit line (JSON) nor a pair such as \"x -> service-a:https\"")]
    Line(usize),
    /// Nothing but half lines: it must not let everything be removed.
    #[error("no line is whole; give a longer piece of the audit log")]
    Unfinished,
    /// More than can be decided again.
    #[error("more than {MAX_CALLS} different calls; give a shorter piece of the audit log")]
    TooMany,
}

impl InUse {
    /// Reads audit lines, and pairs as a review prints them, one a line. Half lines, as killed processes leave them, are counted.
    ///
    /// # Errors
    /// At the first line that is neither, and when there is nothing but half lines.
    pub fn parse(text: &str) -> Result<Self, InUseError> {
        let mut all = Self::default();
        let lines = text.lines().map(str::trim).enumerate().filter(|(_, line)| !line.is_empty());
        for (index, line) in lines.clone() {
            let input = match serde_json::from_str::<Value>(line) {
                Ok(line) => allowed(&line).ok_or(InUseError::Line(index + 1))?,
                Err(_) if line.starts_with('{') => {
                    all.unfinished += 1;
                    None
                }
                Err(_) if line.contains(" -> ") => {
                    all.pairs.insert(line.to_owned());
                    None
                }
                Err(_) => return Err(InUseError::Line(index + 1)),
            };
            let Some(input) = input else { continue };
            all.calls.entry(serde_json::to_string(&input).unwrap_or_default()).or_insert(input);
            if all.calls.len() > MAX_CALLS {
                return Err(InUseError::TooMany);
            }
        }
        if all.unfinished > 0 && all.unfinished == lines.count() {
            return Err(InUseError::Unfinished);
        }
        Ok(all)
    }

    /// How many half lines were left out.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        self.unfinished
    }

    /// Whether the list has this pair by its name, with or without the port.
    pub(super) fn names(&self, pair: &str) -> bool {
        let without_port = pair.rsplit_once(':').map_or(pair, |(pair, _)| pair);
        self.pairs.contains(pair) || self.pairs.contains(without_port)
    }

    /// Calls that the live bundle allows and the next one denies.
    pub(super) fn lost(&self, live: &VerifiedBundle, next: &Policy, names: &Names, found: &mut Found) {
        // A live bundle of another layout cannot be asked: what was recorded as allowed then counts as allowed.
        let live = Policy::load(live.clone()).ok();
        let (mut before, mut after) = (Evaluator::new(), Evaluator::new());
        for input in self.calls.values() {
            let was = live.as_ref().map(|live| before.decide(live, &live.as_written(input)));
            let input = &next.as_written(input);
            let is = after.decide(next, input);
            if is.allow || was.as_ref().is_some_and(|was| !was.allow) {
                continue;
            }
            let rule = was.as_ref().map(|was| was.rule_id.to_string()).unwrap_or_default();
            found.add(
                Kind::RuleRemoved,
                pair(input, names),
                &rule,
                asked(input),
                format!("deny ({})", is.reason.as_str()),
            );
        }
    }
}

/// The call of an audit line, if it was allowed; nothing when it is no audit line.
fn allowed(line: &Value) -> Option<Option<Input>> {
    let is_allowed = ["allow", "would_deny"].contains(&line["verdict"].as_str()?);
    let input = Input::of_line(line).ok()?;
    Some(input.filter(|_| is_allowed))
}

fn pair(input: &Input, names: &Names) -> String {
    match input.direction() {
        Direction::Egress => {
            let (host, port) = (input.dest_host().unwrap_or_default(), input.dest_port().unwrap_or_default());
            format!("{} -> {}", input.workload(), names.destination(&format!("{host}:{port}")))
        }
        Direction::Ingress => {
            let peer = input.peer().map(|peer| names.identity(peer));
            let peer = peer.or_else(|| input.src_ip().map(str::to_owned)).unwrap_or_default();
            format!("{peer} -> {}:{}", input.workload(), input.port().unwrap_or_default())
        }
    }
}

/// Without the path: it would make a risk of every call.
fn asked(input: &Input) -> String {
    match input.phase() {
        Phase::Request => format!("in use: {}", input.method().unwrap_or_default()),
        Phase::Opaque => "in use: opaque bytes".to_owned(),
        Phase::Connect => "in use: connect".to_owned(),
    }
}
