//! Reports rules for one pod and external destination that differ in credential, upstream TLS, server identity, proxy
//! or request type, and rules that give one host name two meanings.
//!
//! Both rules stay in force. A request that both allow gets the settings of the preferred one.

use std::collections::BTreeMap;

use nova_engine::condition::RuleEntry;
use nova_engine::data::UpstreamTls;
use nova_proto::ids::PodUid;

use super::budget::Problem;
use super::fleet::{Fleet, Replica};
use super::groups::Group;
use super::interner::Interner;
use crate::rules::pattern::Pattern;
use crate::rules::{Destination, HostPattern, Rule};

/// The only setting that may differ between rules for different requests, such as a token for reading and one for
/// writing.
const CREDENTIAL: &str = "credential";
/// Limits on the comparison of requests, which takes quadratic time. Beyond them, rules are assumed to overlap.
const MAX_COMPARED_RULES: usize = 16;
const MAX_COMPARED_PATHS: usize = 64;

/// A setting on which all rules of a pair should agree.
struct SharedSetting {
    name: &'static str,
    remedy: &'static str,
    value_of: fn(&Rule) -> Option<String>,
}

const SHARED_SETTINGS: [SharedSetting; 8] = [
    SharedSetting {
        name: CREDENTIAL,
        remedy: "use one credential per pair, or different methods or paths",
        value_of: credential,
    },
    SharedSetting { name: "client certificate", remedy: "use one certificate per pair", value_of: tcp_certificate },
    SharedSetting {
        name: "tls",
        remedy: "use one tls mode per destination",
        value_of: |rule| (!rule.entry.l4).then(|| format!("{:?}", rule.tls)),
    },
    SharedSetting { name: "tls mode", remedy: "use one tls mode per destination", value_of: tcp_tls },
    SharedSetting { name: "ca", remedy: "use one CA per destination", value_of: ca },
    SharedSetting { name: "spiffe_id", remedy: "use one SPIFFE ID per destination", value_of: spiffe_id },
    SharedSetting { name: "via", remedy: "use one parent proxy per destination", value_of: via },
    SharedSetting {
        name: "request type",
        remedy: "use http or grpc for all rules of a destination",
        value_of: |rule| (!rule.entry.l4).then(|| rule.grpc.to_string()),
    },
];

/// For each caller, a host name is either one workload or an external host.
const CALLEE: SharedSetting =
    SharedSetting { name: "callee", remedy: "remove the name from `aliases`", value_of: callee };

/// A value that a rule has for a setting.
struct Claim<'a> {
    setting: &'static SharedSetting,
    value: String,
    /// The host or suffix.
    host: &'a str,
    /// 0 if the setting applies to all ports.
    port: u16,
}

/// An interned [`Claim`].
#[derive(Clone)]
pub(super) struct InternedClaim {
    setting: &'static SharedSetting,
    value: usize,
    /// The tenant, the host, the port and the setting.
    slot: usize,
}

/// The distinct values in one slot.
#[derive(Clone, Copy)]
enum Values {
    None,
    One(usize),
    Several,
}

/// The settings of the rules added so far.
pub(super) struct Conflicts<'a> {
    /// The values in each slot, over all rules. Pods are compared only where these differ, which is rare.
    values: Vec<Values>,
    /// The first values, by slot and pod.
    earlier: BTreeMap<(usize, &'a PodUid), Vec<EarlierValue<'a>>>,
}

struct EarlierValue<'a> {
    value: usize,
    rule: &'a Rule,
}

impl InternedClaim {
    pub(super) fn all_of(rule: &Rule, slots: &mut Interner) -> Box<[Self]> {
        let interned = claims(rule).into_iter().map(|Claim { setting, value, host, port }| Self {
            setting,
            value: slots.intern(value),
            slot: slots.intern(format!("{} {host} {port} {}", rule.tenant, setting.name)),
        });
        interned.collect()
    }
}

impl Values {
    fn has_other_than(self, value: usize) -> bool {
        match self {
            Self::None => false,
            Self::One(own) => own != value,
            Self::Several => true,
        }
    }
}

impl<'a> Conflicts<'a> {
    /// Prepares for adding any of `claims`, which were created with `slots`.
    pub(super) fn new(claims: impl Iterator<Item = &'a InternedClaim>, slots: &Interner) -> Self {
        let mut values = vec![Values::None; slots.len()];
        for claim in claims {
            let known = &mut values[claim.slot];
            *known = if known.has_other_than(claim.value) { Values::Several } else { Values::One(claim.value) };
        }
        Self { values, earlier: BTreeMap::new() }
    }

