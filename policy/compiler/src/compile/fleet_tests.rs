//! Tests of tenants, groups, and rules that do not fit the workloads.

use std::fmt::Write;

use nova_engine::data::{EgressTarget, NodeData};
use nova_engine::decision::DecisionReason::{self, Connect, NoGrant};
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::{Input, Peer};
use nova_engine::query::{Query, QueryError};
use nova_engine::reference;
use nova_proto::ids::SpiffeId;

use super::Compiled;
use crate::rules::{self, RuleSet};
use crate::testing::{data, host, load_policy};

const WEB: &str = "ports: [{name: web, port: 443, mode: mtls, protocol: http}]";
const PROD: &str = "labels: {env: prod}, ports: [{name: web, port: 443, mode: mtls, protocol: http}]";

/// Returns a table with one row for each `tenant/name`, node and further keys.
fn table(rows: &[(&str, &str, &str)]) -> String {
    let mut text = "trust_domain: n\nendpoints:\n".to_owned();
    for (index, (key, node, extra)) in rows.iter().enumerate() {
        let (tenant, name) = key.split_once('/').unwrap();
        let pod = format!("pod_uid: p{index}, workload_ip: 10.0.{}.{}", index / 250, index % 250 + 1);
        let _ = writeln!(text, "- {{workload_id: {name}, tenant: {tenant}, {pod}, node: {node}, {extra}}}");
    }
    text
}

fn parse(text: &str) -> RuleSet {
    rules::parse("rules.yaml", text, false, &|_| Ok(Vec::new())).unwrap()
}

/// Compiles leniently, and returns the data of `n1` and the IDs of the rules with problems.
fn compile(rules: &RuleSet, table: &str) -> (NodeData, Vec<String>) {
    let (table, report) = nova_model::parse_all("endpoints.yaml", table, "n");
    report.into_result().unwrap();
    let compiled = Compiled::new(rules, &table);
    (compiled.node_data("n1"), compiled.problems().iter().map(|(rule, _)| rule.entry.id.clone()).collect())
}

fn load(rules: &str, rows: &[(&str, &str, &str)]) -> (Policy, Vec<String>) {
    let (data, problems) = compile(&parse(rules), &table(rows));
    let policy = load_policy(&data);
    policy.self_test().unwrap();
    (policy, problems)
}

#[track_caller]
fn decide(policy: &Policy, input: &Input) -> DecisionReason {
    let decision = Evaluator::new().decide(policy, input);
    assert_eq!(decision, reference::decide(policy.data(), input));
    decision.reason
}

fn egress(source: &str, name: &str, port: u16) -> Input {
    Input::egress_connect(source, &host(name), port)
}

fn ingress(caller: &str, target: &str) -> Input {
    let peer = caller.split_once('/').map_or(Peer::Anonymous, |(tenant, name)| {
        Peer::Local(SpiffeId::new(format!("spiffe://n/t/{tenant}/w/{name}")).unwrap())
    });
    Input::ingress_connect(target, "web", &peer, [10, 0, 0, 1].into())
}

#[test]
fn cross_tenant_call_needs_both_rules() {
    let rows = ["a/x", "a/api", "b/x", "b/api"].map(|key| (key, "n1", PROD));
    for [from, to] in [["workload: x", "workload: api"], ["labels: {env: prod}"; 2]] {
        let caller = format!("- {{id: r, tenant: a, from: {{{from}}}, to: {{tenant: b, {to}, port: web}}}}\n");
        let callee = format!("- {{id: r, tenant: b, from: {{tenant: a, {from}}}, to: {{{to}, port: web}}}}\n");
        let both = format!("{caller}{callee}");
        for (rules, expected) in [(&caller, [Connect, NoGrant]), (&callee, [NoGrant, Connect]), (&both, [Connect; 2])] {
            let (policy, _) = load(rules, &rows);
            let call = [egress("a/x", "api.b.nova", 443), ingress("a/x", "b/api")];
            assert_eq!(call.map(|input| decide(&policy, &input)), expected, "{rules}");
            let namesakes = [egress("a/x", "api", 443), egress("b/x", "api.b.nova", 443), ingress("b/x", "b/api")];
            assert_eq!(namesakes.map(|input| decide(&policy, &input)), [NoGrant; 3], "{rules}");
            assert_eq!(decide(&policy, &ingress("a/x", "a/api")), NoGrant, "{rules}");
        }

        let (policy, _) = load(&both, &rows);
        let target = policy.egress_target("a/x", "r", &host("api.b.nova"), 443);
        let Some(EgressTarget::Workload { spiffe_id, aliases, .. }) = target else { panic!("{target:?}") };
        assert_eq!((spiffe_id.as_str(), aliases.len()), ("spiffe://n/t/b/w/api", 0));
    }
}

