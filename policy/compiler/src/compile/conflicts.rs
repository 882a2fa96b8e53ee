//! Detects rules with the same source and external destination that differ in credential, TLS mode, CA, proxy or
//! request type, opaque rules that would bypass `app_credentials: deny`, and rules that give one host name two meanings.

use std::collections::BTreeMap;

use nova_engine::data::AppCredentials;

use super::budget::Problem;
use super::interner::Interner;
use crate::rules::{Destination, HostPattern, Rule};

/// A setting on which all rules of a pair must agree.
struct SharedSetting {
    name: &'static str,
    remedy: &'static str,
    value_of: fn(&Rule) -> Option<String>,
}

const SHARED_SETTINGS: [SharedSetting; 6] = [
    EXCLUSIVITY,
    SharedSetting { name: "credential", remedy: "use one credential per pair", value_of: credential },
    SharedSetting {
        name: "tls",
        remedy: "use one tls mode per destination",
        value_of: |rule| (!rule.entry.l4).then(|| format!("{:?} {}", rule.tls, rule.intercept)),
    },
    SharedSetting { name: "ca", remedy: "use one CA per destination", value_of: ca },
    SharedSetting { name: "via", remedy: "use one parent proxy per destination", value_of: via },
    SharedSetting {
        name: "request type",
        remedy: "use http or grpc for all rules of a destination",
        value_of: |rule| (!rule.entry.l4).then(|| rule.grpc.to_string()),
    },
];

/// Rules must also agree on interception if one's wildcard covers the other's host. The request path would select the
/// granting rule, so the app could not know whether its TLS is intercepted.
const INTERCEPTION: SharedSetting = SharedSetting {
    name: "tls",
    remedy: "use one tls mode per destination",
    value_of: |rule| (!rule.entry.l4).then(|| rule.intercept.to_string()),
};

/// For each caller, a host name is either one workload or an external host.
const CALLEE: SharedSetting =
    SharedSetting { name: "callee", remedy: "remove the name from `aliases`", value_of: callee };

/// An opaque rule takes precedence for a tunnel, in which the supervisor cannot see credentials.
const EXCLUSIVITY: SharedSetting = SharedSetting {
    name: "app_credentials",
    remedy: "give both rules an http block: a rule without one would bypass app_credentials: deny",
    value_of: |rule| (rule.entry.l4 || rule.app_credentials == AppCredentials::Deny).then(|| rule.entry.l4.to_string()),
};

/// The settings on which a wildcard must agree with the hosts below it.
const WILDCARD_SETTINGS: [SharedSetting; 2] = [INTERCEPTION, EXCLUSIVITY];

/// The tenant, the host or suffix, the port, and the index of a setting. After [`SHARED_SETTINGS`], each of
/// [`WILDCARD_SETTINGS`] has one index for wildcards and one for the hosts below them.
type Slot<'a> = (&'a str, &'a str, u16, usize);

/// The index of [`CALLEE`], whose slots have port 0.
const NAMED: usize = SHARED_SETTINGS.len() + 2 * WILDCARD_SETTINGS.len();

/// A value that a rule has for a setting.
struct Claim<'a> {
    setting: &'static SharedSetting,
    value: String,
    /// The slot in which the value is recorded.
    own: Slot<'a>,
    /// The slot in which no other value may be recorded for the same caller.
    opposite: Slot<'a>,
}

/// A [`Claim`] with an interned value and slots.
pub(super) struct InternedClaim {
    setting: &'static SharedSetting,
    value: usize,
    own: usize,
    opposite: usize,
}

/// The distinct values in one slot.
#[derive(Clone, Copy)]
enum Values {
    None,
    One(usize),
    Several,
}

/// The settings of the rules accepted so far.
pub(super) struct Conflicts<'a> {
    /// The values in each slot, over all rules. Callers are compared only where these differ, which is rare.
    values: Vec<Values>,
    /// The first rule with each value, by slot and caller.
    accepted: BTreeMap<(usize, usize), Vec<(usize, &'a Rule)>>,
}

