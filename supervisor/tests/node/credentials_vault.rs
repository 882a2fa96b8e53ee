//! Credentials in a store: the real Vault between its operator and the node.

use nova_testkit::vault::Vault;
use nova_testkit::{POD_B, Node, NodeOptions, Upstream, POD_X, header, has_fields, wait_until};
use serde_json::json;

use crate::credentials_support::{CREDENTIALS, round_trip, send_request, get, plan, is_egress_request, rules, upstream};

const X_SECRET: &str = "store-value-of-x-4be1";
const B_SECRET: &str = "store-value-of-b-97d0";
/// b may call the host of `bearer` as well.
const B_BEARER_RULE: &str = "- {id: b-to-bearer, tenant: t, from: {workload: b}, http: {methods: [GET], paths: ['/v1/**']}, credential: bearer, \
                     to: {external: bearer.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}}\n";

/// x lists all credentials, b one of them.
fn vault_plan(vault: &Vault, extra_config: &str) -> NodeOptions {
    let plan = NodeOptions { rules: rules(B_BEARER_RULE), sections: vault.config_section(extra_config), ..plan() };
    plan.edit_endpoint("b", json!({"credentials": ["bearer"]}))
}

/// The token that a call of `pod` to bearer.test gets; none if it is refused.
fn injected_token(node: &Node, server: &Upstream, pod: &str) -> Option<String> {
    let status = round_trip(&mut node.connect_proxy(pod), &get("bearer.test", "/v1/x", "")).status;
    let authorization = || header(&server.received().pop()?, "authorization");
    if status == 200 { authorization()?.strip_prefix("Bearer ").map(str::to_owned) } else { None }
}

#[test]
#[ignore = "interop: needs Vault"]
fn injects_and_rotates_per_workload_secrets() {
    let vault = Vault::start();
    for (path, value) in [("t/x/bearer", X_SECRET), ("t/b/bearer", B_SECRET), ("t/service-a/bearer", "nobody-lists-it")] {
        vault.put_secret(path, json!({"value": value}));
    }
    vault.put_secret("t/x/aws", json!({"access_key_id": "AKIDEXAMPLE", "secret_access_key": "secret-of-aws"}));
    let node = Node::start_with(vault_plan(&vault, ""));
    let server = upstream(&node, "bearer");
    wait_until("x has its value", || injected_token(&node, &server, POD_X).as_deref() == Some(X_SECRET));
    wait_until("b has its own", || injected_token(&node, &server, POD_B).as_deref() == Some(B_SECRET));
    vault.put_secret("t/x/bearer", json!({"value": "store-value-of-x-new"}));
    wait_until("the new value goes out", || injected_token(&node, &server, POD_X).as_deref() == Some("store-value-of-x-new"));
    assert_eq!(injected_token(&node, &server, POD_B).as_deref(), Some(B_SECRET));
    let aws_server = upstream(&node, "aws");
    assert_eq!(send_request(&node, &get("aws.test", "/v1/x", "")).status, 200);
    assert!(aws_server.received()[0].contains("Credential=AKIDEXAMPLE/"));
    // What b does not list any more is not asked for, while x's is.
    let fetch_count = |path: &str| vault.request_counts().get(&format!("secret/data/nova/t/{path}")).copied().unwrap_or_default();
    let b_fetches_after_two_rounds = || {
        let before = fetch_count("x/bearer");
        wait_until("x's is asked for", || fetch_count("x/bearer") >= before + 2);
        fetch_count("b/bearer")
    };
    node.edit_endpoint("b", json!({"credentials": []}));
    wait_until("b may not use it", || injected_token(&node, &server, POD_B).is_none());
    let before = b_fetches_after_two_rounds();
    assert!(before > 0);
    assert_eq!(b_fetches_after_two_rounds(), before);
    assert_eq!(fetch_count("service-a/bearer"), 0, "no endpoint lists it");
}

#[test]
#[ignore = "interop: needs Vault"]
fn serves_cached_secret_until_max_stale() {
    let mut vault = Vault::start();
    vault.put_secret("t/x/bearer", json!({"value": X_SECRET}));
    let node = Node::start_with(vault_plan(&vault, "max_stale = \"12s\""));
    let server = upstream(&node, "bearer");
    wait_until("x has its value", || injected_token(&node, &server, POD_X).as_deref() == Some(X_SECRET));
    vault.stop();
    wait_until("the operator is told", || node.warnings().contains("has not confirmed for 12s are refused"));
    assert_eq!(injected_token(&node, &server, POD_X).as_deref(), Some(X_SECRET), "the last value");
    wait_until("it is too old", || injected_token(&node, &server, POD_X).is_none());
    let is_stale = |record: &serde_json::Value| is_egress_request(record) && record["detail"] == "credential_stale";
    wait_until("it is recorded", || !node.audit_matching(is_stale).is_empty());
    let record = node.audit_matching(is_stale).remove(0);
    assert!(
        has_fields(&record, &[("reason", "credential_unavailable"), ("credential", "bearer"), ("verdict", "deny")]),
        "{record}"
    );
    vault.spawn();
    wait_until("a sealed store is one that is away", || node.warnings().contains("unseal it"));
    vault.unseal();
    wait_until("the value is back", || injected_token(&node, &server, POD_X).as_deref() == Some(X_SECRET));
    wait_until("nobody is warned", || !node.warnings().contains("no answer of the store"));
}