const ADMITS_ALL_OF_A: &str =
    "- {id: r, tenant: b, from: {tenant: a, workload: '*'}, to: {workload: api, port: web}}\n";

#[test]
fn any_caller_matches_whole_id() {
    let (policy, _) = load(ADMITS_ALL_OF_A, &[("a/x", "n2", WEB), ("b/api", "n1", WEB)]);
    let connect = |peer: Peer| Input::ingress_connect("b/api", "web", &peer, [10, 0, 0, 1].into());

    for (id, expected) in [
        ("spiffe://n/t/a/w/x", Connect),
        ("spiffe://n/t/a/w/unlisted", Connect),
        ("spiffe://n/t/b/w/x", NoGrant),
        ("spiffe://n/t/aa/w/x", NoGrant),
        ("spiffe://other/t/a/w/x", NoGrant),
        ("spiffe://n.other/t/a/w/x", NoGrant),
        ("spiffe://n/t/a/w", NoGrant),
        ("spiffe://n/t/a/x/w", NoGrant),
        ("spiffe://n/t/a/w/x/y", NoGrant),
        ("spiffe://n/t/a/w/x/t/a/w/x", NoGrant),
        ("spiffe://n/x/t/a/w/x", NoGrant),
    ] {
        let id = SpiffeId::new(id).unwrap();
        let local = connect(Peer::Local(id.clone()));
        assert_eq!(decide(&policy, &local), expected, "{id}");

        let explanation = nova_engine::explain::explain(&policy, &local);
        let passes = explanation.rules.iter().any(|rule| rule.matches);
        assert_eq!(passes, expected == Connect, "{id}");

        assert_eq!(decide(&policy, &connect(Peer::External { ca: "partner".into(), id })), NoGrant);
    }

    assert_eq!(decide(&policy, &connect(Peer::Anonymous)), NoGrant);
}

#[test]
fn new_caller_affects_only_its_node() {
    let own = "- {id: own, tenant: b, from: {workload: '*'}, to: {workload: api, port: web}}\n";
    let rules = parse(&[ADMITS_ALL_OF_A, own].concat());
    let rows = [("b/api", "n1", WEB), ("a/first", "n2", WEB), ("a/second", "n3", WEB), ("b/own", "n4", WEB)];
    let table_of = |count: usize| nova_model::parse("endpoints.yaml", &table(&rows[..count])).unwrap();

    let mut compiled = Compiled::new(&rules, &table_of(1));
    let data = compiled.node_data("n1");
    for count in 2..=rows.len() {
        let affected = compiled.update(&rules, Some(&table_of(count)));
        let nodes: Vec<_> = compiled.nodes().filter(|node| affected.contains(node)).collect();

        assert_eq!(nodes, [rows[count - 1].1]);
        assert_eq!(compiled.node_data("n1"), data);
    }
}

#[test]
fn alias_has_one_meaning_per_caller() {
    let rules = "
- {id: x-a, tenant: t, from: {workload: x}, to: {workload: a, port: web, aliases: [db, db.example.com]}}
- {id: y-b, tenant: t, from: {workload: y}, to: {workload: b, port: web, aliases: [db]}}
- {id: x-b, tenant: t, from: {workload: x}, to: {workload: b, port: web, aliases: [db]}}
- {id: x-out, tenant: t, from: {workload: x}, to: {external: db.example.com, port: 443}}
";
    let (policy, problems) = load(rules, &["t/x", "t/y", "t/a", "t/b"].map(|key| (key, "n1", WEB)));
    assert_eq!(problems, ["x-b", "x-out"]);

    let reasons = ["db", "b.t.nova", "b", "db.example.com"].map(|name| decide(&policy, &egress("t/y", name, 443)));
    assert_eq!(reasons, [Connect, Connect, NoGrant, NoGrant]);
}

