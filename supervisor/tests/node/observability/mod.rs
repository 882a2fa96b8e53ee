//! The dashboard and alerts in `deploy/observability`, tested with Prometheus.
//!
//! A query with a wrong metric or label succeeds with an empty result, so these tests require data.

mod logging;
mod metrics;
mod stack;
mod success_rate;
mod warnings;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::process::Command;

use nova_testkit::programs::{installed, try_run};
use nova_testkit::{
    HTTPS_PORT, Node, POD_A, POD_X, RAW_PORT, dial, read_response, wait_for, wait_until, workspace_root,
};
use serde_json::{Value, json};

use self::stack::{Stack, read};

const ORDER: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";

#[test]
fn every_alert_has_runbook_entry_and_test() {
    let rules = read("alerts.yml");
    let tests = read("alerts.test.yml");
    let runbook = std::fs::read_to_string(workspace_root().join("docs/operations/runbook.md")).unwrap();
    let entries: Vec<_> = runbook.split("\n### ").skip(1).filter_map(|entry| entry.split_once('\n')).collect();
    let alerts: Vec<_> = rules.split("- alert: ").skip(1).filter_map(|rule| rule.split_once('\n')).collect();
    assert!(!alerts.is_empty() && alerts.len() == entries.len(), "{} alerts, {} entries", alerts.len(), entries.len());

    for (name, rule) in alerts {
        assert!(rule.contains(&format!("runbook_url: docs/operations/runbook.md#{}\n", name.to_lowercase())), "{name}");
        assert!(entries.iter().any(|(title, text)| *title == name && text.contains("```sh")), "{name}: no entry");
        assert!(tests.contains(&format!("- alertname: {name}\n")), "{name} is not tested");
    }
}

#[test]
fn every_fault_gauge_has_tested_alert() {
    /// Gauges that measure, or that show a deliberate setting.
    const NO_FAULT: [&str; 16] = [
        "nova_audit_mode_tenants",
        "nova_bundles_resident",
        "nova_connection_memory_bytes",
        "nova_controller_audit_namespaces",
        "nova_controller_bundles",
        "nova_controller_earliest_expiry_timestamp_seconds",
        "nova_controller_last_success_timestamp_seconds",
        "nova_controller_leader",
        "nova_controller_pods",
        "nova_health_check_duration_seconds",
        "nova_open_connections",
        "nova_syscall_guests",
        "nova_syscall_profiles",
        "nova_tasks",
        "nova_tls_handshakes_in_flight",
        "nova_trust_roots_age_seconds",
    ];

    let reference = std::fs::read_to_string(workspace_root().join("docs/reference/metrics.md")).unwrap();
    let gauges = reference.lines().filter_map(|row| Some(row.strip_prefix("| `")?.split_once("` | gauge |")?.0));
    let faults: Vec<_> = gauges.filter(|gauge| !NO_FAULT.contains(gauge)).collect();
    assert!(faults.len() > 20, "{faults:?}");

    for file in ["alerts.yml", "alerts.test.yml"] {
        let text = read(file);
        let names: BTreeSet<_> = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').collect();
        let missing: Vec<_> = faults.iter().filter(|gauge| !names.contains(**gauge)).collect();
        assert!(missing.is_empty(), "{file} lacks {missing:?}");
    }
}

#[test]
fn panel_ids_are_unique() {
    let dashboard: Value = serde_json::from_str(&read("dashboard.json")).unwrap();
    let panels = list(&dashboard["panels"]);
    let ids: BTreeSet<_> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len());
}

#[test]
#[ignore = "needs interop tools (promtool)"]
fn alert_rules_pass_promtool() {
    for args in [["check", "config", "prometheus.yml"], ["test", "rules", "alerts.test.yml"]] {
        let mut promtool = Command::new(installed("promtool"));
        let result = try_run(promtool.args(args).current_dir(workspace_root().join("deploy/observability")));
        result.unwrap_or_else(|output| panic!("{output}"));
    }
}

