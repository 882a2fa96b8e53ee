//! Credentials in a store: the real Vault between its operator and the node.

use nova_testkit::vault::Vault;
use nova_testkit::{B, Node, Plan, Upstream, X, header, is, until};
use serde_json::json;

use crate::credentials_support::{ALL, answer, ask, get, plan, requests, rules, upstream};

const OF_X: &str = "store-value-of-x-4be1";
const OF_B: &str = "store-value-of-b-97d0";
/// b may call the host of `bearer` as well.
const B_TOO: &str = "- {id: b-to-bearer, tenant: t, from: {workload: b}, http: {methods: [GET], paths: ['/v1/**']}, credential: bearer, \
                     to: {external: bearer.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}}\n";

/// x lists all credentials, b one of them.
fn plan_of(vault: &Vault, more: &str) -> Plan {
    let plan = Plan { rules: rules(B_TOO), sections: vault.section(more), ..plan() };
    plan.edit_endpoint("b", json!({"credentials": ["bearer"]}))
}

/// The token that a call of `pod` to bearer.test gets; none if it is refused.
fn token_of(node: &Node, host: &Upstream, pod: &str) -> Option<String> {
    let status = answer(&mut node.proxy(pod), &get("bearer.test", "/v1/x", "")).status;
    let field = || header(&host.seen().pop()?, "authorization");
    if status == 200 { field()?.strip_prefix("Bearer ").map(str::to_owned) } else { None }
}

#[test]
#[ignore = "interop: needs Vault"]
fn each_workload_gets_its_own_value_and_a_new_one_with_the_next_request() {
    let vault = Vault::start();
    for (path, value) in [("t/x/bearer", OF_X), ("t/b/bearer", OF_B), ("t/service-a/bearer", "nobody-lists-it")] {
        vault.put(path, json!({"value": value}));
    }
    vault.put("t/x/aws", json!({"access_key_id": "AKIDEXAMPLE", "secret_access_key": "secret-of-aws"}));
    let node = Node::with(plan_of(&vault, ""));
    let host = upstream(&node, "bearer");
    until("x has its value", || token_of(&node, &host, X).as_deref() == Some(OF_X));
    until("b has its own", || token_of(&node, &host, B).as_deref() == Some(OF_B));
    vault.put("t/x/bearer", json!({"value": "store-value-of-x-new"}));
    until("the new value goes out", || token_of(&node, &host, X).as_deref() == Some("store-value-of-x-new"));
    assert_eq!(token_of(&node, &host, B).as_deref(), Some(OF_B));
    let signed = upstream(&node, "aws");
    assert_eq!(ask(&node, &get("aws.test", "/v1/x", "")).status, 200);
    assert!(signed.seen()[0].contains("Credential=AKIDEXAMPLE/"));
    // What b does not list any more is not asked for, while x's is.
    let asked = |path: &str| vault.asked().get(&format!("secret/data/nova/t/{path}")).copied().unwrap_or_default();
    let two_rounds = || {
        let before = asked("x/bearer");
        until("x's is asked for", || asked("x/bearer") >= before + 2);
        asked("b/bearer")
    };
    node.edit_endpoint("b", json!({"credentials": []}));
    until("b may not use it", || token_of(&node, &host, B).is_none());
    let before = two_rounds();
    assert!(before > 0);
    assert_eq!(two_rounds(), before);
    assert_eq!(asked("service-a/bearer"), 0, "no endpoint lists it");
}

#[test]
#[ignore = "interop: needs Vault"]
fn a_store_that_is_away_leaves_the_last_value_for_max_stale_and_then_a_reason() {
    let mut vault = Vault::start();
    vault.put("t/x/bearer", json!({"value": OF_X}));
    let node = Node::with(plan_of(&vault, "max_stale = \"12s\""));
    let host = upstream(&node, "bearer");
    until("x has its value", || token_of(&node, &host, X).as_deref() == Some(OF_X));
    vault.stop();
    until("the operator is told", || node.warnings().contains("has not confirmed for 12s are refused"));
    assert_eq!(token_of(&node, &host, X).as_deref(), Some(OF_X), "the last value");
    until("it is too old", || token_of(&node, &host, X).is_none());
    let stale = |line: &serde_json::Value| requests(line) && line["detail"] == "credential_stale";
    until("it is recorded", || !node.audit_that(stale).is_empty());
    let line = node.audit_that(stale).remove(0);
    assert!(
        is(&line, &[("reason", "credential_unavailable"), ("credential", "bearer"), ("verdict", "deny")]),
        "{line}"
    );
    vault.run();
    until("a sealed store is one that is away", || node.warnings().contains("unseal it"));
    vault.unseal();
    until("the value is back", || token_of(&node, &host, X).as_deref() == Some(OF_X));
    until("nobody is warned", || !node.warnings().contains("no answer of the store"));
}

