//! Explains a decision by listing, for each rule of the workload, which checks passed or failed.

mod forecast;
pub(crate) mod hints;
mod lookups;
mod ports;

use std::fmt;

use nova_audit::{Direction, Phase};
use nova_model::host::{Host, HostKind};
use serde::Serialize;

pub use self::forecast::{Forecast, ForecastVerdict, forecast};
use self::lookups::RuleLookups;
pub use crate::condition::Check;
use crate::condition::{self, ConditionScope};
use crate::data::{NodeData, bare_name};
use crate::decision::{Decision, DecisionReason};
use crate::engine::Policy;
use crate::input::Input;
use crate::path::{Ambiguity, INVALID_PATH};
use crate::transport::{HTTP_PORT, HTTPS_PORT};
use crate::{reference, suggest};

/// Maximum number of rules in an explanation.
const MAX_RULES: usize = 50;

/// A decision together with the checks that led to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The evaluated input.
    pub input: Input,
    /// Revision of the bundle used.
    pub revision: String,
    /// Serial number of the bundle used.
    pub serial: u64,
    /// The decision of the bundle's engine and site modules.
    pub decision: Decision,
    /// The workload's rules, candidates first, then by rank.
    pub rules: Vec<RuleEvaluation>,
    /// Number of rules dropped to limit the output.
    pub omitted: usize,
    /// Human-readable advice on how to allow the input. For an allowed one, any caveats.
    pub hint: String,
}

/// The result of evaluating one rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RuleEvaluation {
    /// Rule ID from the rules file.
    pub rule: String,
    /// Whether the rule applies to this source and destination pair.
    pub candidate: bool,
    /// Whether all checks passed.
    pub matches: bool,
    /// Whether the rule is in audit mode.
    pub audit: bool,
    /// The checks in evaluation order.
    pub tests: Vec<Check>,
    #[serde(skip)]
    rank: u32,
}

/// Explains the decision for `input`. The engine makes it, and the reference evaluator supplies the checks.
pub fn explain(policy: &Policy, input: &Input) -> Explanation {
    let data = policy.data();
    let candidates = reference::candidates(data, input);
    let decision = policy.preview(input);
    let checked = reference::under_site_modules(data, input);
    let mut rules: Vec<RuleEvaluation> =
        lookups::collect(data, input).values().map(|lookups| evaluate_rule(lookups, &checked)).collect();
    rules.sort_by_key(|rule| (!rule.candidate, rule.rank));
    let omitted = rules.len().saturating_sub(MAX_RULES);
    rules.truncate(MAX_RULES);

    let hint = rego_hint(data, input, &decision).unwrap_or_else(|| {
        let mut hints = Vec::from_iter(hints::inactive_rule_hint(data, input));
        if !decision.allow {
            hints.push(denial_hint(data, input, &decision));
            hints.extend(hints::upgrade_hint(data, input));
        }

        // The connect phase selects no rule. On port 443, it goes without saying that a tunnel carries TLS.
        if input.phase() == Phase::Connect && input.dest_port().is_some_and(|port| port != HTTPS_PORT) {
            let tunnel = input.opaque();
            hints.extend(hints::tls_required_hint(data, &tunnel, &reference::decide(data, &tunnel)));
        } else {
            hints.extend(hints::tls_required_hint(data, input, &decision));
        }
        hints.extend(hints::caveats(policy, input, &candidates, &decision));
        hints.join("; ")
    });

    let revision = policy.revision().to_owned();
    let serial = policy.serial();
    Explanation { input: input.clone(), revision, serial, decision, rules, omitted, hint }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match (self.decision.allow, self.decision.would_deny) {
            (true, true) => "ALLOW (audit mode: would deny)",
            (true, false) => "ALLOW",
            (false, _) => "DENY",
        };

        write!(f, "{verdict}  reason={}", self.decision.reason.as_str())?;
        if !self.decision.rule_id.is_empty() {
            write!(f, " rule={}", self.decision.rule_id)?;
        }
        if !self.decision.credential.is_empty() {
            write!(f, " credential={}", self.decision.credential)?;
        }

        writeln!(f, " revision={}", self.revision)?;
        if self.rules.is_empty() {
            writeln!(f, "no rule applies to this workload in this direction")?;
        }

        for rule in &self.rules {
            let status = match (rule.candidate, rule.matches) {
                (_, true) => "matches",
                (true, false) => "candidate",
                (false, false) => "other pair",
            };

            writeln!(f, "rule {} ({status}{})", rule.rule, if rule.audit { ", audit" } else { "" })?;
            for check in &rule.tests {
                let mark = if check.ok { "ok  " } else { "FAIL" };
                writeln!(f, "  {mark} {:<14} expected {}  actual {}", check.test, check.expected, check.actual)?;
            }
        }

        if self.omitted > 0 {
            writeln!(f, "and {} more rules for other pairs", self.omitted)?;
        }
        if !self.hint.is_empty() {
            writeln!(f, "{}", self.hint)?;
        }

        Ok(())
    }
}

