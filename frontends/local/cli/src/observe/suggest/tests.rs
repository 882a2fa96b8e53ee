//! Runs on hand-written audit records.

use std::collections::BTreeSet;

use nova_engine::input::Input;
use nova_engine::path::pattern::PathPattern;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::calls::CallLog;
use super::fetch::Scope;
use super::record_log::RecordLog;
use super::report::Report;
use super::rollout::Namespace;
use super::services::Services;
use super::{fetch, flags, policy};
use crate::observe::tests::{to_event, with};

const UUID: &str = "123e4567-e89b-12d3-a456-426614174000";

struct Printed {
    yaml: String,
    rules: Vec<Value>,
    report: Report,
}

/// Returns a record of audit mode: an open tunnel, or a request if `request` is `METHOD PATH`.
fn record(workload: &str, mut input: Value, request: &str) -> Value {
    input["phase"] = json!("opaque");
    if let Some((method, path)) = request.split_once(' ') {
        input = with(input, &json!({"phase": "request", "method": method, "path": path}));
    }

    let hash = serde_json::from_value::<Input>(input.clone()).unwrap().audit_hash();
    let fields = json!({
        "kind": if request.is_empty() { "open" } else { "request" }, "decision_id": "a-1", "tenant": "shop",
        "workload": workload, "verdict": "would_deny", "reason": "would_deny", "input": input, "input_hash": hash,
    });
    let tunnel = json!({"method": "SOCKS5", "path": "unparsed"});
    with(with(tunnel, &input), &fields)
}

fn from_web(host: &str, port: u16, request: &str) -> Value {
    record("web", json!({"direction": "egress", "source": "shop/web@1", "dest_host": host, "dest_port": port}), request)
}

fn web_to_api(request: &str) -> Value {
    with(from_web("api.shop.nova", 8080, request), &json!({"dest_service": "shop/api:80"}))
}

fn to_api(client: &Value, request: &str) -> Value {
    let input = json!({"direction": "ingress", "target": "shop/api", "port": "http", "src_ip": "10.1.0.9"});
    with(record("api", with(input, client), request), &json!({"dest_port": 8080}))
}

fn nova_client(namespace: &str) -> Value {
    json!({"peer": format!("spiffe://cluster.local/t/{namespace}/w/web"), "peer_ca": "spiffe"})
}

fn ordinary_client(namespace: &str, app: &str) -> Value {
    json!({"peer_pod": {"namespace": namespace, "labels": {"app": app, "pod-template-hash": "1"}}})
}

fn denied(record: Value, reason: &str) -> Value {
    with(record, &json!({"kind": "request", "verdict": "deny", "reason": reason}))
}

fn allowed(record: Value, rule: &str) -> Value {
    with(record, &json!({"time": "2026-01-31T12:00:00Z", "verdict": "allow", "reason": "rule", "rule": rule}))
}

fn pod(app: &str, class: Option<&str>) -> Value {
    json!({"metadata": {"labels": {"app": app}}, "spec": {"serviceAccountName": app, "runtimeClassName": class}})
}

fn service(name: &str, cluster_ip: Option<&str>, selector: Value, ports: Value) -> Value {
    let spec = json!({"clusterIPs": [cluster_ip.unwrap_or("None")], "selector": selector, "ports": ports});
    json!({"metadata": {"name": name}, "spec": spec})
}

fn log_of(records: &[Value]) -> CallLog {
    let mut log = CallLog::default();
    for record in records {
        log.add(to_event(record));
    }
    log
}

fn suggest(records: &[Value]) -> Printed {
    suggest_with(records, &[], &[])
}