#[test]
#[ignore = "interop: needs Vault"]
fn a_path_that_is_not_there_or_not_for_the_node_is_named() {
    let vault = Vault::start();
    let deny = "path \"secret/data/nova/*\" { capabilities = [\"read\"] }
                path \"secret/data/nova/t/x/basic\" { capabilities = [\"deny\"] }";
    vault.order("PUT", "sys/policies/acl/nova", json!({"policy": deny}));
    // It may not even ask about itself, which looks much like a token that is dead.
    let bare = json!({"policies": ["nova"], "no_default_policy": true});
    let bare = vault.order("POST", "auth/token/create", bare);
    vault.put_token(bare["auth"]["client_token"].as_str().expect("a token"));
    for (name, ..) in ALL.iter().filter(|(name, ..)| *name != "header") {
        vault.put(&format!("t/x/{name}"), json!({"value": "hunter2\n\nhunter2"}));
    }
    let node = Node::with(plan_of(&vault, ""));
    for told in [
        "credential header of x.t: there is no secret/data/nova/t/x/header in the store",
        "credential basic of x.t: secret/data/nova/t/x/basic may not be read",
        "credential bearer of x.t: it cannot be used: a line break",
    ] {
        until(told, || node.warnings().contains(told));
    }
    assert!(!node.warnings().contains("does not know the supervisor's token"), "{}", node.warnings());
    assert_eq!(ask(&node, &get("header.test", "/v1/x", "")).status, 403);
    node.audited_once(|line| requests(line) && is(line, &[("detail", "credential_missing"), ("credential", "header")]));
    assert!(!format!("{}{}", node.warnings(), node.log()).contains("hunter2"));
}

#[test]
#[ignore = "interop: needs Vault"]
fn a_secret_without_end_keeps_no_other_workload_from_its_own() {
    let vault = Vault::start();
    // b's is asked for first.
    vault.put("t/b/bearer", json!({"value": OF_B, "note": "n".repeat(300 * 1024)}));
    vault.put("t/x/bearer", json!({"value": OF_X}));
    let node = Node::with(plan_of(&vault, ""));
    let host = upstream(&node, "bearer");
    until("x has its value", || token_of(&node, &host, X).as_deref() == Some(OF_X));
    until("b's is named", || node.warnings().contains("credential bearer of b.t: it cannot be used: it has more than"));
    assert_eq!(token_of(&node, &host, B), None);
}

#[test]
#[ignore = "interop: needs Vault"]
fn a_token_from_a_file_is_renewed_and_another_one_is_taken_without_a_restart() {
    let vault = Vault::start();
    vault.put("t/x/bearer", json!({"value": OF_X}));
    let node = Node::with(plan_of(&vault, ""));
    let host = upstream(&node, "bearer");
    until("x has its value", || token_of(&node, &host, X).as_deref() == Some(OF_X));
    // Made when the node is there to renew it, however long its start took.
    let short = vault.token("8s");
    vault.put_token(&short);
    until("the token lives longer than it was made for", || {
        let token = vault.order("POST", "auth/token/lookup", json!({"token": short}));
        let time = |name: &str| token["data"][name].as_u64().unwrap_or_default();
        time("last_renewal_time") >= time("creation_time") + 8
    });
    assert_eq!(token_of(&node, &host, X).as_deref(), Some(OF_X));
    vault.order("POST", "auth/token/revoke", json!({"token": short}));
    until("the operator is told", || node.warnings().contains("does not know the supervisor's token"));
    assert_eq!(token_of(&node, &host, X).as_deref(), Some(OF_X), "the last value");
    let next = vault.token("1h");
    vault.put_token(&next);
    vault.put("t/x/bearer", json!({"value": "behind-the-new-token"}));
    until("the new token is used", || token_of(&node, &host, X).as_deref() == Some("behind-the-new-token"));
    let said = format!("{}{}", node.warnings(), node.log());
    assert!(!said.contains(&short) && !said.contains(&next) && !said.contains(OF_X), "{said}");
}