#[test]
#[ignore = "needs interop tools (Prometheus)"]
fn queries_have_data_and_alerts_fire() {
    let mut stack = Stack::start();
    stack.node.guest(POD_A).serve(success_rate::serve_by_path);
    send_allowed_traffic(&stack.node);
    wait_until("all targets are scraped", || !stack.query("count(sum_over_time(up[1m]) >= 2) == 5").is_empty());
    // The Kubernetes controller has no API server, and the node does not read the other controller's bundles.
    wait_for_alerts(&stack, &["NovaControllerNotSynced", "NovaBundleBehind"], |firing, expected| firing == expected);

    stack.node.write_bundle(b"not a bundle");
    let no_guest = json!({"hybrid": {"file": "missing.sock"}});
    stack.node.edit_endpoint("b", json!({"generation": 2, "boot_token": "32".repeat(16), "backend": no_guest}));
    // The workload is not down, because node-2 still reports a healthy endpoint.
    let alerts = ["NovaBundleRejected", "NovaEndpointUnhealthy", "NovaDnsFailing", "NovaReplicaEjected"];
    wait_for_alerts(&stack, &alerts, |firing, expected| {
        send_all_traffic(&stack);
        firing.is_superset(expected)
    });
    // The app's own errors are enough for this alert.
    require_data(&stack, r#"ALERTS{alertname="NovaSuccessRateLow", direction="ingress", rule="x-to-a"}"#, []);
    check_dashboard(&stack);
    check_rules(&stack);
    run_documented_commands(&stack);

    stack.node.kill();
    stack.kill_syscall_supervisor();
    wait_for_alerts(&stack, &["NovaSupervisorDown", "NovaSyscallSupervisorDown"], BTreeSet::is_superset);
}

#[track_caller]
fn wait_for_alerts(stack: &Stack, names: &[&str], matches: impl Fn(&BTreeSet<String>, &BTreeSet<String>) -> bool) {
    let expected = names.iter().map(|name| (*name).to_owned()).collect();
    let mut last = BTreeSet::new();
    wait_until(&format!("{names:?} fire"), || {
        // Free space and some warnings depend on the machine.
        let alerts = stack.query(r#"ALERTS{alertstate="firing", alertname!~"NovaAuditDiskLow|NovaWarning"}"#);
        let firing = alerts.iter().map(|alert| text(&alert["metric"]["alertname"]).to_owned()).collect();
        if firing != last {
            eprintln!("firing: {firing:?}");
            last = firing;
        }

        matches(&last, &expected)
    });
}

fn check_dashboard(stack: &Stack) {
    let dashboard: Value = serde_json::from_str(&read("dashboard.json")).unwrap();
    let variables = list(&dashboard["templating"]["list"]).iter().filter(|variable| variable["type"] == "query");
    for variable in variables {
        let arguments = text(&variable["query"]).strip_prefix("label_values(").unwrap().trim_end_matches(')');
        let (selector, label) = arguments.rsplit_once(", ").unwrap();
        require_data(stack, selector, [label]);
    }

    for panel in list(&dashboard["panels"]).iter().filter(|panel| panel["type"] != "row") {
        assert!(panel["datasource"]["uid"] == "${datasource}" && !list(&panel["targets"]).is_empty(), "{panel}");
        for target in list(&panel["targets"]) {
            let query = text(&target["expr"]);
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            let labels = between(legend, "{{", "}}").chain(grouping_labels(query).filter(|label| *label != "le"));
            require_data(stack, query, labels);
        }
    }
}

/// Requires data from each selector of each rule, with the labels that the rule groups and joins by.
fn check_rules(stack: &Stack) {
    let response = stack.get("rules");
    let rules: Vec<_> = list(&response["groups"]).iter().flat_map(|group| list(&group["rules"])).collect();
    assert_eq!(rules.len(), read("alerts.yml").matches("expr:").count());

    for rule in rules {
        let query = text(&rule["query"]);
        // `lastError` is set, for example, if a join has duplicate series.
        assert!(rule["health"] == "ok" && !selectors(query).is_empty(), "{rule}");
        for selector in selectors(query) {
            // A controller belongs to no node.
            let is_expected = |label: &&str| *label != "node" || !selector.starts_with("nova_controller_");
            require_data(stack, selector, grouping_labels(query).filter(is_expected));
        }
    }
}

/// Runs the commands of the runbook and the monitoring guide on the failing node. Each must print something.
fn run_documented_commands(stack: &Stack) {
    /// Commands that need a cluster, systemd, the node agent or a local node, or that the stack has already run.
    const LEFT_OUT: [&str; 10] = [
        "nova-policy ",
        "kubectl ",
        "journalctl ",
        "nova-agent ",
        "/var/l",
        "nova.tmp",
        "curl ",
        "promtool check ",
        "prometheus ",
        "sed ",
    ];
    let traced = "GET http://other.test/ HTTP/1.1\r\nHost: other.test\r\n\
                  traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n\r\n";
    assert_eq!(stack.node.connect_proxy(POD_X).round_trip(traced).status, 403);
    let record = wait_for("the call is audited", || stack.node.audit_matching(|it| it["trace_id"].is_string()).pop());

    let pages = ["docs/operations/runbook.md", "docs/operations/monitoring.md"];
    let pages = pages.map(|page| std::fs::read_to_string(workspace_root().join(page)).unwrap()).concat();
    let script = between(&pages, "```sh\n", "```").collect::<String>().replace("|\n", "|").replace("\\\n", "");
    let commands = script.lines().map(str::trim).filter(|line| !LEFT_OUT.iter().any(|part| line.contains(part)));
    let commands: BTreeSet<_> = commands.filter(|line| !line.is_empty()).collect();
    assert!(commands.len() >= 12, "{commands:#?}");
    for command in commands {
        let output = stack.shell(&format!("id={}\n{command}", record["decision_id"]));
        assert!(output.status.success() && !output.stdout.trim_ascii().is_empty(), "{command}: {output:?}");
    }
}

/// Waits until `query` returns a number, and each of `labels` is in its result.
fn require_data<'a>(stack: &Stack, query: &str, labels: impl IntoIterator<Item = &'a str>) {
    let variables = [("$node", "node-1"), ("$tenant", "t"), ("$workload", ".*"), ("$__rate_interval", "1m")];
    let query = variables.iter().fold(query.to_owned(), |query, (name, value)| query.replace(name, value));
    let series = wait_for(&format!("{query} has data"), || {
        let series = stack.query(&query);
        if series.iter().any(|series| series["value"][1] != "NaN") {
            return Some(series);
        }
        send_all_traffic(stack);
        None
    });

    for label in labels {
        assert!(series.iter().any(|series| series["metric"][label].is_string()), "{query} has no label {label}");
    }
}

/// Returns the metric names in `query`, with their matchers. Names start with `nova`, except for `up` and recorded ones.
fn selectors(query: &str) -> Vec<&str> {
    let mut rest = query;
    let mut found = Vec::new();
    while let Some(first) = rest.chars().next() {
        let name = rest.split(|c: char| !c.is_ascii_alphanumeric() && !"_:".contains(c)).next().unwrap();
        let has_matchers = rest[name.len()..].starts_with('{');
        let end = if has_matchers { rest.find('}').unwrap() + 1 } else { name.len().max(first.len_utf8()) };
        if has_matchers || name == "up" || name.contains(':') || name.starts_with("nova") {
            found.push(&rest[..end]);
        }
        rest = &rest[end..];
    }

    found
}

fn grouping_labels(query: &str) -> impl Iterator<Item = &str> {
    between(query, " by (", ")").chain(between(query, " on (", ")")).flat_map(|labels| labels.split(", "))
}

fn between<'a>(text: &'a str, open: &'a str, close: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(open).skip(1).map(move |rest| rest.split_once(close).unwrap().0)
}

