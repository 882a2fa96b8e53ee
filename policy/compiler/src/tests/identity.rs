//! Client certificates, tokens and `spiffe_id`, from the rules file to the decision.

use nova_daemon::report::Report;
use nova_engine::data::{EgressTarget, NodeData};
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::explain::{ForecastVerdict, explain, forecast};
use nova_engine::input::{FilteredContent, Input};
use nova_engine::query::Query;
use nova_engine::transport::{TunnelRules, dial_target};
use nova_engine::{Evaluator, reference};
use serde_json::json;

use crate::compile::{Compiled, ceiling_warnings};
use crate::rules::RuleSet;
use crate::testing::{data, host, load_policy, path};

const WORKLOADS: &str = "trust_domain: n
endpoints: [{workload_id: x, tenant: t, pod_uid: p, workload_ip: 10.0.0.1}]
";
const DEFINITIONS: &str = "
external_cas: [{name: p, pem_file: p}, {name: partner, federated: true}]
credentials:
- {name: mesh, form: svid, hosts: [a.test], owner: o}
- {name: bank, form: certificate, hosts: [a.test], owner: o}
- {name: key, form: basic, hosts: [a.test], owner: o}
- name: cloud
  form: bearer
  hosts: [a.test]
  owner: o
  token:
    audience: auth
    endpoint: {url: 'https://Auth.test:8443/v1/token', grant: jwt_bearer, client_id: c, scope: a b, audience: d,
               resource: r, ca: p, addresses: [10.1.0.0/16], via: corp}
rules:
";
const TCP: &str = "to: {external: a.test, port: 443}, credential: mesh";
const TOKEN: &str = "to: {external: a.test, port: 443}, http: {paths: [/a]}, credential: cloud";
const PUBLIC: &str = "to: {external: '*', port: 443}";

/// Returns a file whose rules have the IDs `r0`, `r1` and so on.
fn file(rules: &[&str]) -> String {
    let mut text = DEFINITIONS.to_owned();
    for (index, keys) in rules.iter().enumerate() {
        text += &format!("- {{id: r{index}, tenant: t, from: {{workload: x}}, {keys}}}\n");
    }
    text
}

fn compile(rules: &[&str]) -> Result<NodeData, Report> {
    data(&file(rules), WORKLOADS, "n")
}

fn parse(rules: &[&str]) -> RuleSet {
    let load = |_: &str| Ok(include_bytes!("../../tests/data/partner-ca.pem").to_vec());
    crate::rules::parse("", &file(rules), false, &load).unwrap()
}

fn stream() -> Input {
    Input::egress_opaque("t/x", &host("a.test"), 443)
}

fn get(target: &str) -> Input {
    stream().request("GET", &path(target))
}

fn decide(data: &NodeData, input: &Input) -> Decision {
    let decision = Evaluator::new().decide(&load_policy(data), input);
    assert_eq!(decision, reference::decide(data, input));
    decision
}

fn target(data: &NodeData, input: &Input) -> EgressTarget {
    dial_target(data, input, &decide(data, input)).unwrap()
}

#[test]
fn dedicated_data_has_token_and_its_ca() {
    let compiled = compile(&[&format!("{TCP}, http: {{}}, additional_credentials: [cloud]")]).unwrap();
    let policy = load_policy(&compiled);
    let data = policy.data().clone().restrict_to("t/x");

    let endpoint = json!({
        "host": "auth.test", "port": 8443, "path": "/v1/token", "grant": "jwt_bearer", "client_id": "c", "scope": "a b",
        "audience": "d", "resource": "r", "ca": "p", "addresses": ["10.1.0.0/16"], "via": "corp",
    });
    assert_eq!(json!(data.credentials["cloud"].token), json!({"audience": "auth", "endpoint": endpoint}));
    assert!(data.external_cas.contains_key("p"));

    assert!(!decide(&compiled, &Input::egress_connect("t/x", &host("auth.test"), 8443)).allow);
}

