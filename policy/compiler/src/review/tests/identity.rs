//! Client certificates, tokens and `spiffe_id`.

use super::*;

const ENDPOINT: &str = ", endpoint: {url: 'https://auth.test/token', grant: jwt_bearer, scope: a b, ca: partner-ca}";
const PARTNER_CA: &str = "{name: partner-ca, pem_file: one.pem}";

/// Returns the base with the rule `api`, which has a certificate and a token, and the TCP rule `db`.
fn live() -> Spec {
    let credentials = format!(
        "credentials:
  - {{name: mesh, tenant: t, form: svid, hosts: [a.test], owner: o}}
  - {{name: cloud, tenant: t, form: bearer, hosts: [a.test], owner: o, token: {{audience: auth{ENDPOINT}}}}}"
    );

    let pair = "tenant: t, from: {workload: x}, to: {external: a.test";
    edit("credentials:", &credentials)
        .with_rule(&format!(
            "{{id: api, {pair}, port: 443}}, http: {{}}, credential: mesh, additional_credentials: [cloud]}}"
        ))
        .with_rule(&format!("{{id: db, {pair}, port: 6379}}, credential: mesh}}"))
}

fn details(live: &Spec, next: &Spec) -> Vec<String> {
    let held = review(&mut live.approved(), next).held;
    held.into_iter().flat_map(|held| held.risks).map(|risk| risk.detail).collect()
}

#[test]
fn holds_each_token_change() {
    for (from, to, key) in [
        ("form: svid", "form: certificate", "form"),
        (&format!(", token: {{audience: auth{ENDPOINT}}}"), "", "token"),
        ("audience: auth", "audience: vault", "token.audience"),
        (ENDPOINT, "", "token.endpoint"),
        ("auth.test", "evil.test", "token.endpoint.url"),
        ("auth.test", "auth.test:444", "token.endpoint.url"),
        ("/token", "/log", "token.endpoint.url"),
        ("jwt_bearer", "token_exchange", "token.endpoint.grant"),
        ("a b", "a", "token.endpoint.scope"),
        ("a b", "a b, client_id: c", "token.endpoint.client_id"),
        ("a b", "a b, audience: c", "token.endpoint.audience"),
        ("a b", "a b, resource: c", "token.endpoint.resource"),
        ("a b", "a b, via: c", "token.endpoint.via"),
        ("a b", "a b, addresses: [10.0.0.0/8]", "token.endpoint.addresses"),
        (", ca: partner-ca", "", "token.endpoint.ca"),
    ] {
        let next = live().edit(from, to);
        assert_eq!(details(&live(), &next), [format!("changes {key}")]);
        assert_eq!(details(&next, &live()), [format!("changes {key}")]);
    }
}

#[test]
fn holds_change_of_role() {
    let with_role = |role: &str| {
        let grant = format!("grant: web_identity, role_arn: 'arn:aws:iam::1:role/{role}'");
        let live = live().edit("grant: jwt_bearer, scope: a b", &grant);
        live.edit("cloud, tenant: t, form: bearer", "cloud, tenant: t, form: sigv4, region: r, service: s3")
    };

    assert_eq!(details(&with_role("reader"), &with_role("admin")), ["changes token.endpoint.role_arn"]);
}

#[test]
fn holds_each_spiffe_id_change() {
    for port in ["a.test, port: 443", "a.test, port: 6379"] {
        let with = |id: &str| match id {
            "(none)" => live(),
            id => live().edit(port, &format!("{port}, spiffe_id: {id}")),
        };

        for [old, new] in [["(none)", "spiffe://n/a"], ["spiffe://n/a", "spiffe://n/b"], ["spiffe://n/a", "(none)"]] {
            assert_eq!(details(&with(old), &with(new)), [format!("spiffe_id changes from {old} to {new}")]);
        }
    }
}

#[test]
fn approval_covers_additional_credentials() {
    let boss = signer("boss");
    let author = signer("author");
    let mut gate = live().without_rule("api").approved();

    let shown = review(&mut gate, &live()).held.remove(0);
    let approval = shown.approve(&boss.key, boss.id).unwrap();
    let check = |held: &Held| held.check(&approval, &boss.keys, BundleSigner::Key(&author.key));
    check(&shown).unwrap();

    let swapped = review(&mut gate, &live().edit("auth.test", "evil.test")).held.remove(0);
    assert!(matches!(check(&swapped), Err(ApprovalError::Stale)));
}

#[test]
fn rule_waits_for_shown_credential() {
    let rule = "{id: intern, tenant: t, from: {workload: y}, to: {external: a.test, port: 443}, http: {}, \
                credential: mesh, additional_credentials: [cloud]}";
    let next = live().edit("scope: a b", "scope: a").with_rule(rule);
    let mut gate = live().approved();

    let result = approve(&mut gate, &next, "rule/");
    assert!(in_force(&result, "intern").is_none());
    assert_eq!(result.held[1].waits_for.as_deref(), Some("credential/cloud"));

    assert_eq!(approve(&mut gate, &next, "").held, []);
}

#[test]
fn tracks_token_endpoint_ca() {
    let live = live().without_rule("partner");
    assert_eq!(kinds(&live, &live.clone().edit("one.pem", "two.pem")), ["ca_changed"]);

    // An invalid CA keeps its last form, and a removed one revokes the rule.
    for (replacement, is_kept) in [("{name: partner-ca}", true), ("", false)] {
        let next = live.clone().edit(PARTNER_CA, replacement);
        let result = review_proposal(&mut live.approved(), &next.lenient_proposal(), &next.table());
        assert_eq!(in_force(&result, "api").is_some(), is_kept);
    }
}

#[test]
fn token_waits_for_its_ca() {
    let next = live().without_rule("partner");
    let mut gate = next.clone().edit(PARTNER_CA, "").edit(", ca: partner-ca", "").approved();

    let result = approve(&mut gate, &next, "credential/");
    assert_eq!(result.held[0].waits_for.as_deref(), Some("external_ca/partner-ca"));
    assert!(in_force(&result, "api").is_some());

    assert_eq!(approve(&mut gate, &next, "").held, []);
}

#[test]
fn tcp_certificate_beside_wildcard() {
    let with = live().with_rule("{id: any, tenant: t, from: {workload: x}, to: {external: '*', port: 6379}}");
    let without = with.clone().without_rule("db");

    assert!(details(&without, &with).contains(&"sends credential mesh".to_owned()));

    // The wildcard carries only TLS, so it stays in force for its other hosts.
    assert_eq!(review(&mut with.approved(), &without).held, []);
}
