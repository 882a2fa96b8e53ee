//! Credentials from a secret store, tested against a real Vault server.

use nova_testkit::vault::Vault;
use nova_testkit::{Node, NodeOptions, POD_B, POD_X, Upstream, assert_fields, has_fields, header, wait_until};
use serde_json::json;

use super::support::{CREDENTIALS, get, is_egress_request, plan, rules, upstream};

const X_SECRET: &str = "store-value-of-x-4be1";
const B_SECRET: &str = "store-value-of-b-97d0";
/// A rule that also lets workload b call the host of the `bearer` credential.
const B_BEARER_RULE: &str = "- {id: b-to-bearer, tenant: t, from: {workload: b}, http: {methods: [GET], paths: ['/v1/**']}, credential: bearer, \
                     to: {external: bearer.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}}\n";

/// Returns a configuration in which x lists every credential and b lists only `bearer`.
fn vault_plan(vault: &Vault, extra_config: &str) -> NodeOptions {
    let sections = vault.config_section(extra_config);
    let plan = NodeOptions { rules: rules(B_BEARER_RULE), sections, log: "trace", ..plan() };
    plan.edit_endpoint("b", json!({"credentials": ["bearer"]}))
}

/// Returns the token injected into a request from `pod` to bearer.test, or `None` if the request is denied.
fn injected_token(node: &Node, server: &Upstream, pod: &str) -> Option<String> {
    let status = node.connect_proxy(pod).round_trip(get("bearer.test", "/v1/x", "")).status;
    let authorization = || header(&server.received().pop()?, "authorization");
    if status == 200 { authorization()?.strip_prefix("Bearer ").map(str::to_owned) } else { None }
}