fn send_allowed_traffic(node: &Node) {
    assert_eq!(node.connect_https().round_trip(ORDER).status, 200);
    let mut stream = dial(&node.ip(99), &node.addr(21, RAW_PORT)).unwrap();
    stream.write_all(ORDER.as_bytes()).unwrap();
    assert_eq!(read_response(&mut stream).unwrap().status, 200);
}

/// Sends allowed calls, and one of each kind of failure.
fn send_all_traffic(stack: &Stack) {
    let node = &stack.node;
    send_allowed_traffic(node);

    // A denial, a name without an address, and a replica on which nothing listens.
    for (host, status) in [("other.test", 403), ("api.test:9443", 502), ("service-a:8443", 502)] {
        let request = format!("GET http://{host}/v1/orders/1 HTTP/1.1\r\nHost: {host}\r\n\r\n");
        assert_eq!(node.connect_proxy(POD_X).round_trip(request).status, status, "{host}");
    }

    let mut client = node.connect_https();
    assert_eq!(client.round_trip(success_rate::get("status/500")).status, 500);
    assert_eq!(client.round_trip(success_rate::get("head/200/14")).status, 200);
    assert_eq!([ORDER, "not HTTP\r\n\r\n"].map(|request| client.round_trip(request).status), [200, 400]);

    node.connect_mtls(None, HTTPS_PORT).and_then(|mut anonymous| anonymous.read_exact(&mut [0])).unwrap_err();
    stack.send_denied_syscall();
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}
