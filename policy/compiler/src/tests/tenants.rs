//! Wildcards, selectors of pods, audit mode and ceilings. Each decision is checked on every engine.

use std::sync::Arc;

use nova_bundle::KeyPair;
use nova_engine::decision::Decision;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::{FilteredContent, Input, McpMessage, OrdinaryPod, Peer};
use nova_engine::reference;
use nova_proto::ids::SpiffeId;

use crate::compile::{Compiled, Excess, ceiling_warnings, excess};
use crate::publish::{EngineKind, PublishOptions, build_tested_bundle};
use crate::testing::{NOW, Signer, data, host, path};

const ENDPOINTS: &str = "
endpoints:
  - {tenant: t, workload_id: box, pod_uid: a, workload_ip: 10.0.0.1, labels: {box: a}, ports: [WEB]}
  - {tenant: t, workload_id: box, pod_uid: b, workload_ip: 10.0.0.2, labels: {box: b}, ports: [WEB]}
  - {tenant: t, workload_id: api, pod_uid: c, workload_ip: 10.0.0.3, ports: [WEB, {name: db, port: 5432, mode: mtls}]}
  - {tenant: t, workload_id: job, pod_uid: d, workload_ip: 10.0.0.4}
  - {tenant: u, workload_id: api, pod_uid: e, workload_ip: 10.0.0.5, ports: [WEB]}
";
const CREDENTIAL: &str = "credentials: [{name: key, tenant: t, owner: o, form: bearer, hosts: [pay.example]}]";
const PAY: &str =
    "from: {workload: job}, to: {external: pay.example, port: 443}, http: {paths: [/v1]}, credential: key";
const PUBLIC: &str = "from: {workload: job}, to: {external: '*', port: 443}";

struct Engines(Vec<Policy>);

impl Engines {
    /// Compiles the `rules` of the tenant `t`, which has `settings`.
    fn new(settings: &str, rules: &[&str]) -> Self {
        let data = data(&rules_file(rules), &table(settings), "n1").unwrap();
        let signer = Signer::new("k", &KeyPair::eddsa().unwrap());
        let options = PublishOptions { key: &signer.key, key_id: "k", serial: 1, now: NOW, expires_in: 60 };

        let engines = [EngineKind::Rego].into_iter().chain(cfg!(feature = "wasm").then_some(EngineKind::Wasm));
        let bundles = engines.map(|engine| build_tested_bundle(&data, engine, &options).unwrap());
        Self(bundles.map(|bundle| Policy::load(nova_engine::dangerous_unverified(&bundle).unwrap()).unwrap()).collect())
    }

    fn decide(&self, input: &Input) -> Decision {
        let expected = reference::decide(self.0[0].data(), input);
        for policy in &self.0 {
            assert_eq!(Evaluator::new().decide(policy, input), expected, "{} {input:?}", policy.engine_name());
        }
        expected
    }

    /// Returns the reason for an opaque stream. The engines must also agree on the other kinds of call.
    fn egress(&self, source: &str, name: &str, port: u16) -> &'static str {
        let host = host(name);
        let connect = Input::egress_connect(source, &host, port);

        let mut others = vec![Input::egress_udp(source, &host, port), Input::egress_lookup(source, &host)];
        others.extend(["/v1", "/a//b%2Fc"].map(|text| connect.request("GET", &path(text))));
        others.extend(host.address().map(|address| Input::egress_icmp(source, address, "echo")));
        for input in others.iter().chain([&connect]) {
            let _ = self.decide(input);
        }

        self.decide(&connect.opaque()).reason.as_str()
    }

    fn ingress(&self, peer: &Peer, target: &str, port: &str) -> &'static str {
        self.decide(&Input::ingress_connect(target, port, peer, [10, 9, 9, 9].into()).opaque()).reason.as_str()
    }
}

fn rules_file(rules: &[&str]) -> String {
    let rules: Vec<_> = rules.iter().zip(0..).map(|(rule, n)| format!("{{id: r{n}, tenant: t, {rule}}}")).collect();
    format!("{CREDENTIAL}\nrules: [{}]", rules.join(", "))
}