#[track_caller]
fn wait_for_token(node: &Node, server: &Upstream, pod: &str, token: &str) {
    wait_until(&format!("{token} is injected"), || injected_token(node, server, pod).as_deref() == Some(token));
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn injects_and_rotates_per_workload_secrets() {
    let vault = Vault::start();
    for (path, value) in [("t/x/bearer", X_SECRET), ("t/b/bearer", B_SECRET), ("t/service-a/bearer", "unlisted-secret")]
    {
        vault.put_secret(path, json!({"value": value}));
    }

    vault.put_secret("t/x/aws", json!({"access_key_id": "AKIDEXAMPLE", "secret_access_key": "secret-of-aws"}));
    let node = Node::start_with(vault_plan(&vault, ""));
    let server = upstream(&node, "bearer");
    wait_for_token(&node, &server, POD_X, X_SECRET);
    wait_for_token(&node, &server, POD_B, B_SECRET);
    vault.put_secret("t/x/bearer", json!({"value": "store-value-of-x-new"}));
    wait_for_token(&node, &server, POD_X, "store-value-of-x-new");
    assert_eq!(injected_token(&node, &server, POD_B).as_deref(), Some(B_SECRET));

    let aws_server = upstream(&node, "aws");
    assert_eq!(node.send_egress(get("aws.test", "/v1/x", "")).status, 200);
    assert!(aws_server.received()[0].contains("Credential=AKIDEXAMPLE/"));

    // Once b stops listing the credential, its secret is no longer fetched, while x's still is.
    let fetch_count =
        |path: &str| vault.request_counts().get(&format!("secret/data/nova/t/{path}")).copied().unwrap_or_default();
    let b_fetches_after_two_rounds = || {
        let before = fetch_count("x/bearer");
        wait_until("x's secret is fetched twice", || fetch_count("x/bearer") >= before + 2);
        fetch_count("b/bearer")
    };

    node.edit_endpoint("b", json!({"credentials": []}));
    wait_until("b's secret is no longer fetched", || {
        let before = b_fetches_after_two_rounds();
        before > 0 && b_fetches_after_two_rounds() == before
    });

    // An earlier request could have been in progress, and would have been aborted.
    assert_eq!(injected_token(&node, &server, POD_B), None);
    assert_eq!(fetch_count("service-a/bearer"), 0, "unlisted secrets should not be fetched");
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn serves_cached_secret_until_max_stale() {
    let mut vault = Vault::start();
    vault.put_secret("t/x/bearer", json!({"value": X_SECRET}));
    let node = Node::start_with(vault_plan(&vault, "max_stale = \"12s\""));
    let server = upstream(&node, "bearer");
    wait_for_token(&node, &server, POD_X, X_SECRET);
    vault.stop();
    node.wait_for_warning("has not been refreshed for 12s");
    assert_eq!(injected_token(&node, &server, POD_X).as_deref(), Some(X_SECRET), "the cached secret should be used");

    wait_until("the cached secret expires", || injected_token(&node, &server, POD_X).is_none());
    let is_stale = |record: &serde_json::Value| is_egress_request(record) && record["detail"] == "credential_stale";
    wait_until("the denial is audited", || !node.audit_matching(is_stale).is_empty());
    let record = node.audit_matching(is_stale).remove(0);
    assert_fields(&record, &[("reason", "credential_unavailable"), ("credential", "bearer"), ("verdict", "deny")]);

    vault.spawn();
    node.wait_for_warning("unseal it");
    vault.unseal();
    wait_for_token(&node, &server, POD_X, X_SECRET);
    wait_until("the warning clears", || !node.warnings().contains("the store is unavailable"));
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn warns_about_missing_or_forbidden_path() {
    let vault = Vault::start();
    let deny = "path \"secret/data/nova/*\" { capabilities = [\"read\"] }
                path \"secret/data/nova/t/x/basic\" { capabilities = [\"deny\"] }";
    vault.admin_request("PUT", "sys/policies/acl/nova", json!({"policy": deny}));

    // Without the default policy the token cannot look itself up, which resembles a revoked token.
    let token_request = json!({"policies": ["nova"], "no_default_policy": true});
    let token = vault.admin_request("POST", "auth/token/create", token_request);
    vault.write_token(token["auth"]["client_token"].as_str().unwrap());

    for (name, ..) in CREDENTIALS.iter().filter(|(name, ..)| *name != "header") {
        vault.put_secret(&format!("t/x/{name}"), json!({"value": "hunter2\n\nhunter2"}));
    }

    let node = Node::start_with(vault_plan(&vault, ""));
    for warning in [
        "credential header of x.t: secret/data/nova/t/x/header does not exist in the store",
        "credential basic of x.t: permission denied for secret/data/nova/t/x/basic",
        "credential bearer of x.t: unusable: the value contains a line break",
    ] {
        node.wait_for_warning(warning);
    }

    assert!(!node.warnings().contains("the supervisor's token is no longer valid"), "{}", node.warnings());
    assert_eq!(node.send_egress(get("header.test", "/v1/x", "")).status, 403);

    node.wait_for_record(|record| {
        is_egress_request(record) && has_fields(record, &[("detail", "credential_missing"), ("credential", "header")])
    });
    assert!(!format!("{}{}", node.warnings(), node.log()).contains("hunter2"));
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn oversized_secret_does_not_block_others() {
    let vault = Vault::start();
    // b's secret is fetched first.
    vault.put_secret("t/b/bearer", json!({"value": B_SECRET, "note": "n".repeat(300 * 1024)}));
    vault.put_secret("t/x/bearer", json!({"value": X_SECRET}));
    let node = Node::start_with(vault_plan(&vault, ""));
    let server = upstream(&node, "bearer");
    wait_for_token(&node, &server, POD_X, X_SECRET);
    node.wait_for_warning("credential bearer of b.t: unusable: the value has more than");
    assert_eq!(injected_token(&node, &server, POD_B), None);
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn renews_and_reloads_token_file() {
    let vault = Vault::start();
    vault.put_secret("t/x/bearer", json!({"value": X_SECRET}));
    let node = Node::start_with(vault_plan(&vault, ""));
    let server = upstream(&node, "bearer");
    wait_for_token(&node, &server, POD_X, X_SECRET);

    // Create the short-lived token only after the node has started, so that a slow start cannot outlast it.
    let short_lived = vault.create_token("8s");
    vault.write_token(&short_lived);

    wait_until("the token is renewed beyond its initial TTL", || {
        let token = vault.admin_request("POST", "auth/token/lookup", json!({"token": short_lived}));
        let time = |name: &str| token["data"][name].as_u64().unwrap_or_default();
        time("last_renewal_time") >= time("creation_time") + 8
    });
    assert_eq!(injected_token(&node, &server, POD_X).as_deref(), Some(X_SECRET));

    vault.admin_request("POST", "auth/token/revoke", json!({"token": short_lived}));
    node.wait_for_warning("the supervisor's token is no longer valid");
    assert_eq!(injected_token(&node, &server, POD_X).as_deref(), Some(X_SECRET), "the cached secret should be used");

    let new_token = vault.create_token("1h");
    vault.write_token(&new_token);
    vault.put_secret("t/x/bearer", json!({"value": "behind-the-new-token"}));
    wait_for_token(&node, &server, POD_X, "behind-the-new-token");
    let output = format!("{}{}", node.warnings(), node.log());
    assert!(!output.contains(&short_lived) && !output.contains(&new_token) && !output.contains(X_SECRET), "{output}");
}