fn suggest_with(records: &[Value], ordinary_pods: &[Value], earlier: &[Value]) -> Printed {
    let namespace = Namespace {
        name: "shop".into(),
        pods: [&[pod("web", Some("nova")), pod("api", Some("nova"))], ordinary_pods].concat(),
        services: vec![
            service("api", Some("10.96.0.5"), json!({"app": "api"}), json!([{"port": 80, "targetPort": 8080}])),
            service("peers", None, json!({"app": "api"}), json!([{"port": 2380}])),
            service("primary", Some("10.96.0.6"), json!({}), json!([{"port": 80, "targetPort": 8080}])),
            service("idle", Some("10.96.0.7"), json!({"app": "idle"}), json!([{"port": 80, "targetPort": 8080}])),
        ],
    };
    let earlier = serde_json::from_value(json!(earlier)).unwrap();
    let suggestion = policy::suggest(&namespace, Services::default(), earlier, log_of(records)).unwrap();

    let yaml = suggestion.to_yaml().unwrap();
    let policy: Value = serde_saphyr::from_str(&yaml).unwrap();
    Printed { yaml, rules: policy["spec"]["rules"].as_array().unwrap().clone(), report: suggestion.report }
}

impl Printed {
    fn each(&self, key: &str) -> Value {
        self.rules.iter().map(|rule| rule[key].clone()).collect()
    }

    /// Returns each combination of method and pattern that a rule allows.
    fn requests(&self) -> Vec<(&str, &str)> {
        let mut requests = Vec::new();
        for rule in &self.rules {
            let strings = |key: &str| rule["http"][key].as_array().unwrap().iter().filter_map(Value::as_str);
            for method in strings("methods") {
                requests.extend(strings("paths").map(|path| (method, path)));
            }
        }
        requests
    }
}

#[test]
fn groups_both_records_of_requests() {
    let requests = ["GET /a", "GET /b/1", &format!("GET /b/{UUID}"), "GET /c", "POST /c"];
    let records = requests.map(|request| [web_to_api(request), to_api(&nova_client("shop"), request)]).concat();
    let printed = suggest(&records);

    let read = json!({"methods": ["GET"], "paths": ["/a", "/b/*"]});
    assert_eq!(printed.each("http"), json!([read, {"methods": ["GET", "POST"], "paths": ["/c"]}]));
    assert_eq!(printed.rules[0]["to"], json!({"service": "api", "port": 80}));
    assert_eq!(printed.report.covered, 8);
    assert!(printed.yaml.contains("# generalized /b/*"), "{}", printed.yaml);
}

#[test]
fn names_workload_unless_service_leads_there() {
    for service in ["shop/primary:80", "shop/idle:80", "shop/deleted:80", "shop/api:2380", "shop/peers:2380"] {
        let printed = suggest(&[with(web_to_api("GET /a"), &json!({"dest_service": service}))]);
        assert_eq!(printed.each("to"), json!([{"workload": "api", "port": 8080}]), "{service}");
        assert_eq!(printed.report.covered, 1);
    }
}

#[test]
fn deleted_service_gets_no_rule() {
    let printed = suggest(&[from_web("deleted.shop.svc", 80, ""), from_web("api.shop.svc", 81, "")]);
    assert_eq!((printed.rules.len(), printed.report.not_covered.len()), (0, 2));
    assert!(printed.yaml.contains("shop/api has no port"), "{}", printed.yaml);
}

#[test]
fn dead_rule_covers_nothing() {
    let dead = json!({"id": "old", "from": {"workload": "web"}, "to": {"service": "api", "port": 2380}});
    let call = with(from_web("api.shop.nova", 2380, ""), &json!({"dest_service": "shop/api:2380"}));
    assert_eq!(suggest_with(&[call], &[], &[dead]).rules[1]["to"], json!({"workload": "api", "port": 2380}));
}

#[test]
fn requests_by_address_supersede_old_tunnel() {
    let printed = suggest(&[from_web("peers.shop.svc", 2380, ""), from_web("api.shop.nova", 2380, "GET /a")]);
    assert_eq!(printed.each("to"), json!([{"workload": "api", "port": 2380}]));
    assert_eq!(printed.requests(), [("GET", "/a")]);
}