fn table(settings: &str) -> String {
    let endpoints = ENDPOINTS.replace("WEB", "{name: web, port: 80, mode: mtls, protocol: http}");
    format!("tenants: {{t: {{{settings}}}}}{endpoints}")
}

fn get(name: &str, target: &str) -> Input {
    Input::egress_request("t/job", &host(name), 443, "GET", &path(target))
}

fn workload(tenant: &str, name: &str) -> Peer {
    Peer::Local(SpiffeId::new(format!("spiffe://dev.invalid/t/{tenant}/w/{name}")).unwrap())
}

fn ordinary(namespace: &str, app: &str) -> Peer {
    Peer::Pod(Arc::new(OrdinaryPod { namespace: namespace.into(), labels: [("app".into(), app.into())].into() }))
}

/// The cases share a process, because each process needs ten seconds to compile the Wasm module in a debug build.
#[test]
fn engines_decide_all_cases() {
    wildcards_cover_declared_ports_of_own_tenant();
    any_port_skips_unsuitable_ports();
    any_host_covers_only_public_hosts();
    credential_works_beside_any_host();
    failed_filter_leaves_request_to_others();
    tool_rule_adds_to_any_host();
    labels_select_pods();
    selects_ordinary_pods();
    audit_mode_opens_only_its_tenant();
    audit_mode_injects_no_credential();
    audit_mode_keeps_its_limits();
    ceiling_overrides_rules_and_audit_mode();
    ceiling_denies_other_tenants();
}

fn wildcards_cover_declared_ports_of_own_tenant() {
    let node = Engines::new("", &["from: {workload: '*'}, to: {workload: '*', port: '*'}"]);

    assert_eq!(node.egress("t/job", "api", 5432), "rule");
    assert_eq!(node.egress("t/api", "box.t.nova", 80), "rule");
    assert_eq!(node.egress("t/job", "box", 5432), "no_grant");
    assert_eq!(node.egress("t/job", "api.u.nova", 80), "no_grant");

    assert_eq!(node.ingress(&workload("t", "job"), "t/api", "db"), "rule");
    assert_eq!(node.ingress(&workload("u", "api"), "t/api", "db"), "no_grant");
    assert_eq!(node.ingress(&Peer::Anonymous, "t/api", "db"), "no_grant");
}

fn any_port_skips_unsuitable_ports() {
    let node = Engines::new("", &["from: {workload: job}, to: {workload: api, port: '*'}, http: {paths: [/v1]}"]);

    assert_eq!(node.egress("t/job", "api", 80), "needs_opaque_grant");
    assert_eq!(node.egress("t/job", "api", 5432), "no_grant");
}

fn any_host_covers_only_public_hosts() {
    let node = Engines::new("", &[PUBLIC]);

    for name in ["example.com", "a.b.c.d.example", "8.8.8.8", "2606:4700::1"] {
        assert_eq!(node.egress("t/job", name, 443), "rule", "{name}");
    }
    for name in ["api", "api.t.nova", "web.t.svc", "a.web.t.svc", "otel.host.internal", "100.64.0.1", "fd00::1"] {
        assert_eq!(node.egress("t/job", name, 443), "no_grant", "{name}");
    }
    assert_eq!(node.egress("t/job", "example.com", 80), "no_grant");
}

fn credential_works_beside_any_host() {
    let same_host = "from: {workload: job}, to: {external: pay.example, port: 443}, http: {paths: [/v1]}";
    let node = Engines::new("", &[PUBLIC, same_host, PAY]);

    assert_eq!(&*node.decide(&get("pay.example", "/v1")).credential, "key");
    assert_eq!(&*node.decide(&get("pay.example", "/v2")).rule_id, "r0");
    assert_eq!(node.egress("t/job", "pay.example", 443), "rule");
}

