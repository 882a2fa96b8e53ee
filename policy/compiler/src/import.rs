//! Converts legacy `allowed_callers` maps to rules.
//!
//! The maps only name callees and callers, so each rule opens the whole port and has no `http` block. The rules should
//! then be narrowed by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use nova_proto::ids::{InvalidIdError, PortName, RuleId, SpiffeId, TenantId, WorkloadId};
use serde::Deserialize;
use thiserror::Error;

use crate::rules::MAX_RULES;

/// A map from each callee to its allowed callers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedCallers(BTreeMap<String, Vec<String>>);

/// An error parsing an `allowed_callers` map.
#[derive(Debug, Error)]
#[error("invalid caller map: expected {{\"callee\": [\"caller\"]}}")]
pub struct ParseCallersError(#[from] serde_json::Error);

/// An error converting an `allowed_callers` map to rules.
#[derive(Debug, Error)]
pub enum ImportError {
    /// A name is not a valid ID.
    #[error(transparent)]
    InvalidId(#[from] InvalidIdError),
    /// A caller's SPIFFE ID (first field) does not name a workload of the tenant (second field).
    #[error("{0:?} is not a workload of tenant {1}")]
    ForeignCaller(String, String),
    /// The map has more pairs than a rules file may have rules.
    #[error("{0} pairs exceed the limit of {MAX_RULES} rules per file")]
    TooManyPairs(usize),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum CallersFile {
    Wrapped { allowed_callers: BTreeMap<String, Vec<String>> },
    Bare(BTreeMap<String, Vec<String>>),
}

impl AllowedCallers {
    /// Parses a map that is either at the top level or under `allowed_callers`.
    ///
    /// # Errors
    /// Fails unless `text` is a JSON object whose values are lists of strings.
    pub fn from_json(text: &str) -> Result<Self, ParseCallersError> {
        Ok(match serde_json::from_str(text)? {
            CallersFile::Wrapped { allowed_callers } => Self(allowed_callers),
            CallersFile::Bare(map) => Self(map),
        })
    }
}

/// Generates a rules file with one rule per pair, sorted by callee and caller.
///
/// # Errors
/// Returns an error for each invalid name, and one if there are too many pairs.
pub fn generate_rules(callers: &AllowedCallers, tenant: &str, port: &str) -> Result<String, Vec<ImportError>> {
    let mut diagnostics = Vec::new();
    record_error(&mut diagnostics, TenantId::new(tenant));
    record_error(&mut diagnostics, PortName::new(port));

    let mut pairs = BTreeSet::new();
    for (callee, callers) in &callers.0 {
        let callee = record_error(&mut diagnostics, WorkloadId::new(callee.as_str()));
        for caller in callers {
            let caller = record_error(&mut diagnostics, parse_caller(caller, tenant));
            pairs.extend(callee.clone().zip(caller).map(|(callee, caller)| (callee.to_string(), caller.to_string())));
        }
    }

    if pairs.len() > MAX_RULES {
        diagnostics.push(ImportError::TooManyPairs(pairs.len()));
    }
    if !diagnostics.is_empty() {
        return Err(diagnostics);
    }

    Ok(format_rules(&pairs, tenant, port))
}

/// Parses a caller given as a workload ID, or as a SPIFFE ID with the path `/t/<tenant>/w/<workload>`.
fn parse_caller(caller: &str, tenant: &str) -> Result<WorkloadId, ImportError> {
    let Some(rest) = caller.strip_prefix("spiffe://") else {
        return Ok(WorkloadId::new(caller)?);
    };

    let id = SpiffeId::new(caller)?;
    let path = rest.strip_prefix(id.trust_domain()).unwrap_or_default();
    let name = path.strip_prefix(&format!("/t/{tenant}/w/"));
    let name = name.ok_or_else(|| ImportError::ForeignCaller(caller.to_owned(), tenant.to_owned()))?;
    Ok(WorkloadId::new(name)?)
}

fn record_error<T>(diagnostics: &mut Vec<ImportError>, value: Result<T, impl Into<ImportError>>) -> Option<T> {
    value.map_err(|error| diagnostics.push(error.into())).ok()
}

fn format_rules(pairs: &BTreeSet<(String, String)>, tenant: &str, port: &str) -> String {
    let mut text = "# Imported from allowed_callers. Every rule opens its whole port: add http blocks.\n".to_owned();
    text += if pairs.is_empty() { "rules: []\n" } else { "rules:\n" };

    let mut used = BTreeSet::new();
    for (index, (callee, caller)) in pairs.iter().enumerate() {
        let preferred_id = format!("{caller}-to-{callee}");
        // Long names may exceed the ID limit, and IDs may collide: (`a-to`, `b`) yields the same one as (`a`, `to-b`).
        let id = match RuleId::new(preferred_id.as_str()) {
            Ok(id) if used.insert(preferred_id) => id.to_string(),
            _ => format!("imported-{index}"),
        };

        let _ = writeln!(
            text,
            "  - {{ id: {id}, tenant: {tenant:?}, from: {{ workload: {caller:?} }}, to: {{ workload: {callee:?}, port: {port:?} }} }}"
        );
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{CASE_WORKLOADS, data};

    #[test]
    fn reports_all_invalid_names() {
        assert!(AllowedCallers::from_json("[]").is_err() && AllowedCallers::from_json("{\"a\": \"b\"}").is_err());
        let callers =
            AllowedCallers::from_json(r#"{"Service": ["x"], "service-a": ["x y", "spiffe://n/t/u/w/x", "*"]}"#);
        let diagnostics = generate_rules(&callers.unwrap(), "t", "https").unwrap_err();
        assert_eq!(diagnostics.len(), 4, "{diagnostics:?}");
    }

    #[test]
    fn preserves_caller_pairs() {
        let map = r#"{"allowed_callers": {"service-a": ["x", "spiffe://n/t/t/w/x", "new"], "new": ["service-a"]}}"#;
        let rules = generate_rules(&AllowedCallers::from_json(map).unwrap(), "t", "https").unwrap();
        let compiled = data(&rules, CASE_WORKLOADS, "node-1").unwrap();
        let peers: Vec<_> = compiled.ingress["t/service-a"]["https"].peer.keys().collect();
        assert_eq!(peers, ["spiffe://n/t/t/w/new", "spiffe://n/t/t/w/x"]);
        assert!(compiled.egress["t/service-a"].exact.contains_key("new.t.nova:443"));
        assert_eq!(rules.matches("id: ").count(), 3, "{rules}");
    }

    #[test]
    fn generates_unique_rule_ids() {
        let long = "a".repeat(60);
        let map = format!(r#"{{"b-to-c": ["a"], "c": ["a-to-b", "{long}"]}}"#);
        let rules = generate_rules(&AllowedCallers::from_json(&map).unwrap(), "t", "https").unwrap();
        for id in ["a-to-b-to-c", "imported-1", "imported-2"] {
            assert!(rules.contains(&format!("id: {id},")), "{rules}");
        }
    }
}
