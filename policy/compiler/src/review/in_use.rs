//! Detects revocation of access that is in use, by replaying audit records against both bundles.

use std::collections::{BTreeMap, BTreeSet};

use nova_bundle::VerifiedBundle;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::{Direction, Input, Phase};
use nova_engine::risk::{RiskKind, RiskSet};
use serde_json::Value;
use thiserror::Error;

use super::flat::DisplayNames;
use super::matcher::UDP_SUFFIX;

/// Maximum number of distinct inputs to replay.
pub(super) const MAX_CALLS: usize = 200_000;

/// The pairs and recorded calls that must keep working.
#[derive(Debug, Clone, Default)]
pub struct InUse {
    pairs: BTreeSet<String>,
    calls: BTreeMap<String, Input>,
    truncated_lines: usize,
}

/// An error parsing the `--in-use` file.
#[derive(Debug, Error)]
pub enum InUseError {
    /// A line is neither an audit record nor a pair.
    #[error("line {0}: expected an audit record (JSON) or a pair such as \"x -> service-a:https\"")]
    InvalidLine(usize),
    /// Every line is truncated. Accepting this would make all grants look unused.
    #[error("all lines are truncated; pass a longer audit log excerpt")]
    AllTruncated,
    /// There are too many distinct calls to replay.
    #[error("more than {MAX_CALLS} different calls; pass a shorter audit log excerpt")]
    TooManyCalls,
}

impl InUse {
    /// Parses one audit record, or one pair as printed by a review, per line.
    ///
    /// Truncated records, as left by killed processes, are counted and skipped.
    ///
    /// # Errors
    /// Fails on the first unrecognized line, if all lines are truncated, or if there are too many distinct calls.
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

    /// Returns the number of truncated lines that were skipped.
    pub fn truncated_lines(&self) -> usize {
        self.truncated_lines
    }

    /// Returns whether `pair` is listed, with or without its port.
    pub(super) fn contains_pair(&self, pair: &str) -> bool {
        let without_port = pair.rsplit_once(':').map_or(pair, |(pair, _)| pair);
        self.pairs.contains(pair) || self.pairs.contains(without_port)
    }

    /// Reports calls that the live bundle allows and the next one denies.
    pub(super) fn report_revoked(
        &self,
        live: &VerifiedBundle,
        next: &Policy,
        names: &DisplayNames,
        risks: &mut RiskSet,
    ) {
        // If the live bundle has another schema and cannot be loaded, rely on the recorded verdicts.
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
            let denial = format!("deny ({})", new.reason.as_str());
            risks.add(RiskKind::RuleRemoved, format_pair(input, names), &rule, describe_call(input), denial);
        }
    }
}

/// Returns the input of an audit record if it was allowed. The outer `None` means that the record is invalid.
fn allowed_input(record: &Value) -> Option<Option<Input>> {
    let is_allowed = ["allow", "would_deny"].contains(&record["verdict"].as_str()?);
    let input = Input::from_audit_record(record).ok()?;
    Some(input.filter(|_| is_allowed))
}

fn format_pair(input: &Input, names: &DisplayNames) -> String {
    match input.direction() {
        Direction::Egress => {
            let (host, port) = (input.dest_host().unwrap_or_default(), input.dest_port().unwrap_or_default());
            let destination = match (input.is_lookup(), input.is_udp()) {
                (true, _) => format!("{host} (dns)"),
                (_, true) => format!("{host}:{port}{UDP_SUFFIX}"),
                _ => names.destination(&format!("{host}:{port}")),
            };
            format!("{} -> {destination}", input.workload())
        }
        Direction::Ingress => {
            let peer = input.peer().map(|peer| names.identity(peer));
            let peer = peer.or_else(|| input.src_ip().map(str::to_owned)).unwrap_or_default();
            format!("{peer} -> {}:{}", input.workload(), input.port().unwrap_or_default())
        }
    }
}

/// Describes the call without its path, which would turn every call into a separate risk.
fn describe_call(input: &Input) -> String {
    match input.phase() {
        Phase::Request => format!("in use: {}", input.method().unwrap_or_default()),
        Phase::Opaque => "in use: opaque bytes".to_owned(),
        Phase::Connect => "in use: connect".to_owned(),
    }
}