fn failed_filter_leaves_request_to_others() {
    let filtered = format!("{PAY}, app_credentials: deny, get_body: deny");
    let alone = Engines::new("", &[&filtered]);
    let beside_any_host = Engines::new("", &[&filtered, PUBLIC]);

    for content in [FilteredContent::AppCredential, FilteredContent::GetBody] {
        let request = get("pay.example", "/v1").carrying(content);
        assert_eq!(alone.decide(&request), Decision::deny(content.into()));
        assert_eq!(&*beside_any_host.decide(&request).rule_id, "r1");
    }
}

fn tool_rule_adds_to_any_host() {
    let node = Engines::new("", &[PUBLIC, &format!("{PAY}, mcp: {{tools: [read]}}")]);
    let head = get("pay.example", "/v1");

    assert_eq!(node.decide(&head).reason.as_str(), "needs_mcp_message");
    assert_eq!(&*node.decide(&head.clone().with_mcp(&McpMessage::call("read"))).credential, "key");
    assert_eq!(&*node.decide(&head.with_mcp(&McpMessage::call("delete"))).rule_id, "r0");
}

#[test]
fn rejects_privileges_for_any_host() {
    for (rule, expected) in [
        (PAY.replace("pay.example", "'*'"), "wildcard host"),
        (PUBLIC.replace("443", "443, addresses: [10.0.0.0/8]"), "addresses does not apply"),
        (format!("{PUBLIC}, http: {{}}, tls: intercept"), "intercept does not apply"),
        (PUBLIC.replace('*', "*.host.internal"), "host_service"),
    ] {
        let report = data(&rules_file(&[&rule]), &table(""), "n1").unwrap_err().to_string();
        assert!(report.contains(expected), "{report}");
    }
}

fn labels_select_pods() {
    let node = Engines::new(
        "",
        &[
            "from: {labels: {box: a}}, to: {external: a.example, port: 443}",
            "from: {workload: box}, to: {external: all.example, port: 443}",
            "from: {workload: job}, to: {labels: {box: b}, port: web}",
        ],
    );

    let pods = ["t/box@a", "t/box@b", "t/box@unknown"];
    assert_eq!(pods.map(|pod| node.egress(pod, "a.example", 443)), ["rule", "no_grant", "no_grant"]);
    assert_eq!(pods.map(|pod| node.egress(pod, "all.example", 443)), ["rule"; 3]);
    assert_eq!(pods.map(|pod| node.ingress(&workload("t", "job"), pod, "web")), ["no_grant", "rule", "no_grant"]);

    let dedicated = node.0[0].data().clone().restrict_to("t/box");
    assert!(reference::decide(&dedicated, &Input::egress_opaque("t/box@a", &host("a.example"), 443)).allow);
}

fn selects_ordinary_pods() {
    let rule = "from: {ordinary_pods: {namespace: ops, labels: {app: scraper}}}, to: {workload: api, port: web}";
    let node = Engines::new("", &[rule]);

    assert_eq!(node.ingress(&ordinary("ops", "scraper"), "t/api", "web"), "rule");
    for peer in [ordinary("ops", "other"), ordinary("t", "scraper"), Peer::Anonymous, workload("ops", "scraper")] {
        assert_eq!(node.ingress(&peer, "t/api", "web"), "no_grant", "{peer:?}");
    }
}

fn audit_mode_opens_only_its_tenant() {
    let node = Engines::new("audit: true", &[]);

    for name in ["api", "api.u.nova", "web.u.svc", "example.com"] {
        assert_eq!(node.egress("t/job", name, 80), "would_deny", "{name}");
    }
    for name in ["10.0.0.9", "otel.host.internal", "unknown"] {
        assert_eq!(node.egress("t/job", name, 80), "no_grant", "{name}");
    }

    assert_eq!(node.ingress(&Peer::Anonymous, "t/api", "web"), "would_deny");
    assert_eq!(node.ingress(&workload("t", "job"), "u/api", "web"), "no_grant");
    assert_eq!(node.egress("u/api", "api.t.nova", 80), "no_grant");
}

