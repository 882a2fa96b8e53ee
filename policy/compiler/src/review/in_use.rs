//! What the audit log says is in use: recorded calls are decided again, on both bundles.

use std::collections::{BTreeMap, BTreeSet};

use nova_bundle::VerifiedBundle;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::{Direction, Input, Phase};
use nova_engine::risk::{RiskSet, Kind};
use serde_json::Value;
use thiserror::Error;

use super::flat::DisplayNames;

/// Most different calls that are decided again.
pub(super) const MAX_CALLS: usize = 200_000;

/// Pairs and calls that must go on working.
#[derive(Debug, Clone, Default)]
pub struct InUse {
    pairs: BTreeSet<String>,
    calls: BTreeMap<String, Input>,
    truncated_lines: usize,
}

/// Why a file is no list of what is in use.
#[derive(Debug, Error)]
pub enum InUseError {
    /// A line is neither an audit line nor a pair.
    #[error("line {0}: neither an audit line (JSON) nor a pair such as \"x -> service-a:https\"")]
    InvalidLine(usize),
    /// Nothing but half lines: it must not let everything be removed.
    #[error("no line is whole; give a longer piece of the audit log")]
    AllTruncated,
    /// More than can be decided again.
    #[error("more than {MAX_CALLS} different calls; give a shorter piece of the audit log")]
    TooManyCalls,
}

impl InUse {
    /// Reads audit lines, and pairs as a review prints them, one a line. Half lines, as killed processes leave them, are counted.
    ///
    /// # Errors
    /// At the first line that is neither, and when there is nothing but half lines.
    pub fn parse(text: &str) -> Result<Self, InUseError> {
        let mut in_use = Self::default();
        let lines = text.lines().map(str::trim).enumerate().filter(|(_, line)| !line.is_empty());
        for (index, line) in lines.clone() {
            let input = match serde_json::from_str::<Value>(line) {
                Ok(record) => allowed_input(&record).ok_or(InUseError::InvalidLine(index + 1))?,
                Err(_) if line.starts_with('{') => {
                    in_use.truncated_lines += 1;
                    None
                }
                Err(_) if line.contains(" -> ") => {
                    in_use.pairs.insert(line.to_owned());
                    None
                }
                Err(_) => return Err(InUseError::InvalidLine(index + 1)),
            };
            let Some(input) = input else { continue };
            in_use.calls.entry(serde_json::to_string(&input).unwrap_or_default()).or_insert(input);
            if in_use.calls.len() > MAX_CALLS {
                return Err(InUseError::TooManyCalls);
            }
        }
        if in_use.truncated_lines > 0 && in_use.truncated_lines == lines.count() {
            return Err(InUseError::AllTruncated);
        }
        Ok(in_use)
    }

    /// How many half lines were left out.
    #[must_use]
    pub fn truncated_lines(&self) -> usize {
        self.truncated_lines
    }

    /// Whether the list has this pair by its name, with or without the port.
    pub(super) fn contains_pair(&self, pair: &str) -> bool {
        let without_port = pair.rsplit_once(':').map_or(pair, |(pair, _)| pair);
        self.pairs.contains(pair) || self.pairs.contains(without_port)
    }

    /// Calls that the live bundle allows and the next one denies.
    pub(super) fn report_revoked(&self, live: &VerifiedBundle, next: &Policy, names: &DisplayNames, risks: &mut RiskSet) {
        // A live bundle of another layout cannot be asked: what was recorded as allowed then counts as allowed.
        let live = Policy::load(live.clone()).ok();
        let (mut before, mut after) = (Evaluator::new(), Evaluator::new());
        for input in self.calls.values() {
            let old = live.as_ref().map(|live| before.decide(live, &live.to_bundle_domain(input)));
            let input = &next.to_bundle_domain(input);
            let new = after.decide(next, input);
            if new.allow || old.as_ref().is_some_and(|old| !old.allow) {
                continue;
            }
            let rule = old.as_ref().map(|old| old.rule_id.to_string()).unwrap_or_default();
            risks.add(
                Kind::RuleRemoved,
                format_pair(input, names),
                &rule,
                describe_call(input),
                format!("deny ({})", new.reason.as_str()),
            );
        }
    }
}

/// The call of an audit line, if it was allowed; nothing when it is no audit line.
fn allowed_input(record: &Value) -> Option<Option<Input>> {
    let is_allowed = ["allow", "would_deny"].contains(&record["verdict"].as_str()?);
    let input = Input::from_audit_record(record).ok()?;
    Some(input.filter(|_| is_allowed))
}

fn format_pair(input: &Input, names: &DisplayNames) -> String {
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
fn describe_call(input: &Input) -> String {
    match input.phase() {
        Phase::Request => format!("in use: {}", input.method().unwrap_or_default()),
        Phase::Opaque => "in use: opaque bytes".to_owned(),
        Phase::Connect => "in use: connect".to_owned(),
    }
}