#[test]
fn rejects_invalid_token_sources() {
    for (from, to, expected) in [
        ("https://", "http://", "must use https://"),
        ("Auth.test", "u:p@auth.test", "user name"),
        ("Auth.test", "10.0.0.9", "not an IP address"),
        ("Auth.test", "[::1]", "not an IP address"),
        ("Auth.test", "*.auth.test", "wildcard"),
        ("Auth.test", "metadata.google.internal", "metadata service"),
        ("Auth.test", "auth.t.nova", "are workloads"),
        ("8443", "0", "port"),
        ("/token", "/token?a=b", "query"),
        ("/token", "/to ken", "percent-encoded"),
        ("grant: jwt_bearer,", "", "grant"),
        ("jwt_bearer", "password", "grant"),
        ("scope:", "scopes:", "unknown key"),
        ("a b", "\"a\\nb\"", "not printable"),
        ("audience: auth", "", "audience"),
        ("form: bearer", "form: svid", "token does not apply to form svid"),
        ("10.1.0.0", "169.254.0.0", "link-local and metadata"),
        ("10.1.0.0", "127.0.0.0", "loopback"),
        ("ca: p", "ca: none", "unknown external CA \"none\" in the token endpoint"),
        ("ca: p", "ca: partner", "cannot authenticate the token endpoint"),
    ] {
        let report = data(&file(&[TOKEN]).replace(from, to), WORKLOADS, "n").expect_err(to);
        assert!(report.problems.iter().any(|problem| problem.message.contains(expected)), "{to}: {report}");
    }
}

#[test]
fn rejects_invalid_sts_sources() {
    const FORM: &str = "form: sigv4, region: eu-west-1, service: s3";
    const GRANT: &str = "grant: web_identity, role_arn: 'arn:aws:iam::1:role/a'";
    let endpoint = format!(", endpoint: {{url: 'https://sts.test', {GRANT}}}");
    let declaration = format!("- {{name: aws, {FORM}, hosts: [a.test], owner: o, token: {{audience: a{endpoint}}}}}");

    let valid = file(&[&TOKEN.replace("cloud", "aws")]).replace("rules:", &format!("{declaration}\nrules:"));
    assert!(!data(&valid, WORKLOADS, "n").unwrap().credentials["aws"].is_stored());

    for (from, to, expected) in [
        (FORM, "form: bearer", "web_identity provides AWS keys"),
        (FORM, "form: header, header: h", "web_identity provides AWS keys"),
        (GRANT, "grant: jwt_bearer", "sigv4 needs AWS keys"),
        (&endpoint, "", "sigv4 needs AWS keys"),
        (GRANT, "grant: web_identity", "role_arn"),
        ("arn:aws:iam::1:role/a", "a", "not an ARN"),
        ("web_identity", "web_identity, scope: a", "scope does not apply"),
        ("web_identity", "web_identity, audience: a", "audience does not apply"),
        ("client_id: c", "role_arn: 'arn:a'", "applies only to grant web_identity"),
    ] {
        let report = data(&valid.replace(from, to), WORKLOADS, "n").expect_err(to);
        assert!(report.problems.iter().any(|problem| problem.message.contains(expected)), "{to}: {report}");
    }
}