#[test]
#[ignore = "interop: needs Vault"]
fn warns_about_missing_or_forbidden_path() {
    let vault = Vault::start();
    let deny = "path \"secret/data/nova/*\" { capabilities = [\"read\"] }
                path \"secret/data/nova/t/x/basic\" { capabilities = [\"deny\"] }";
    vault.admin_request("PUT", "sys/policies/acl/nova", json!({"policy": deny}));
    // It may not even ask about itself, which looks much like a token that is dead.
    let token_request = json!({"policies": ["nova"], "no_default_policy": true});
    let token = vault.admin_request("POST", "auth/token/create", token_request);
    vault.write_token(token["auth"]["client_token"].as_str().expect("a token"));
    for (name, ..) in CREDENTIALS.iter().filter(|(name, ..)| *name != "header") {
        vault.put_secret(&format!("t/x/{name}"), json!({"value": "hunter2\n\nhunter2"}));
    }
    let node = Node::start_with(vault_plan(&vault, ""));
    for warning in [
        "credential header of x.t: there is no secret/data/nova/t/x/header in the store",
        "credential basic of x.t: secret/data/nova/t/x/basic may not be read",
        "credential bearer of x.t: it cannot be used: a line break",
    ] {
        wait_until(warning, || node.warnings().contains(warning));
    }
    assert!(!node.warnings().contains("does not know the supervisor's token"), "{}", node.warnings());
    assert_eq!(send_request(&node, &get("header.test", "/v1/x", "")).status, 403);
    node.wait_for_record(|record| is_egress_request(record) && has_fields(record, &[("detail", "credential_missing"), ("credential", "header")]));
    assert!(!format!("{}{}", node.warnings(), node.log()).contains("hunter2"));
}

#[test]
#[ignore = "interop: needs Vault"]
fn oversized_secret_does_not_block_others() {
    let vault = Vault::start();
    // b's is asked for first.
    vault.put_secret("t/b/bearer", json!({"value": B_SECRET, "note": "n".repeat(300 * 1024)}));
    vault.put_secret("t/x/bearer", json!({"value": X_SECRET}));
    let node = Node::start_with(vault_plan(&vault, ""));
    let server = upstream(&node, "bearer");
    wait_until("x has its value", || injected_token(&node, &server, POD_X).as_deref() == Some(X_SECRET));
    wait_until("b's is named", || node.warnings().contains("credential bearer of b.t: it cannot be used: it has more than"));
    assert_eq!(injected_token(&node, &server, POD_B), None);
}

#[test]
#[ignore = "interop: needs Vault"]
fn renews_and_reloads_token_file() {
    let vault = Vault::start();
    vault.put_secret("t/x/bearer", json!({"value": X_SECRET}));
    let node = Node::start_with(vault_plan(&vault, ""));
    let server = upstream(&node, "bearer");
    wait_until("x has its value", || injected_token(&node, &server, POD_X).as_deref() == Some(X_SECRET));
    // Made when the node is there to renew it, however long its start took.
    let short_lived = vault.create_token("8s");
    vault.write_token(&short_lived);
    wait_until("the token lives longer than it was made for", || {
        let token = vault.admin_request("POST", "auth/token/lookup", json!({"token": short_lived}));
        let time = |name: &str| token["data"][name].as_u64().unwrap_or_default();
        time("last_renewal_time") >= time("creation_time") + 8
    });
    assert_eq!(injected_token(&node, &server, POD_X).as_deref(), Some(X_SECRET));
    vault.admin_request("POST", "auth/token/revoke", json!({"token": short_lived}));
    wait_until("the operator is told", || node.warnings().contains("does not know the supervisor's token"));
    assert_eq!(injected_token(&node, &server, POD_X).as_deref(), Some(X_SECRET), "the last value");
    let new_token = vault.create_token("1h");
    vault.write_token(&new_token);
    vault.put_secret("t/x/bearer", json!({"value": "behind-the-new-token"}));
    wait_until("the new token is used", || injected_token(&node, &server, POD_X).as_deref() == Some("behind-the-new-token"));
    let output = format!("{}{}", node.warnings(), node.log());
    assert!(!output.contains(&short_lived) && !output.contains(&new_token) && !output.contains(X_SECRET), "{output}");
}