#[test]
fn limits_gaps() {
    let mut log = CallLog::default();
    for number in 0..1000 {
        let record = with(from_web("a.test", 443, ""), &json!({"workload": format!("w{number}")}));
        fetch::add_line(&mut log, &Scope::new("shop", ""), &json!({}), &record.to_string());
    }

    assert_eq!(log.finish().1.incomplete.len(), 201);
}

#[test]
fn reads_records_of_former_workload() {
    let config = json!({"spec": {"formerWorkloads": {"shop/web": 1}}});
    let mut log = CallLog::default();
    fetch::add_line(&mut log, &Scope::new("shop", ""), &config, &from_web("a.test", 443, "").to_string());

    let (calls, report) = log.finish();
    assert!(calls.len() == 1 && report.incomplete.is_empty(), "{report:?}");
}

#[test]
fn covers_denied_connection_to_port_80() {
    let printed = suggest(&[denied(from_web("a.test", 80, ""), "no_grant")]);
    assert_eq!(printed.each("to"), json!([{"external": "a.test", "port": 80}]));
    assert_eq!(printed.report.covered, 1);
}

#[test]
fn omits_private_address() {
    let printed = suggest(&[denied(from_web("10.244.1.20", 2380, ""), "no_grant")]);
    assert!(printed.rules.is_empty() && printed.yaml.contains("10.244.1.20"), "{}", printed.yaml);
}

#[test]
fn ignores_earlier_namespace() {
    for (time, is_read) in [("2026-01-31T11:59:59.9Z", false), ("2026-01-31T12:00:00.1Z", true)] {
        let mut log = CallLog::default();
        let record = with(web_to_api("GET /a"), &json!({"time": time}));
        fetch::add_line(&mut log, &Scope::new("shop", "2026-01-31T12:00:00Z"), &json!({}), &record.to_string());

        // The node runs no workload, so a record that is read leaves a gap.
        assert_eq!(!log.finish().1.incomplete.is_empty(), is_read);
    }
}

#[test]
fn names_each_kind_of_destination() {
    for (host, to) in [
        ("db.shop.nova", json!({"workload": "db", "port": 443})),
        ("db.bank.nova", json!({"workload": "db", "namespace": "bank", "port": 443})),
        ("db.bank.svc", json!({"service": "db", "namespace": "bank", "port": 443})),
        ("otel.host.internal", json!({"host_service": "otel", "port": 443})),
        ("example.com", json!({"external": "example.com", "port": 443})),
        ("8.8.8.8", json!({"cidr": "8.8.8.8/32", "port": 443})),
    ] {
        let printed = suggest(&[from_web(host, 443, "")]);
        assert_eq!((printed.each("to"), printed.report.covered), (json!([to]), 1), "{}", printed.yaml);
        assert_eq!(printed.each("http"), json!([null]));
    }
}

#[test]
fn names_each_kind_of_client() {
    for (client, from) in [
        (nova_client("bank"), json!({"workload": "web", "namespace": "bank"})),
        (ordinary_client("edge", "proxy"), json!({"ordinary_pods": {"namespace": "edge", "labels": {"app": "proxy"}}})),
        (ordinary_client("edge", "*\n#"), json!({"cidr": "10.1.0.9/32"})),
        (json!({}), json!({"cidr": "10.1.0.9/32"})),
    ] {
        let call = to_api(&client, "GET /");
        let printed = suggest(std::slice::from_ref(&call));
        assert_eq!((printed.each("from"), printed.report.covered), (json!([from]), 1), "{}", printed.yaml);
        assert!(suggest(&[denied(call, "no_grant")]).rules.is_empty());
    }
}