fn audit_mode_injects_no_credential() {
    let node = Engines::new("audit: true", &[PAY]);
    let request = |text| node.decide(&Input::egress_request("t/job", &host("pay.example"), 443, "GET", &path(text)));

    assert_eq!(&*request("/v1").credential, "key");
    assert!(request("/v2").would_deny);
    assert_eq!(&*request("/v2").credential, "");
}

fn audit_mode_keeps_its_limits() {
    let service = "from: {workload: job}, to: {host_service: engine, port: 443}, http: {paths: [/v1]}";
    let range = "from: {workload: job}, to: {cidr: 10.1.0.0/16, port: 443}, http: {paths: [/v1]}";
    let node = Engines::new("audit: true", &[PAY, service, range]);

    for name in ["engine.host.internal", "10.1.0.1"] {
        assert!(node.decide(&get(name, "/v1")).allow, "{name}");
        assert!(!node.decide(&get(name, "/v2")).allow, "{name}");
    }
    for name in ["pay.example", "other.example"] {
        assert!(node.decide(&get(name, "/v2")).allow, "{name}");
        assert!(!node.decide(&get(name, "/v2").with_upgrade("websocket")).allow, "{name}");
        assert!(!node.decide(&get(name, "/a%2Fb")).allow, "{name}");
    }
}

fn ceiling_overrides_rules_and_audit_mode() {
    let ceiling = "{name: c, allow: [{external: '*', ports: [443]}, {cidr: 10.1.0.0/16}, {host_service: otel}], \
                   deny: [{external: '*.bad.example'}, {external: pay.example}, {cidr: 10.1.1.0/24, ports: [22]}]}";
    let range = "from: {workload: job}, to: {cidr: 10.0.0.0/8, port: 22}";
    let alias = "from: {workload: job}, to: {workload: api, tenant: u, port: web, aliases: [other]}";
    let otel = "from: {workload: job}, to: {host_service: otel, port: 4317}";
    let node = Engines::new(&format!("audit: true, ceilings: [{ceiling}]"), &[PUBLIC, PAY, range, alias, otel]);

    for (name, port, expected) in [
        ("example.com", 443, "rule"),
        ("example.com", 80, "ceiling"),
        ("x.bad.example", 443, "ceiling"),
        ("pay.example", 443, "ceiling"),
        ("10.1.2.1", 22, "rule"),
        ("10.1.1.1", 22, "ceiling"),
        ("10.2.0.1", 443, "ceiling"),
        ("otel.host.internal", 4317, "rule"),
        ("model.host.internal", 443, "ceiling"),
        ("api.u.nova", 80, "ceiling"),
        ("web.u.svc", 443, "ceiling"),
        ("other", 80, "no_grant"),
        ("api.t.nova", 80, "would_deny"),
    ] {
        assert_eq!(node.egress("t/job", name, port), expected, "{name}:{port}");
    }

    let ceiling = &node.0[0].data().tenants["t"].ceilings[0];
    let rules = crate::rules::parse("", &rules_file(&[PUBLIC, PAY, range, alias, otel]), false, &|_| Ok(Vec::new()));
    let found: Vec<_> = rules.unwrap().rules.iter().map(|rule| excess(rule, &[], ceiling)).collect();
    assert_eq!(found, [Excess::Some, Excess::All, Excess::Some, Excess::All, Excess::None]);
}

fn ceiling_denies_other_tenants() {
    let node = Engines::new("audit: true, ceilings: [{name: c, deny: [{tenant: '*'}]}]", &[]);
    let reasons = ["api.u.nova", "web.u.svc", "web.t.svc", "example.com"].map(|name| node.egress("t/job", name, 80));
    assert_eq!(reasons, ["ceiling", "ceiling", "would_deny", "would_deny"]);
}