#[test]
fn rejects_misplaced_identity_keys() {
    let local = "spiffe_id: spiffe://n/a";
    let to = "to: {external: a.test, port: 443";
    for (rule, expected) in [
        (format!("{TCP}, additional_credentials: [bank]"), "both client certificates"),
        (format!("{TCP}, additional_credentials: [cloud]"), "requires an http block"),
        (format!("{TOKEN}, additional_credentials: [mesh, key]"), "cannot share a rule"),
        (format!("{TCP}, tls: passthrough"), "TLS that the supervisor originates"),
        (format!("{TCP}, http: {{}}, tls: none"), "plaintext"),
        (format!("{TCP}, sni: optional"), "sni does not apply"),
        (format!("{PUBLIC}, credential: mesh"), "wildcard host"),
        (TCP.replace("a.test", "b.test"), "may not be sent"),
        (format!("{to}, {local}}}, tls: passthrough"), "spiffe_id is verified only"),
        (format!("{to}, {local}, protocol: udp}}"), "does not apply to protocol udp"),
        (format!("{to}, {local}, ca: p}}"), "cannot issue identities in the local trust domain"),
        (format!("{to}, spiffe_id: spiffe://partner/a}}"), "outside the local trust domain"),
        (format!("{to}, spiffe_id: 'spiffe://n/*'}}"), "spiffe_id: "),
        (format!("{to}, ca: partner}}, http: {{}}"), "cannot authenticate a host"),
        (format!("to: {{external: '*', port: 443, {local}}}"), "does not apply to any public host"),
        (format!("to: {{host_service: db, port: 443, {local}}}"), "only applies to an external host"),
    ] {
        let report = compile(&[&rule]).expect_err(&rule);
        assert!(report.problems.iter().any(|problem| problem.message.contains(expected)), "{rule}: {report}");
    }
}

#[test]
fn spiffe_id_implies_tls() {
    for keys in ["spiffe_id: spiffe://n/a", "ca: partner, spiffe_id: spiffe://partner/a"] {
        let data = compile(&[&format!("to: {{external: a.test, port: 443, {keys}}}")]).unwrap();
        let target = target(&data, &stream());

        assert!(target.originates_tls());
        assert!(keys.ends_with(target.spiffe_id().unwrap().as_str()));
    }
}

#[test]
fn unverifiable_id_is_not_left_to_wildcard() {
    let table = nova_model::parse("", WORKLOADS).unwrap();
    for keys in ["ca: p, spiffe_id: spiffe://n/a", "spiffe_id: spiffe://partner/a"] {
        let invalid = format!("to: {{external: a.test, port: 443, {keys}}}");
        let compiled = Compiled::new(&parse(&[PUBLIC, &invalid]), &table);

        assert_eq!(compiled.problems().len(), 1, "{keys}");
        assert!(target(&compiled.node_data("n"), &stream()).spiffe_id().is_some());
    }
}

#[test]
fn reports_passthrough_beside_spiffe_id() {
    let rules = ["to: {external: a.test, port: 443}", "to: {external: a.test, port: 443, spiffe_id: spiffe://n/a}"];
    let conflict = compile(&rules).unwrap_err();
    assert!(conflict.problems[0].message.contains("different tls mode"), "{conflict}");
}

#[test]
fn credentials_conflict_only_on_shared_requests() {
    let rule =
        |http: &str, name: &str| format!("to: {{external: a.test, port: 443}}, http: {{{http}}}, credential: {name}");
    let unrelated = rule("paths: [/other]", "cloud");
    let first = rule("methods: [GET], paths: ['/a/**']", "cloud");

    for (http, is_valid) in [
        ("methods: [POST], paths: [/a/b]", true),
        ("paths: [/b]", true),
        ("paths: ['/*/b']", false),
        ("methods: [GET]", false),
    ] {
        assert_eq!(compile(&[&unrelated, &first, &rule(http, "mesh")]).is_ok(), is_valid, "{http}");
    }
}

#[test]
fn tcp_certificate_yields_to_injection() {
    let private = TCP.replace("443", "443, addresses: [10.0.0.0/8]");
    let data = compile(&[&private, TOKEN]).unwrap();

    assert_eq!(&*decide(&data, &get("/a")).credential, "cloud");
    assert_eq!(&*decide(&data, &get("/b")).credential, "mesh");
    assert_eq!(&*decide(&data, &stream()).credential, "mesh");
    assert!(TunnelRules::new(&data, &stream()).inspects());

    let conflict = compile(&[TCP, &TCP.replace("mesh", "bank")]).unwrap_err();
    assert!(conflict.problems[0].message.contains("different client certificate"), "{conflict}");
}