/// Picks the lookup path that matched, or else the closest one, and appends the request checks.
fn evaluate_rule(lookups: &RuleLookups<'_>, input: &Input) -> RuleEvaluation {
    let rule = lookups.rule;
    let passed = |path: &&Vec<Check>| path.iter().filter(|check| check.ok).count();
    let best = lookups.paths.iter().find(|path| path.iter().all(|check| check.ok));
    let candidate = best.is_some();

    let mut checks = best.or_else(|| lookups.paths.iter().max_by_key(passed)).cloned().unwrap_or_default();
    if input.phase() == Phase::Opaque {
        let actual = if rule.l4 { "no http block" } else { "an http block" };
        checks.push(Check::new("opaque", "a rule without an http block", Some(actual), rule.l4));
        checks.extend(rule.filter_checks(input));
    }

    if input.phase() == Phase::Request {
        checks.extend(condition::checks(ConditionScope::Request, rule, input));
    }

    let matches = checks.iter().all(|check| check.ok);
    RuleEvaluation { rule: rule.id.clone(), candidate, matches, audit: rule.audit, tests: checks, rank: rule.rank }
}

/// Returns the cause of a decision that does not follow from the rules.
fn rego_hint(data: &NodeData, input: &Input, decision: &Decision) -> Option<String> {
    match (decision.reason, &decision.site_message) {
        (DecisionReason::EngineError, Some(error)) => return Some(format!("error in the site module {error}")),
        (DecisionReason::EngineError, None) => return Some("the bundle's Rego failed or exceeded its budget".into()),
        (_, Some(message)) => return Some(format!("denied by the site module {message}")),
        (_, None) => {}
    }

    let by_rules = reference::decide(data, input);
    if by_rules == *decision {
        return None;
    }

    let verdict = if decision.allow { "allowed" } else { "denied" };
    let other = if by_rules.allow { "allow" } else { "deny" };
    Some(format!("{verdict} by the bundle's Rego; the rules alone would {other} it ({})", by_rules.reason.as_str()))
}

fn is_public_name(host: &Host) -> bool {
    host.kind() == HostKind::Public && host.address().is_none()
}

fn format_destination(input: &Input) -> String {
    let host = input.dest_host().unwrap_or("(none)");
    let protocol = if input.is_udp() { "/udp" } else { "" };
    input.dest_port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}{protocol}"))
}