#[test]
fn old_tunnel_counts_only_while_needed() {
    let open = from_web("api.shop.svc", 80, "");
    let close = with(open.clone(), &json!({"kind": "close"}));
    let records = [open, web_to_api("GET /a"), close];
    let mut terminating = [pod("api", None)];
    terminating[0]["metadata"]["deletionTimestamp"] = json!("2026-01-31T12:00:00Z");

    assert_eq!(suggest(&records[..2]).requests(), [("GET", "/a")]);
    assert_eq!(suggest_with(&records, &terminating, &[]).requests(), [("GET", "/a")]);

    let while_open = suggest_with(&records[..2], &terminating, &[]);
    let while_mixed = suggest_with(&records, &[pod("api", None)], &[]);
    for printed in [while_open, while_mixed, suggest(&records[..1])] {
        assert_eq!(printed.each("http"), json!([null]));
        assert!(printed.yaml.contains("# allows the whole port"), "{}", printed.yaml);
    }
}

#[test]
fn closed_tunnel_is_not_lost() {
    let closed = |record| with(record, &json!({"kind": "close"}));
    assert_eq!(suggest(&[closed(web_to_api("")), web_to_api("GET /a")]).each("http"), json!([null]));

    let inspected = allowed(from_web("example.com", 443, "GET /"), "payments--0");
    let printed = suggest(&[closed(from_web("example.com", 443, "")), inspected]);
    assert_eq!((printed.rules.len(), printed.report.not_covered.len()), (0, 1));
}

#[test]
fn omits_only_calls_of_other_policies() {
    let after = |rule| suggest(&[web_to_api("GET /a"), allowed(web_to_api("GET /a"), rule)]);
    assert_eq!(after("mine--0").requests(), []);
    assert_eq!(after("suggested--deleted").requests(), [("GET", "/a")]);
}

#[test]
fn moved_caller_becomes_its_workload() {
    let records = [to_api(&ordinary_client("shop", "web"), "GET /a"), web_to_api("GET /a")];
    assert_eq!(suggest(&records).each("from"), json!([{"workload": "web"}]));
    assert_eq!(suggest(&records[..1]).each("from"), json!([{"workload": "web"}]));
    assert!(suggest_with(&records, &[pod("web", None)], &[]).yaml.contains("ordinary_pods"));
}

#[test]
fn pod_address_gets_no_rule() {
    let printed = suggest(&[to_api(&ordinary_client("edge", "proxy"), "GET /"), to_api(&json!({}), "GET /")]);
    assert_eq!((printed.rules.len(), printed.report.not_covered.len()), (1, 1), "{}", printed.yaml);
}

#[test]
fn keeps_earlier_rules() {
    let first = suggest(&[web_to_api("GET /a")]);
    let second = suggest_with(&[web_to_api("GET /b")], &[], &first.rules);
    assert_eq!(second.requests(), [("GET", "/a"), ("GET", "/b")]);
    assert_eq!(second.each("id"), json!(["web-to-api", "web-to-api-2"]));
}

#[test]
fn explains_calls_without_rule() {
    let external = || from_web("example.com", 443, "");
    let private = json!({"verdict": "error", "reason": "address_forbidden", "policy_reason": "would_deny"});
    for (record, reason) in [
        (to_api(&ordinary_client("shop", "job"), "GET /"), "is gone"),
        (denied(external(), "ceiling"), "PolicyCeiling"),
        (denied(external(), "needs_opaque_grant"), "whole port"),
        (denied(from_web("example.com", 443, "GET /"), "l7_mismatch"), "another rule"),
        (with(external(), &private), "private"),
        (with(denied(web_to_api(""), "no_grant"), &json!({"detail": "no_endpoints"})), "no endpoints"),
    ] {
        let printed = suggest(&[record]);
        assert!(printed.rules.is_empty() && printed.report.not_covered[0].reason.contains(reason), "{}", printed.yaml);
    }
}

#[test]
fn reports_paths_over_limit() {
    let records: Vec<_> = (0..210).map(|number| web_to_api(&format!("GET /p{number}"))).collect();
    let report = suggest(&records).report;
    assert_eq!((report.covered, report.not_covered.len()), (200, 10));
}