#[test]
fn rejects_reserved_aliases() {
    for alias in ["localhost", "10.0.0.1", "api.bank.nova", "'*.example.com'"] {
        let to = format!("{{workload: a, port: web, aliases: [{alias}]}}");
        let text = format!("- {{id: r, tenant: t, from: {{workload: x}}, to: {to}}}");
        let report = rules::parse("rules.yaml", &text, false, &|_| Ok(Vec::new())).err().unwrap();
        assert!(report.to_string().contains("aliases"), "{report}");
    }
}

#[test]
fn queries_name_tenants() {
    let rows = [("a/x", "n1", PROD), ("b/x", "n1", PROD), ("a/api", "n1", PROD), ("b/api", "n1", PROD)];
    let (policy, _) =
        load("- {id: r, tenant: a, from: {labels: {env: prod}}, to: {labels: {env: prod}, port: web}}", &rows);
    let ask = |text: &str| {
        let inputs = text.parse::<Query>().unwrap().inputs(&policy, &|_| Vec::new())?;
        Ok::<_, QueryError>(inputs.iter().map(|input| decide(&policy, input)).collect::<Vec<_>>())
    };

    for query in ["a/x -> api", "x -> a/api:web", "x.a.nova -> api.a.nova:443"] {
        assert_eq!(ask(query).unwrap(), [Connect; 2], "{query}");
    }

    assert_eq!(ask("b/x -> a/api").unwrap(), [NoGrant; 2]);
    assert!(matches!(ask("x -> api"), Err(QueryError::Ambiguous(_))));
    assert_eq!(decide(&policy, &egress("x", "api", 443)), NoGrant, "a bare name must not pick a tenant");
}

#[test]
fn rejects_credential_of_another_tenant() {
    let table = table(&[("a/x", "n1", WEB), ("b/x", "n1", WEB)]);
    let rules = |declared: &str| {
        format!(
            "credentials: [{{name: k, {declared}form: bearer, hosts: [k.test], owner: o}}]\nrules:\n\
             - {{id: r, tenant: a, from: {{workload: x}}, to: {{workload: x, port: web}}}}\n\
             - {{id: r, tenant: b, from: {{workload: x}}, to: {{external: k.test, port: 443}}, \
                 http: {{methods: [GET]}}, credential: k}}\n"
        )
    };
    assert_eq!(data(&rules("tenant: b, "), &table, "n1").unwrap().credentials["k"].tenant, "b");

    for (declared, expected) in [("tenant: a, ", "belongs to another tenant"), ("", "\"tenant\" is missing")] {
        let actual = data(&rules(declared), &table, "n1").unwrap_err().to_string();
        assert!(actual.contains(expected), "{actual}");
    }
}

#[test]
fn mismatch_affects_only_its_rule_and_port() {
    let rules = "
- {id: gone, tenant: t, from: {workload: x}, to: {workload: gone, port: web}}
- {id: empty, tenant: t, from: {labels: {role: batch}}, to: {workload: x, port: web}}
- {id: prod, tenant: t, from: {workload: x}, to: {labels: {env: prod}, port: web}}
";

    let rows = [
        ("t/x", "n1", WEB),
        ("t/good", "n1", PROD),
        ("t/portless", "n1", "labels: {env: prod}"),
        ("t/plain", "n1", "labels: {env: prod}, ports: [{name: web, port: 443, mode: tls}]"),
    ];

    let (policy, problems) = load(rules, &rows);
    assert_eq!(problems, ["gone", "empty", "prod", "prod"]);

    for (name, expected) in [("good", Connect), ("portless", NoGrant), ("plain", NoGrant), ("gone", NoGrant)] {
        let call = [egress("t/x", name, 443), ingress("t/x", &format!("t/{name}"))];
        assert_eq!(call.map(|input| decide(&policy, &input)), [expected; 2], "{name}");
    }
}

#[test]
fn merges_differing_replicas() {
    let rule = |id: &str, labels: &str| {
        format!("- {{id: {id}, tenant: t, from: {{workload: x}}, to: {{labels: {{{labels}}}, port: web}}}}\n")
    };
    let rows = [
        ("t/x", "n1", WEB),
        ("t/api", "n1", PROD),
        ("t/api", "n2", "labels: {v: two}, ports: [{name: web, port: 8443, mode: mtls}]"),
    ];

    let (policy, problems) = load(&(rule("split", "env: prod, v: two") + &rule("new", "v: two")), &rows);
    assert_eq!(problems, ["split"], "one replica must have all labels");

    let calls = [egress("t/x", "api", 443), egress("t/x", "api", 8443), ingress("t/x", "t/api")];
    assert_eq!(
        calls.map(|input| decide(&policy, &input)),
        [Connect, Connect, NoGrant],
        "the local replica lacks v: two"
    );
}