fn denial_hint(data: &NodeData, input: &Input, decision: &Decision) -> String {
    use crate::decision::DecisionReason as Reason;
    let workload = input.workload();
    let Some((key, entry)) = data.find(workload) else {
        if data.namesakes(workload).next().is_some() {
            return format!("several tenants have a workload {workload:?}: write TENANT/{workload}");
        }

        let suggestion = suggest::workload(workload, data).map(|name| format!(", or did you mean {name}?"));
        return format!(
            "workload {workload:?} is not in this bundle: add it to the workload table for this node{}",
            suggestion.unwrap_or_default()
        );
    };

    let workload = Some(bare_name(workload)).filter(|name| data.find(name).is_some()).unwrap_or(workload);
    match (decision.reason, input.direction()) {
        (Reason::NoGrant, Direction::Egress) => {
            if let Some(hint) = ports::egress_hint(data, entry, workload, input) {
                return hint;
            }

            let host = input.dest_host().unwrap_or_default();
            let suggestion = suggest::host(host, data).map(|suggestion| {
                format!("no rule in this bundle targets {host}: did you mean {suggestion}? Otherwise: ")
            });
            let mut remedy = format!("no rule from workload {workload} to {}: add one", format_destination(input));
            if input.dest_port() == Some(HTTP_PORT) && !input.is_udp() && input.host().is_some_and(is_public_name) {
                remedy += "; one for port 443 with an http block serves this call over TLS";
            }
            if input.dest_port().is_some() && ports::is_unknown_callee(data, entry, input) {
                remedy += &format!(" if {host} has that port");
            }
            suggestion.unwrap_or_default() + &remedy
        }
        (Reason::NoGrant, Direction::Ingress) => {
            if let Some(hint) = ports::ingress_hint(entry, key, input) {
                return hint;
            }

            let port = input.port().unwrap_or("(none)");
            let caller = input.peer().or(input.src_ip()).unwrap_or("this caller");
            let suggestion = input.peer().and_then(|peer| suggest::caller(peer, workload, data));
            let suggestion =
                suggestion.map(|suggestion| format!(", or did you mean {suggestion}?")).unwrap_or_default();
            format!("no rule from {caller} to port {port} of {workload}: add one{suggestion}")
        }
        (Reason::L7Mismatch, _) if has_no_canonical_path(input) => {
            let method = input.method().unwrap_or("the method");
            format!("the target has no canonical form, so {method} needs a rule for all paths, or one with `literal_paths`")
        }
        (Reason::L7Mismatch, _) => {
            let method = input.method().unwrap_or("the method");
            let path = input.path().unwrap_or("the path");
            let remedies = condition::ALL.iter().filter_map(|condition| condition.remedy(input));
            let hint = format!("a rule for this pair must list {method} {path}");
            remedies.fold(hint, |hint, remedy| format!("{hint}, with {remedy}"))
        }
        (Reason::EscapedSlash | Reason::EscapedPercent | Reason::EmptySegment, _) => {
            let ambiguities = Ambiguity::all_in(input.path().unwrap_or_default());
            let (options, descriptions): (Vec<_>, Vec<_>) = ambiguities
                .map(|ambiguity| (format!("`{}: true`", ambiguity.option()), ambiguity.description()))
                .unzip();
            let options = options.join(" and ");
            let descriptions = descriptions.join(" and ");
            format!(
                "a rule for this pair must have an http block with {options}, or restrict no path; all others deny {descriptions}"
            )
        }
        (Reason::NeedsMcpMessage, _) => {
            "the MCP message decides: append tool=NAME or mcp_method=NAME to the query".to_owned()
        }
        (Reason::McpMismatch, _) => hints::mcp_hint(input),
        (Reason::AppCredential, _) => {
            "the request has the app's own credential, so it needs a rule without `app_credentials: deny`".to_owned()
        }
        (Reason::GetBody, _) => "the request has a body, so it needs a rule without `get_body: deny`".to_owned(),
        (Reason::Ceiling, _) => {
            let name = data.exceeded_ceiling(input).map_or("", |ceiling| &ceiling.name);
            format!("the ceiling {name} forbids {}, so no rule can allow it", format_destination(input))
        }
        (Reason::BadPath, _) => {
            "the target has no canonical form: only a rule without `paths`, a credential, a filter or tools forwards it, \
             or one for an object store with `literal_paths: true`".to_owned()
        }
        (Reason::Malformed, _) => {
            "the method override is invalid: only a rule without `methods`, a credential, a filter or tools ignores it".to_owned()
        }
        (Reason::NeedsOpaqueGrant, Direction::Egress) => hints::tls_hint(data, input),
        (Reason::NeedsOpaqueGrant, _) => "an opaque stream needs a rule for this pair without an http block".to_owned(),
        _ => String::new(),
    }
}

/// Returns whether no pattern of an ordinary rule can match the path of `input`.
fn has_no_canonical_path(input: &Input) -> bool {
    input.path() == Some(INVALID_PATH) || reference::has_literal_path(input)
}