#[test]
fn summarized_streams_are_no_gap() {
    let fields = json!({"kind": "summary", "repeated_kind": "close", "count": 7});
    let (calls, report) = log_of(&[with(allowed(web_to_api(""), "api"), &fields)]).finish();

    assert!(report.incomplete.is_empty(), "{report:?}");
    assert!(calls[0].is_tunnel() && !calls[0].is_open());
}

#[test]
fn slow_request_is_no_stream() {
    let open = with(web_to_api("GET /a"), &json!({"kind": "open"}));
    let (calls, _) = log_of(&[open, web_to_api("GET /a")]).finish();

    assert_eq!(calls.len(), 1);
    assert!(!calls[0].is_open());
}

#[test]
fn reports_gaps_and_forgeries() {
    let config = json!({"spec": {"pods": {"1": {"endpoint": {"tenant": "shop", "workload_id": "web"}}}}});
    let foreign = to_api(&json!({}), "GET /");
    for (record, gap) in [
        (json!({"kind": "rotated", "time": "\n\u{1b}"}), r"before \n\u{1b}"),
        (json!({"kind": "discarded", "count": 7}), "discarded records"),
        (with(web_to_api(""), &json!({"kind": "summary", "count": 7})), "7 calls"),
        (with(denied(web_to_api(""), "bad_path"), &json!({"input": null, "input_hash": null})), "overlong"),
        (with(web_to_api(""), &json!({"input_hash": "2-0"})), "damaged"),
        (with(foreign.clone(), &json!({"workload": "web"})), "damaged"),
        (foreign, "has not run api"),
    ] {
        let mut log = CallLog::default();
        fetch::add_line(&mut log, &Scope::new("shop", ""), &config, &record.to_string());

        let (calls, report) = log.finish();
        assert!(calls.is_empty() && report.lines()[1].contains(gap), "{report:?}");
    }
}

#[test]
fn prints_quoted_flags() {
    let call = |(host, request)| {
        let input = json!({"direction": "egress", "source": "local/web", "dest_host": host, "dest_port": 443});
        with(denied(record("web", input, request), "no_grant"), &json!({"tenant": "local"}))
    };
    let requests = ["GET /a/1", "PUT /a/2", "GET /$(id)'", "GET /**"].map(|request| ("a.test", request));
    let records: Vec<_> = requests.into_iter().chain([("b.test", "")]).map(call).collect();

    let flags::Suggestion { flags, report, .. } =
        flags::suggest(flags::stand_in("web", "1"), Vec::new(), Default::default(), log_of(&records)).unwrap();
    let words = shlex::split(&flags.join(" ")).unwrap();
    let grants: Vec<_> = words.iter().filter(|word| *word != "--allow").collect();
    assert_eq!(grants, ["GET https://a.test/$(id)'", "GET,PUT https://a.test/a/*", "https://b.test inspect"]);
    assert_eq!((report.covered, report.not_covered.len()), (4, 1), "{report:?}");
}

#[test]
fn leaves_out_risky_flags() {
    let call = |(host, request)| {
        let input = json!({"direction": "egress", "source": "local/web", "dest_host": host, "dest_port": 443});
        with(denied(record("web", input, request), "no_grant"), &json!({"tenant": "local"}))
    };
    let records = [("a.test", "DELETE /repos/1/2"), ("11.0.0.2", ""), ("host.docker.internal", "")].map(call);

    let mut web = flags::stand_in("web", "1");
    let secret = json!({"credential": "k", "variable": "K", "hosts": ["a.test"], "headers": ["a"], "parameters": []});
    web.spec.secrets.push(serde_json::from_value(secret).unwrap());

    let suggestion = flags::suggest(web.clone(), vec![web], Default::default(), log_of(&records)).unwrap();
    assert_eq!(suggestion.flags, ["--allow 'DELETE https://a.test/repos/1/2'"]);
    assert!(suggestion.report.lines().pop().unwrap().contains("your secret K"));
}