#[test]
fn tcp_certificate_leaves_app_tls() {
    let app_tls = stream().carrying(FilteredContent::AppTls);
    assert_eq!(decide(&compile(&[TCP]).unwrap(), &app_tls).reason, DecisionReason::NeedsOpaqueGrant);

    let data = compile(&[PUBLIC, TCP]).unwrap();
    assert!(target(&data, &stream()).originates_tls());
    assert!(target(&data, &app_tls).is_any_host());
}

#[test]
fn tcp_certificate_keeps_interception() {
    let passing = "to: {external: a.test, port: 443}";
    let intercepting = "to: {external: a.test, port: 443}, http: {}, tls: intercept";

    for (rules, expected) in [([TCP, passing, intercepting], false), ([TCP, intercepting, passing], true)] {
        assert_eq!(TunnelRules::new(&compile(&rules).unwrap(), &stream()).intercepts(), expected);
    }
}

#[test]
fn audit_mode_borrows_no_certificate() {
    let rules = file(&[&format!("{TOKEN}, additional_credentials: [mesh]")]);
    let data = data(&rules, &format!("{WORKLOADS}tenants: {{t: {{audit: true}}}}"), "n").unwrap();

    assert_eq!(target(&data, &get("/a")).additional_credentials(), ["mesh"]);
    assert!(target(&data, &get("/b")).additional_credentials().is_empty());
}

#[test]
fn app_tls_belongs_to_opaque_input() {
    let app_tls = stream().carrying(FilteredContent::AppTls);
    assert_eq!(serde_json::from_value::<Input>(json!(app_tls)).unwrap(), app_tls);
    assert_ne!(app_tls.audit_hash().to_string(), stream().audit_hash().to_string());

    for (input, content) in [(get("/"), "app_tls"), (stream().connect(), "app_tls"), (stream(), "get_body")] {
        let mut written = json!(input);
        written["carries"] = json!([content]);
        assert!(serde_json::from_value::<Input>(written).is_err(), "{input:?}");
    }
}

#[test]
fn explains_refused_app_tls() {
    let policy = load_policy(&compile(&[TCP]).unwrap());
    let query: Query = "x -> https://a.test/".parse().unwrap();
    let input = query.inputs(&policy, &|_| Vec::new()).unwrap().remove(0);

    let explained = explain(&policy, &input);
    assert!(!explained.decision.allow && !explained.rules[0].matches, "{explained}");

    let record = serde_json::from_value(json!({"verdict": "deny", "reason": "needs_opaque_grant"})).unwrap();
    for input in [input.connect(), input] {
        let now = forecast(&policy, &input, &record);
        assert!(now.verdict == ForecastVerdict::Deny && now.hint.contains("must send plaintext"), "{now:?}");
    }
}

#[test]
fn hint_repeats_identity_keys() {
    let rule = format!("{TOKEN}, additional_credentials: [mesh]").replace("443", "443, spiffe_id: spiffe://n/a");
    let hint = explain(&load_policy(&compile(&[&rule]).unwrap()), &get("/b")).hint;
    assert!(hint.contains("`additional_credentials: [mesh]`, `spiffe_id: spiffe://n/a`"), "{hint}");
}

#[test]
fn warns_of_forbidden_token_endpoint() {
    for (denied, expected) in [("external: auth.test", 1), ("cidr: 10.0.0.0/8", 1), ("external: other.test", 0)] {
        let table = format!("{WORKLOADS}tenants: {{t: {{ceilings: [{{name: c, deny: [{{{denied}}}]}}]}}}}");
        let warnings = ceiling_warnings(&parse(&[TOKEN]), &nova_model::parse("", &table).unwrap(), "");

        assert_eq!(warnings.len(), expected, "{denied}");
        assert!(warnings.iter().all(|warning| warning.message.ends_with("token endpoint of credential cloud")));
    }
}

#[test]
fn warns_of_limit_beside_tcp_certificate() {
    let rules = parse(&[TCP, &format!("{TCP}, http: {{paths: [/a]}}")]);
    assert_eq!(crate::review::ineffective_limits(&rules.rules).len(), 1);
}
