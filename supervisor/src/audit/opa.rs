//! Mirrors decisions in OPA's decision log format, for collectors that consume it.
//!
//! Each decision produces one event, written along with its audit record. The event holds only the policy's result. The
//! outcome of the call is in the audit log, under the same ID.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::input::Input;
use nova_engine::reference;
use serde::Serialize;
use serde_json::Value;

use super::event::{AuditEvent, RecordKind, write_json_line};

/// The queried rule, in OPA's path notation.
const DECISION_PATH: &str = "nova/authz/decision";

pub(super) struct DecisionLogEncoder {
    labels: Labels,
    next_req_id: AtomicU64,
}

/// Labels that identify the deciding process.
#[derive(Serialize)]
struct Labels {
    /// A random ID that changes on every restart.
    id: String,
    node: String,
    version: &'static str,
}

/// A decision log event, with OPA's field names.
#[derive(Serialize)]
struct Event<'a> {
    labels: &'a Labels,
    decision_id: &'a str,
    bundles: Bundles<'a>,
    path: &'static str,
    input: MaskedInput<'a>,
    result: &'a Decision,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    erased: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    requested_by: String,
    timestamp: String,
    req_id: u64,
}

/// A decision input, with token data that no rule reads removed.
#[derive(Serialize)]
#[serde(untagged)]
enum MaskedInput<'a> {
    Whole(&'a Input),
    Masked(&'a Value),
}

#[derive(Serialize)]
struct Bundles<'a> {
    nova: Revision<'a>,
}

#[derive(Serialize)]
struct Revision<'a> {
    revision: &'a str,
}

impl DecisionLogEncoder {
    pub(super) fn new(node: &str) -> io::Result<Self> {
        let mut id = [0; 16];
        getrandom::fill(&mut id).map_err(|error| io::Error::other(error.to_string()))?;
        let labels = Labels { id: hex::encode(id), node: node.to_owned(), version: env!("CARGO_PKG_VERSION") };
        Ok(Self { labels, next_req_id: AtomicU64::new(1) })
    }

    /// Appends the event for `record` to `out`, if the policy was evaluated.
    pub(super) fn write(&self, record: &AuditEvent, out: &mut Vec<u8>) -> serde_json::Result<()> {
        let (Some((time, decision)), Some(input)) = (&record.decision, &record.input) else { return Ok(()) };
        // The event was already written with the `open` record.
        if record.kind == RecordKind::Close {
            return Ok(());
        }
        let (input, erased) = match record.masked_input.as_deref() {
            Some((masked, erased)) => (MaskedInput::Masked(masked), erased.clone()),
            None => (MaskedInput::Whole(input), Vec::new()),
        };
        let event = Event {
            labels: &self.labels,
            decision_id: &record.decision_id,
            bundles: Bundles { nova: Revision { revision: &record.revision } },
            path: DECISION_PATH,
            input,
            result: decision,
            erased,
            requested_by: record.src.map_or_else(|| record.endpoint.ip.to_string(), |src| src.to_string()),
            timestamp: humantime::format_rfc3339_nanos(*time).to_string(),
            req_id: self.next_req_id.fetch_add(1, Ordering::Relaxed),
        };
        write_json_line(&event, out)
    }
}

/// Removes the token's subject and claims unless a rule for its issuer reads them, and returns JSON pointers (RFC 6901)
/// to the removed values. Returns `None` if there is no token.
///
/// An input holds no other secrets, since it has no query, headers or body.
pub(super) fn mask(policy: &Policy, input: &Input) -> Option<(Value, Vec<String>)> {
    let token = input.token()?;
    let tables = reference::port_tables(policy.data(), input);
    let rules = tables.filter_map(|port| port.jwt.get(&*token.issuer)).flatten();
    let conditions: Vec<_> = rules.filter_map(|rule| rule.jwt.as_ref()).collect();
    let used_claims: BTreeSet<&str> =
        conditions.iter().flat_map(|condition| condition.claims.keys()).map(String::as_str).collect();
    let mut value = serde_json::to_value(input).unwrap_or_default();
    let mut erased = Vec::new();
    if conditions.iter().all(|condition| condition.subject.is_empty()) {
        erase(&mut value["jwt"], "subject", "/input/jwt", &mut erased);
    }
    for claim in token.claims.keys().filter(|claim| !used_claims.contains(&***claim)) {
        erase(&mut value["jwt"]["claims"], claim, "/input/jwt/claims", &mut erased);
    }
    Some((value, erased))
}

fn erase(object: &mut Value, name: &str, pointer: &str, erased: &mut Vec<String>) {
    if object.as_object_mut().and_then(|object| object.remove(name)).is_some() {
        erased.push(format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1")));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use nova_engine::data::{IngressPort, NodeData, RuleEntry, TokenEntry};
    use nova_engine::input::{Peer, Token};
    use nova_engine::path::CanonicalPath;
    use serde_json::json;

    use super::*;
    use crate::policy::active::testing::policy;

    const ISSUER: &str = "https://issuer.example";

    fn input_with_token(issuer: &str) -> Input {
        let claim = |name: &str| (Arc::from(name), vec![Arc::from(format!("secret of {name}"))]);
        let claims = BTreeMap::from(["group", "email", "a/b~c"].map(claim));
        let token = Token { issuer: issuer.into(), subject: Some("secret of sub".into()), claims };
        let path = CanonicalPath::parse(b"/v1").unwrap();
        let from = std::net::IpAddr::from([10, 0, 0, 1]);
        Input::ingress_request("t/a", "web", &Peer::Anonymous, from, "GET", &path).with_token(Arc::new(token))
    }

    fn rules(subject: &str) -> NodeData {
        let claims = BTreeMap::from([("group".to_owned(), BTreeMap::from([("staff".to_owned(), true)]))]);
        let condition = TokenEntry { issuer: ISSUER.to_owned(), subject: subject.to_owned(), claims };
        let rule = RuleEntry { id: "r".to_owned(), rank: 1, l4: true, jwt: Some(condition), ..RuleEntry::default() };
        let port = IngressPort { jwt: BTreeMap::from([(ISSUER.to_owned(), vec![rule])]), ..IngressPort::default() };
        let ingress = BTreeMap::from([("t/a".to_owned(), BTreeMap::from([("web".to_owned(), port)]))]);
        let workloads = json!({"t/a": {"tenant": "t", "spiffe_id": "spiffe://t/t/t/w/a"}});
        NodeData { ingress, workloads: serde_json::from_value(workloads).unwrap(), ..NodeData::default() }
    }

    fn masked(policy: &Policy, issuer: &str) -> (Value, Vec<String>) {
        mask(policy, &input_with_token(issuer)).unwrap()
    }

    #[test]
    fn masks_token_fields_unused_by_rules() {
        let (input, erased) = masked(&policy(1, rules("")), ISSUER);
        assert_eq!(input["jwt"], json!({"issuer": ISSUER, "claims": {"group": ["secret of group"]}}));
        assert_eq!(erased, ["/input/jwt/subject", "/input/jwt/claims/a~1b~0c", "/input/jwt/claims/email"]);
        let (input, erased) = masked(&policy(1, rules("alice")), ISSUER);
        assert_eq!((&input["jwt"]["subject"], erased.len()), (&json!("secret of sub"), 2));
        let (input, erased) = masked(&policy(1, rules("alice")), "https://other.example");
        assert_eq!(input["jwt"], json!({"issuer": "https://other.example", "claims": {}}));
        assert_eq!(erased.len(), 4, "{erased:?}");
        assert_eq!(input["path"], "/v1");
    }
}