impl InternedClaim {
    pub(super) fn all_of(rule: &Rule, slots: &mut Interner) -> Box<[Self]> {
        let text = |(tenant, host, port, setting): Slot<'_>| format!("{tenant} {host} {port} {setting}");
        let interned = claims(rule).into_iter().map(|claim| Self {
            setting: claim.setting,
            value: slots.intern(claim.value),
            own: slots.intern(text(claim.own)),
            opposite: slots.intern(text(claim.opposite)),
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
            let known = &mut values[claim.own];
            *known = if known.has_other_than(claim.value) { Values::Several } else { Values::One(claim.value) };
        }
        Self { values, accepted: BTreeMap::new() }
    }

    /// Accepts `rule`, unless one of its `claims` conflicts with an accepted rule for one of its `callers`.
    pub(super) fn add(&mut self, rule: &'a Rule, claims: &[InternedClaim], callers: &[usize]) -> Result<(), Problem> {
        let claims: Vec<_> =
            claims.iter().filter(|claim| self.values[claim.opposite].has_other_than(claim.value)).collect();

        for claim in &claims {
            let mut others =
                callers.iter().filter_map(|caller| self.accepted.get(&(claim.opposite, *caller))).flatten();
            if let Some((_, other)) = others.find(|(value, _)| *value != claim.value) {
                let file = if other.file == rule.file { String::new() } else { format!("{}, ", other.file) };
                let id = &other.entry.id;
                let line = other.position.line;
                let name = claim.setting.name;
                let message = format!(
                    "rule {id} ({file}line {line}) covers the same source and destination with a different {name}"
                );
                return Err((message, claim.setting.remedy));
            }
        }

        for (claim, caller) in claims.iter().flat_map(|claim| callers.iter().map(move |caller| (claim, *caller))) {
            let accepted = self.accepted.entry((claim.own, caller)).or_default();
            if accepted.iter().all(|(value, _)| *value != claim.value) {
                accepted.push((claim.value, rule));
            }
        }

        Ok(())
    }
}

fn claims(rule: &Rule) -> Vec<Claim<'_>> {
    let mut claims = external_claims(rule);
    let Some(value) = (CALLEE.value_of)(rule) else { return claims };

    let names = match &rule.to {
        Destination::External { host: HostPattern::Exact(host), .. } => vec![host.as_str()],
        _ => rule.callee_aliases(),
    };
    for name in names {
        let slot = (rule.tenant.as_str(), name, 0, NAMED);
        claims.push(Claim { setting: &CALLEE, value: value.clone(), own: slot, opposite: slot });
    }

    claims
}

fn external_claims(rule: &Rule) -> Vec<Claim<'_>> {
    let Destination::External { host, port, udp: false, .. } = &rule.to else { return Vec::new() };
    let name = match host {
        HostPattern::Exact(host) => host.as_str(),
        HostPattern::Suffix(suffix) => suffix.as_str(),
    };

    let claim = |setting: &'static SharedSetting, name, own, opposite| {
        let slot = |index| (rule.tenant.as_str(), name, *port, index);
        Some(Claim { setting, value: (setting.value_of)(rule)?, own: slot(own), opposite: slot(opposite) })
    };

    let shared = SHARED_SETTINGS.iter().enumerate().map(|(index, setting)| claim(setting, name, index, index));
    let mut claims: Vec<_> = shared.flatten().collect();

    for (index, setting) in WILDCARD_SETTINGS.iter().enumerate() {
        let wildcard = SHARED_SETTINGS.len() + 2 * index;
        let covered = wildcard + 1;

        // Suffixes are keyed with their leading dot.
        for (dot, _) in name.match_indices('.').filter(|(dot, _)| *dot > 0) {
            claims.extend(claim(setting, &name[dot..], covered, wildcard));
        }
        if name.starts_with('.') {
            claims.extend(claim(setting, name, wildcard, covered));
        }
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
    Some(rule.entry.credential.clone()).filter(|name| !name.is_empty())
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