#[test]
fn address_rule_never_admits_workload() {
    let rules = "- {id: lb, tenant: t, from: {cidr: 10.0.0.0/8}, to: {workload: api, port: web}}";
    let plain = "ports: [{name: web, port: 443, mode: tls}]";
    for [plain_node, mtls_node] in [["n1", "n2"], ["n2", "n1"], ["n1"; 2]] {
        let (policy, problems) = load(rules, &[("t/api", plain_node, plain), ("t/api", mtls_node, WEB)]);
        assert!(problems.is_empty(), "{problems:?}");
        assert_eq!(decide(&policy, &ingress("", "t/api")), Connect);
        assert_eq!(decide(&policy, &ingress("u/y", "t/api")), NoGrant);
    }
}

#[test]
fn keeps_rule_off_unlisted_port_number() {
    let rules = parse(
        "- {id: a, tenant: t, from: {workload: a}, to: {labels: {env: prod}, port: web, port_numbers: [80, 443]}}\n\
         - {id: x, tenant: t, from: {workload: x}, to: {labels: {env: prod}, port: web, port_numbers: [80]}}\n",
    );

    let (data, problems) = compile(&rules, &table(&[("t/x", "n1", WEB), ("t/a", "n1", WEB), ("t/b", "n1", PROD)]));
    assert_eq!(problems, ["x"]);

    let policy = load_policy(&data);
    for (from, expected) in [("t/a", Connect), ("t/x", NoGrant)] {
        let call = [egress(from, "b", 443), ingress(from, "t/b")];
        assert_eq!(call.map(|input| decide(&policy, &input)), [expected; 2], "{from}");
    }
}

#[test]
fn keeps_rule_off_excluded_port() {
    let mut rules = parse(
        "- {id: held, tenant: t, from: {workload: x}, to: {labels: {env: prod}, port: web}}\n\
         - {id: other, tenant: t, from: {workload: a}, to: {labels: {env: prod}, port: web}}\n",
    );

    std::sync::Arc::make_mut(&mut rules.rules[0])
        .excluded_ports
        .insert(("t/b".parse().unwrap(), "web".parse().unwrap()));
    let (data, problems) = compile(&rules, &table(&[("t/x", "n1", WEB), ("t/a", "n1", PROD), ("t/b", "n1", PROD)]));
    assert!(problems.is_empty());

    let policy = load_policy(&data);
    for (from, to, expected) in [("t/x", "a", Connect), ("t/x", "b", NoGrant), ("t/a", "b", Connect)] {
        let call = [egress(from, to, 443), ingress(from, &format!("t/{to}"))];
        assert_eq!(call.map(|input| decide(&policy, &input)), [expected; 2], "{from} -> {to}");
    }
}

#[test]
fn conflicts_stay_within_tenant_and_caller() {
    let rule = |id: &str, tenant: &str, from: &str, tls: &str| {
        let to = "to: {external: a.test, port: 443}, http: {methods: [GET]}";
        format!("- {{id: {id}, tenant: {tenant}, from: {{{from}}}, {to}, tls: {tls}}}\n")
    };

    let rules = [
        rule("first", "t", "labels: {env: prod}", "originate"),
        rule("namesake", "u", "workload: x", "none"),
        rule("overlap", "t", "workload: x", "none"),
        rule("apart", "t", "workload: y", "none"),
    ];

    let (_, problems) = load(&rules.concat(), &[("t/x", "n1", PROD), ("t/y", "n1", WEB), ("u/x", "n1", PROD)]);
    assert_eq!(problems, ["overlap"]);
}

#[test]
fn unrelated_changes_leave_node_data_unchanged() {
    let own = "- {id: own, tenant: t, from: {workload: x}, to: {labels: {env: prod}, port: web}}\n";
    let other = "- {id: other, tenant: t, from: {workload: y}, to: {labels: {env: prod}, port: web}}\n";
    let before = [("t/x", "n1", WEB), ("t/api", "n2", PROD), ("t/y", "n2", WEB)];
    let relabelled = format!("labels: {{unused: label}}, {WEB}");
    let after = [("t/api", "n3", PROD), ("t/api", "n4", PROD), ("t/x", "n1", &relabelled), ("t/y", "n3", WEB)];
    assert_eq!(compile(&parse(own), &table(&before)), compile(&parse(&format!("{other}{own}")), &table(&after)));
}

