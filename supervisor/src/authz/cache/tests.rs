use std::collections::BTreeMap;

use nova_engine::data::NodeData;
use nova_engine::decision::Decision;
use nova_engine::input::Peer;
use nova_engine::path::CanonicalPath;
use nova_model::host::Host;

use super::*;
use crate::policy::active::testing::policy;

fn path(text: &str) -> CanonicalPath {
    CanonicalPath::parse(text.as_bytes()).unwrap()
}

fn request_input(source: &str, target: &str) -> Input {
    let host = Host::parse("a.example").unwrap();
    Input::egress_request(source, &host, 443, "GET", &path(target))
}

/// Returns a cache whose bundle has no workloads, so that it folds no paths.
fn new_cache() -> DecisionCache {
    let mut cache = DecisionCache::default();
    cache.sync_policy(Some(&policy(0, NodeData::default())));
    cache
}

fn insert(cache: &mut DecisionCache, endpoint: &str, input: &Input, decision: Decision) {
    let evaluation = Evaluation::new(cache.local.as_ref().unwrap(), input.clone(), decision);
    cache.insert(endpoint, input, &evaluation);
}

fn granted() -> Decision {
    let rule = DecisionReason::Rule;
    Decision { allow: true, rule_id: "r".into(), ..Decision::deny(rule) }
}

fn denied() -> Decision {
    Decision::deny(DecisionReason::L7Mismatch)
}

/// A client that requests a new path every time can evict only its own endpoint's entries.
#[test]
fn isolates_eviction() {
    let mut cache = new_cache();
    let others = request_input("b", "/v1");
    let own = request_input("x", "/v1");
    insert(&mut cache, "pod-b", &others, granted());
    insert(&mut cache, "pod-x", &own, granted());

    for n in 0..10 * MAX_ENTRIES {
        insert(&mut cache, "pod-x", &request_input("x", &format!("/{n}")), denied());
    }

    assert!(cache.get("pod-b", &others).is_some() && cache.get("pod-x", &own).is_some());
    for n in 0..10 * MAX_ENTRIES {
        insert(&mut cache, "pod-x", &request_input("x", &format!("/granted/{n}")), granted());
    }

    assert!(cache.get("pod-b", &others).is_some());
    assert!(cache.get("pod-x", &own).is_none(), "its own grants should have been evicted");
}

#[test]
fn enforces_size_limits() {
    let mut cache = new_cache();
    for n in 0..3 * MAX_ENTRIES {
        insert(&mut cache, "pod-x", &request_input("x", &format!("/{n}")), granted());
        insert(&mut cache, "pod-x", &request_input("x", &format!("/no/{n}")), denied());
        let decisions = &cache.endpoints["pod-x"];
        assert!(decisions.granted.len() <= MAX_ENTRIES && decisions.denied.len() <= MAX_ENTRIES);
    }

    let long = request_input("x", &format!("/{}", "a".repeat(MAX_INPUT_LEN)));
    insert(&mut cache, "pod-x", &long, granted());
    assert!(cache.get("pod-x", &long).is_none());

    let busy = request_input("busy", "/");
    insert(&mut cache, "pod-busy", &busy, granted());

    for n in 0..3 * MAX_ENDPOINTS {
        insert(&mut cache, &format!("pod-{n}"), &request_input("x", "/"), granted());
        assert!(cache.get("pod-busy", &busy).is_some(), "a recently used endpoint should stay cached");
        assert!(cache.endpoints.len() <= MAX_ENDPOINTS);
    }
}

#[test]
fn keys_on_input_endpoint_and_bundle() {
    let mut cache = new_cache();
    let first = policy(1, NodeData::default());
    let second = policy(2, NodeData::default());
    assert!(cache.sync_policy(Some(&first)).is_some());

    let input = request_input("x", "/v1");
    insert(&mut cache, "pod-x", &input, granted());
    let cached = cache.get("pod-x", &request_input("x", "/v1")).unwrap();
    assert!(*cached.input == input && *cached.decision() == granted());
    assert!(cache.get("pod-y", &input).is_none());

    let host = Host::parse("a.example").unwrap();
    for other in [
        Input::egress_request("x", &host, 443, "GET", &path("/v1/")),
        Input::egress_request("x", &host, 443, "PUT", &path("/v1")),
        Input::egress_request("x", &host, 444, "GET", &path("/v1")),
        Input::egress_request("y", &host, 443, "GET", &path("/v1")),
        input.opaque(),
        Input::clone(&input).with_upgrade("websocket"),
    ] {
        assert!(cache.get("pod-x", &other).is_none(), "{other:?}");
    }

    assert!(cache.sync_policy(Some(&first)).is_some());
    assert!(cache.get("pod-x", &input).is_some(), "the same bundle should keep the cache");
    assert_eq!(cache.sync_policy(Some(&second)).map(|policy| policy.serial()), Some(2));
    assert!(cache.get("pod-x", &input).is_none(), "a new bundle should clear the cache");

    insert(&mut cache, "pod-x", &input, denied());
    assert!(cache.sync_policy(None).is_none());
    assert!(cache.get("pod-x", &input).is_none(), "removing the bundle should clear the cache");
}

#[test]
fn new_id_hits_with_own_input() {
    let workloads = serde_json::json!({"t/x": {"tenant": "t", "spiffe_id": "spiffe://t/t/t/w/x"}});
    let data = NodeData { workloads: serde_json::from_value(workloads).unwrap(), ..NodeData::default() };

    let mut cache = DecisionCache::default();
    cache.sync_policy(Some(&policy(1, data)));
    insert(&mut cache, "pod-x", &request_input("t/x", "/1"), granted());

    let query = request_input("t/x", "/2");
    let hit = cache.get("pod-x", &query).unwrap();
    assert_eq!(*hit.input, query);

    let repeated = cache.get("pod-x", &query).unwrap();
    assert!(Arc::ptr_eq(&repeated.input, &hit.input), "a repeated path should reuse the input and its hash");
}

fn token_input(subject: &str, groups: &[&str]) -> Input {
    let peer = std::net::IpAddr::from([10, 0, 0, 1]);
    let request = Input::ingress_request("a", "https", &Peer::Anonymous, peer, "GET", &path("/v1"));
    let claims = BTreeMap::from([("groups".into(), groups.iter().copied().map(Arc::from).collect())]);
    let token = Token { issuer: "https://issuer.example".into(), subject: Some(subject.into()), claims };
    request.with_token(Arc::new(token))
}

#[test]
fn bounds_tokens_per_endpoint() {
    let mut cache = new_cache();
    let others = token_input("alice", &["dev"]);
    insert(&mut cache, "pod-b", &others, granted());

    for n in 0..3 * MAX_ENTRIES {
        insert(&mut cache, "pod-a", &token_input(&format!("user-{n}"), &["dev"]), granted());
        assert!(cache.endpoints["pod-a"].granted.len() <= MAX_ENTRIES);
    }
    assert!(cache.get("pod-b", &others).is_some());
}

#[test]
fn skips_large_tokens() {
    let mut cache = new_cache();
    for large in [token_input(&"a".repeat(MAX_TOKEN_SIZE), &[]), token_input("alice", &[""; 64])] {
        insert(&mut cache, "pod-a", &large, granted());
        assert!(cache.get("pod-a", &large).is_none());
    }
}

#[test]
fn skips_engine_errors() {
    let mut cache = new_cache();
    let input = request_input("x", "/v1");
    insert(&mut cache, "pod-x", &input, Decision::deny(DecisionReason::EngineError));
    assert!(cache.get("pod-x", &input).is_none());
}