fn requests() -> impl Strategy<Value = Vec<(&'static str, String)>> {
    let method = select(&["GET", "GET", "POST", "NO", "*"][..]);
    let segment = select(&["a", "a", "b", "7", "42", UUID, "v1", "*", "**", "%2A", "a%2Fb", "':,&!", "$(id)"][..]);
    let path = prop::collection::vec(segment, 1..4).prop_map(|segments| format!("/{}", segments.join("/")));
    prop::collection::vec((method, path), 0..12)
}

proptest! {
    #[test]
    fn allows_exactly_the_observed_requests(requests in requests()) {
        let records: Vec<_> = requests.iter().map(|(method, path)| web_to_api(&format!("{method} {path}"))).collect();
        let printed = suggest(&records);
        let allowed = printed.requests();

        let literal = requests.iter().filter(|(method, path)| *method != "*" && !path.contains('*'));
        let pattern = |path: &str| path.replace(UUID, "*").replace("42", "*").replace('7', "*");
        let generalized = |path: &str| {
            let rest = path.trim_start_matches('/').trim_start_matches(|character| character != '/');
            path[..path.len() - rest.len()].to_owned() + &pattern(rest)
        };
        let expected: BTreeSet<_> = literal.map(|(method, path)| (*method, generalized(path))).collect();
        let actual: BTreeSet<_> = allowed.iter().map(|(method, path)| (*method, path.to_string())).collect();
        prop_assert_eq!(actual, expected);

        for (method, path) in &requests {
            let is_allowed = allowed.iter().any(|own| own.0 == *method && PathPattern::parse(own.1).unwrap().matches(path));
            let call = format!("{method} api.shop.nova:8080{}", pattern(path));
            let is_listed = printed.report.not_covered.iter().any(|listed| pattern(&listed.call) == call);
            prop_assert!(is_allowed || is_listed, "{}: {}", call, printed.yaml);
        }

        prop_assert_eq!(&suggest_with(&records, &[], &printed.rules).rules, &printed.rules);
    }

    #[test]
    fn hostile_names_stay_in_comments(name in "[a*#:\"' \n\r\u{1b}\u{85}\u{2028}]{1,90}") {
        let call = with(web_to_api("GET /**"), &json!({"dest_dialed": format!("{name}:80")}));
        let printed = suggest(&[call, to_api(&ordinary_client("shop", &name), "GET /")]);

        prop_assert!(printed.rules.is_empty());
        prop_assert!(printed.yaml.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~')));
    }
}

fn denied_tool(host: &str, port: u16, tool: &str) -> Value {
    let input = json!({
        "direction": "egress", "source": "shop/web@1", "dest_host": host, "dest_port": port,
        "mcp_method": "tools/call", "mcp_tool": tool,
    });
    denied(record("web", input, "POST /mcp"), "mcp_mismatch")
}

#[test]
fn suggests_only_literal_tools() {
    let mut records = ["search", "*", "a,delete"].map(|tool| denied_tool("api.shop.nova", 8080, tool)).to_vec();
    records.push(denied(web_to_api("POST /messages"), "l7_mismatch"));
    records.push(denied_tool("mcp.example.com", 443, "fetch"));

    let printed = suggest(&records);
    assert_eq!(printed.each("mcp"), json!([{"tools": ["search"]}]));
    assert!(printed.yaml.contains("tool=fetch"), "{}", printed.yaml);
}

#[test]
fn leaves_out_other_paths_of_mcp_server() {
    let input = json!({"direction": "egress", "source": "local/web", "dest_host": "a.test", "dest_port": 443});
    let call =
        |request| with(denied(record("web", input.clone(), request), "l7_mismatch"), &json!({"tenant": "local"}));
    let records = ["POST /messages", "GET /status"].map(call);

    let mut web = flags::stand_in("web", "1");
    web.spec.grants.push(nova_local::grant::parse("https://a.test/mcp tools=read").unwrap());

    let suggestion = flags::suggest(web.clone(), vec![web], Default::default(), log_of(&records)).unwrap();
    assert_eq!(suggestion.flags, ["--allow 'GET https://a.test/status'"]);
}