/// Returns a table of `count` workloads with the same label, all on one node.
fn large_table(count: usize) -> String {
    let keys: Vec<String> = (0..count).map(|index| format!("t/w{index}")).collect();
    table(&keys.iter().map(|key| (key.as_str(), "n1", PROD)).chain([("u/x", "n1", WEB)]).collect::<Vec<_>>())
}

#[test]
fn data_grows_linearly() {
    let prod = "labels: {env: prod}";
    let size = |count: usize| {
        let mut rules = format!("- {{id: all, tenant: t, from: {{{prod}}}, to: {{{prod}, port: web}}}}\n");
        for i in 0..count {
            let _ = writeln!(rules, "- {{id: in{i}, tenant: t, from: {{{prod}}}, to: {{workload: w{i}, port: web}}}}");
            let _ = writeln!(rules, "- {{id: out{i}, tenant: t, from: {{workload: w{i}}}, to: {{{prod}, port: web}}}}");
        }
        serde_json::to_vec(&compile(&parse(&rules), &large_table(count)).0).unwrap().len()
    };
    assert!(size(400) < size(100) * 5);
}

#[test]
fn oversized_tenant_does_not_affect_others() {
    let paths: String = (0..1000).map(|path| format!("/{}{path}, ", "p".repeat(1000))).collect();
    let mut rules = parse(&format!(
        "- {{id: big, tenant: t, from: {{workload: w0}}, to: {{workload: w0, port: web}}, http: {{paths: [{paths}]}}}}\n\
         - {{id: small, tenant: u, from: {{workload: x}}, to: {{workload: x, port: web}}}}\n"
    ));

    rules.rules.splice(0..0, vec![rules.rules[0].clone(); 17]);
    let (data, problems) = compile(&rules, &large_table(1));
    assert_eq!(problems, ["big"; 2]);
    assert!(data.egress.contains_key("u/x"));
}

#[test]
fn expensive_overlap_passes_self_test() {
    let paths: String = (0..1000).map(|path| format!("'/r/*/*/p{path}/*', ")).collect();
    let rule = |(index, host)| {
        let to = format!("to: {{external: '{host}', port: 443}}, http: {{paths: [{paths}]}}");
        format!("- {{id: r{index}, tenant: t, from: {{workload: x}}, {to}}}\n")
    };

    let hosts = ["a.b.c.d.test", "*.b.c.d.test", "*.c.d.test", "*.d.test"].repeat(2);
    let (_, problems) = load(&hosts.into_iter().enumerate().map(rule).collect::<String>(), &[("t/x", "n1", WEB)]);
    assert!(problems.is_empty());
}

/// Returns a node on which each of `count` rules has its own pair of selectors, and all match the same workload.
fn overlapping_selectors(count: usize) -> NodeData {
    let labels = |mask: usize| {
        let labels: Vec<_> = (0..8).filter(|bit| mask >> bit & 1 == 1).map(|bit| format!("l{bit}: v")).collect();
        format!("labels: {{{}}}", labels.join(", "))
    };

    let mut rules = "- {id: out, tenant: v, from: {workload: a}, to: {external: a.test, port: 443}}\n".to_owned();
    for mask in 1..=count {
        let sides = format!("from: {{{0}}}, to: {{{0}, port: web}}", labels(mask));
        let _ = writeln!(rules, "- {{id: r{mask}, tenant: e, {sides}, http: {{methods: [GET], paths: [/a]}}}}");
    }

    compile(&parse(&rules), &table(&[("e/x", "n1", &format!("{}, {WEB}", labels(255))), ("v/a", "n1", WEB)])).0
}

#[test]
fn limits_total_cost_of_vectors() {
    let vectors = super::test_vectors(&overlapping_selectors(60));
    let expensive = vectors.iter().filter(|vector| vector.want.allow && vector.input.workload() == "e/x").count();
    assert!((1..60).contains(&expensive), "{expensive}");
    assert!(vectors.iter().any(|vector| vector.want.allow && vector.input.workload() == "v/a"));
}

#[test]
fn many_groups_pass_self_test() {
    load_policy(&overlapping_selectors(200)).self_test().unwrap();
}