#[test]
fn invalid_ceiling_allows_nothing() {
    let text = table("audit: true, ceilings: [{name: c, deny: [{cdir: 10.0.0.0/8}]}]");
    let (table, report) = nova_model::parse_all("", &text, "example.org");

    assert!(!report.is_empty());
    assert!(!table.tenants["t"].audit);
    assert!(!table.tenants["t"].ceilings[0].permits("t", &host("example.com"), Some(443)));
}

#[test]
fn table_error_lifts_no_ceiling() {
    let tenants = "tenants: {t: {ceilings: [{name: c, allow: []}]}}";
    let rows = "endpoints:
- {tenant: t, workload_id: a, pod_uid: a, workload_ip: 10.0.0.1}
- tenant: t
  workload_id: b
  pod_uid: b
  workload_ip: 10.0.0.2
";
    assert_eq!(nova_model::parse("", &format!("{rows}{tenants}")).unwrap().endpoints.len(), 2);

    for broken in [
        tenants.replace("tenants", "tenant"),
        tenants.replace("{t:", "{t: {}, t:"),
        tenants.replace("{ceilings", "{ceilings: [], ceilings"),
        format!("tenants: {{}}\n{tenants}"),
        format!("  {tenants}"),
        "tenants: {t: {audit: false}, ceilings: [{name: c, allow: []}]}".to_owned(),
        "tenants: {u: {t: {ceilings: [{name: c, allow: []}]}}}".to_owned(),
        "tenants:".to_owned(),
    ] {
        let (table, report) = nova_model::parse_all("", &format!("{rows}{broken}"), "example.org");
        assert!(table.endpoints.is_empty() && !report.is_empty(), "{broken}");
    }
}

#[test]
fn warns_of_idle_rules_and_settings() {
    let rules = crate::rules::parse("", &rules_file(&[PUBLIC, PAY]), false, &|_| Ok(Vec::new())).unwrap();
    let text = table("ceilings: [{name: c, deny: [{external: pay.example}]}]");
    let subjects = |text: &str| -> Vec<_> {
        let warnings = ceiling_warnings(&rules, &nova_model::parse("", text).unwrap(), "");
        warnings.into_iter().map(|warning| warning.subject).collect()
    };

    assert_eq!(subjects(&text), ["rule r1"]);
    assert_eq!(subjects(&text.replace("{t:", "{typo:")), ["tenant typo"]);
}

#[test]
fn conflicts_are_per_pod() {
    let rule = |from: &str, proxy: &str| format!("from: {{{from}}}, to: {{external: a.example, port: 443{proxy}}}");
    let table = nova_model::parse("", &table("")).unwrap();
    let compile = |later: &str| {
        let text = rules_file(&[&rule("labels: {box: a}", ", via: corp"), &rule(later, "")]);
        Compiled::new(&crate::rules::parse("", &text, false, &|_| Ok(Vec::new())).unwrap(), &table)
    };
    assert!(compile("labels: {box: b}").problems().is_empty());

    let conflicting = compile("workload: '*'");
    assert!(conflicting.report().to_string().contains("a pod of box matches both, and uses rule r0"));

    let data = conflicting.node_data("n1");
    for (pod, rule) in [("t/box@a", "r0"), ("t/box@b", "r1"), ("t/job", "r1")] {
        let input = Input::egress_opaque(pod, &host("a.example"), 443);
        assert_eq!(&*reference::decide(&data, &input).rule_id, rule, "{pod}");
    }
}

#[test]
fn port_80_defaults_to_plaintext() {
    let with_credential = PAY.replace("443", "80");
    let report = data(&rules_file(&[&with_credential]), &table(""), "n1").unwrap_err();
    assert!(report.to_string().contains("must not be sent in plaintext"), "{report}");

    let plain = with_credential.replace(", credential: key", "");
    for (rule, originates) in [(plain, false), (format!("{with_credential}, tls: originate"), true)] {
        let data = data(&rules_file(&[&rule]), &table(""), "n1").unwrap();
        assert_eq!(data.target("t/job", "r0", &host("pay.example"), 80).unwrap().originates_tls(), originates);
    }
}