    /// Adds the `claims` of `rule`, and returns their first conflict with an earlier rule for a pod of `callers`.
    pub(super) fn add(
        &mut self,
        rule: &'a Rule,
        claims: &[InternedClaim],
        callers: &Group,
        fleet: &'a Fleet,
    ) -> Option<Problem> {
        let mut conflict = None;
        let mut overlaps = BTreeMap::new();
        for claim in claims.iter().filter(|claim| self.values[claim.slot].has_other_than(claim.value)) {
            let capacity = if claim.setting.name == CREDENTIAL { MAX_COMPARED_RULES } else { 1 };

            let pods = callers.members.iter().flat_map(|member| fleet.pods(*member));
            for pod in pods.filter(|pod| callers.selects(&pod.workload)) {
                let earlier = self.earlier.entry((claim.slot, &pod.pod_uid)).or_default();
                let is_full = earlier.len() == capacity;

                if conflict.is_none() {
                    let mut others = earlier.iter().filter(|other| other.value != claim.value).map(|other| other.rule);
                    let other = others.find(|other| {
                        is_full
                            || *overlaps
                                .entry(&other.entry.id)
                                .or_insert_with(|| may_overlap(&rule.entry, &other.entry))
                    });
                    conflict = other.map(|other| describe(claim.setting, rule, other, pod));
                }

                if !is_full {
                    earlier.push(EarlierValue { value: claim.value, rule });
                }
            }
        }

        conflict
    }
}

/// Returns whether a request may match both rules.
fn may_overlap(left: &RuleEntry, right: &RuleEntry) -> bool {
    let has_any_method = left.methods.contains_key("*") || right.methods.contains_key("*");
    if !has_any_method && !left.methods.keys().any(|method| right.methods.contains_key(method)) {
        return false;
    }

    let left = Pattern::all_of(left);
    let right = Pattern::all_of(right);
    left.len().max(right.len()) > MAX_COMPARED_PATHS
        || left.iter().any(|path| right.iter().any(|other| path.overlaps(other)))
}

fn describe(setting: &SharedSetting, rule: &Rule, earlier: &Rule, pod: &Replica) -> Problem {
    let file = if earlier.file == rule.file { String::new() } else { format!("{}, ", earlier.file) };
    let preferred = if rule.preference() < earlier.preference() { rule } else { earlier };
    let message = format!(
        "rule {} ({file}line {}) covers the same source and destination with a different {}; a pod of {} matches both, \
         and uses rule {} for the requests that both allow",
        earlier.entry.id, earlier.position.line, setting.name, pod.workload.id, preferred.entry.id
    );
    (message, setting.remedy)
}

fn claims(rule: &Rule) -> Vec<Claim<'_>> {
    let mut claims = external_claims(rule);
    let Some(value) = (CALLEE.value_of)(rule) else { return claims };

    let names = match &rule.to {
        Destination::External { host: HostPattern::Exact(host), .. } => vec![host.as_str()],
        _ => rule.callee_aliases(),
    };
    for host in names {
        claims.push(Claim { setting: &CALLEE, value: value.clone(), host, port: 0 });
    }

    claims
}

fn external_claims(rule: &Rule) -> Vec<Claim<'_>> {
    let Destination::External { host, port, udp: false, .. } = &rule.to else { return Vec::new() };
    let name = match host {
        HostPattern::Exact(host) => host.as_str(),
        HostPattern::Suffix(suffix) => suffix.as_str(),
    };

    let mut claims = Vec::new();
    for setting in &SHARED_SETTINGS {
        claims.extend((setting.value_of)(rule).map(|value| Claim { setting, value, host: name, port: *port }));
    }

    claims
}

/// Returns an empty name for an external host.
fn callee(rule: &Rule) -> Option<String> {
    match &rule.to {
        Destination::Workload { workload, .. } => Some(format!("{}/{workload}", rule.callee_tenant())),
        Destination::External { .. } => Some(String::new()),
        _ => None,
    }
}

fn credential(rule: &Rule) -> Option<String> {
    Some(rule.entry.credential.clone()).filter(|name| !name.is_empty() && !rule.entry.l4)
}

/// Such a rule yields to the credentials of rules with an `http` block, so it can conflict only with its own kind.
fn tcp_certificate(rule: &Rule) -> Option<String> {
    rule.entry.is_tcp_certificate_rule().then(|| rule.entry.credential.clone())
}

/// Of two such rules, one gets all connections. A rule with a certificate leaves the app's own TLS to the other.
fn tcp_tls(rule: &Rule) -> Option<String> {
    (rule.entry.l4 && rule.entry.credential.is_empty()).then(|| rule.adds_tls().to_string())
}

fn spiffe_id(rule: &Rule) -> Option<String> {
    let id = rule.to.spiffe_id().map(ToString::to_string);
    (rule.tls == UpstreamTls::Originate).then(|| id.unwrap_or_default())
}

fn ca(rule: &Rule) -> Option<String> {
    let Destination::External { ca, .. } = &rule.to else { return None };
    (!rule.entry.l4).then(|| ca.clone().unwrap_or_default())
}

/// Returns an empty name for direct rules, so that they conflict with proxied ones.
fn via(rule: &Rule) -> Option<String> {
    let Destination::External { via, .. } = &rule.to else { return None };
    Some(via.clone().unwrap_or_default())
}
