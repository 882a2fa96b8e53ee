//! Runs on hand-written audit records. `frontends/local/cli/tests/grants/mod.rs` uses a real node.

use std::fs::File;
use std::path::Path;

use nova_engine::input::Input;
use nova_local::rules;
use nova_local_api::{Workload, WorkloadSpec};
use serde_json::{Value, json};

use super::proposal::propose;
use super::remedy::{Deployment, explanation};
use super::*;

/// Returns the record of a denied connection, or of a denied HTTPS request if `request` is `METHOD PATH`.
fn denial(number: usize, host: &str, request: &str) -> Value {
    let mut input =
        json!({"direction": "egress", "phase": "opaque", "source": "app", "dest_host": host, "dest_port": 443});
    if let Some((method, path)) = request.split_once(' ') {
        input["phase"] = "request".into();
        input["method"] = method.into();
        input["path"] = path.into();
    }

    let fields = json!({
        "time": format!("2026-01-31T12:00:00.{number:06}Z"), "decision_id": format!("abc-{number:x}"),
        "workload": "app", "pod_uid": "pod-1", "verdict": "deny", "reason": "no_grant", "intercepted": true,
        "kind": "request", "input": input,
    });
    with_hash(with(input, &fields))
}

fn with_hash(mut record: Value) -> Value {
    record["input_hash"] = json!(serde_json::from_value::<Input>(record["input"].clone()).unwrap().audit_hash());
    record
}

pub(super) fn with(mut record: Value, fields: &Value) -> Value {
    record.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    record
}

pub(super) fn to_event(record: &Value) -> Event {
    Event::from_line(&record.to_string()).unwrap()
}

fn lines(records: impl IntoIterator<Item = Value>) -> String {
    records.into_iter().map(|record| format!("{record}\n")).collect()
}

fn append(path: &Path, text: &str) {
    File::options().create(true).append(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
}

fn logs_of(records: impl IntoIterator<Item = Value>) -> Vec<LogReader> {
    let file = tempfile::NamedTempFile::new().unwrap();
    append(file.path(), &lines(records));
    vec![LogReader::open(file.path().to_owned()).unwrap()]
}

/// Returns the flag for the last of `records`, and any warnings.
fn proposed(records: &[Value]) -> anyhow::Result<String> {
    let event = to_event(records.last().unwrap());
    let input = event.input().unwrap().unwrap();
    let proposal = propose(&event, &input, &logs_of(records.to_vec()), None)?;
    Ok(format!("{}{}", rules::flag(&proposal.grant), " (warning)".repeat(proposal.warnings.len())))
}

fn resolved(address: &str, detail: &str) -> Value {
    let fields = json!({"verdict": "error", "reason": "address_forbidden", "detail": detail, "dest_addr": address});
    with(denial(1, "a.test", ""), &fields)
}

#[test]
fn proposes_narrowest_grant() {
    for (record, expected) in [
        (denial(1, "a.test", ""), "--allow a.test:443"),
        (denial(1, "a.test", "POST /v1/a,b"), "--allow 'POST https://a.test/v1/a,b'"),
        (denial(1, "a.test", "GET /$(id)'%20%2A"), r"--allow 'GET https://a.test/$(id)'\''%20%2A'"),
        (denial(1, "a.test", "GET /@s%2Fp"), "--allow 'GET https://a.test/@s%2Fp encoded_slash'"),
        (denial(1, "10.200.1.2", ""), "--allow 10.200.1.2:443 (warning)"),
        (resolved("[2a00:1::2]:443", "private"), "--allow 'a.test:443 addresses=2a00:1::2/128' (warning)"),
        (resolved("10.200.1.2:443", "private"), "--allow 'a.test:443 addresses=10.200.1.2/32' (warning)"),
    ] {
        assert_eq!(proposed(&[record]).unwrap(), expected);
    }
}

#[test]
fn guest_strings_never_become_wildcards() {
    for request in ["GET /**", "GET /a/*/b", "GET /a/**", "OPTIONS *", "* /a", "get /a", "GET /a//b"] {
        let flag = proposed(&[denial(1, "a.test", request)]);
        assert!(flag.is_err(), "{request}: {flag:?}");
    }
}

#[test]
fn recognizes_mcp_server_from_log() {
    let mut message = denial(1, "a.test", "POST /mcp");
    message["mcp_method"] = "initialize".into();
    let logs = logs_of([message]);

    for (host, request, is_proposed) in
        [("a.test", "POST /b", false), ("a.test", "GET /b", true), ("b.test", "POST /b", true)]
    {
        let event = to_event(&denial(2, host, request));
        let input = event.input().unwrap().unwrap();
        assert_eq!(mcp::check_against_logs(&event, &input, &logs).is_ok(), is_proposed, "{host} {request}");
    }
}

#[test]
fn method_override_is_shown_and_never_proposed() {
    let mut record = denial(1, "a.test", "GET /a");
    record["input"]["method_override"] = "DELETE".into();
    assert!(line(&to_event(&record)).ends_with("GET as DELETE a.test/a\n"));
    assert!(proposed(&[with_hash(record)]).unwrap_err().to_string().contains("--only 'GET,DELETE /PATH'"));
}

#[test]
fn shows_app_port_of_inbound_connection() {
    let inbound = json!({"direction": "ingress", "peer": "spiffe://a.test/web", "dest_port": 65535});
    for (port_name, expected) in
        [("sql", "from web to :65535"), ("forward-3f9a1c22-80", "from web to :80"), ("published-0", "from web")]
    {
        assert_eq!(to_event(&with(denial(1, port_name, ""), &inbound)).call(), expected);
    }

    // A guest chooses the host of an outbound call.
    for host in ["forward-a-80", "published-0"] {
        assert_eq!(to_event(&denial(1, host, "")).port(), Some(443));
    }
}

#[test]
fn summary_lists_only_failed_calls() {
    let workload = Workload::from(WorkloadSpec { pod_uid: "pod-1".into(), ..WorkloadSpec::default() });
    let summarize =
        |fields: &Value| summary::summarize(&logs_of([with(denial(1, "a.test", "GET /"), fields)]), &workload).unwrap();
    let closed = |status| json!({"verdict": "error", "reason": "upstream_closed", "status": status});
    for fields in [json!({"reason": "idle_timeout"}), json!({"reason": "bad_hello"}), closed(200)] {
        assert_eq!(summarize(&fields), "", "{fields}");
    }

    for fields in [closed(502), json!({"direction": null, "reason": "call_not_listed"})] {
        assert!(summarize(&fields).ends_with("`nova why ID`."), "{fields}");
    }

    assert!(summarize(&json!({})).ends_with("`nova allow ID`."));

    assert_eq!(summarize(&json!({"direction": "ingress"})), "");
    assert!(summarize(&json!({"direction": "ingress", "reason": "limit_connections"})).ends_with("`nova why ID`."));
}

#[test]
fn summary_omits_spare_connection() {
    let workload = Workload::from(WorkloadSpec { pod_uid: "pod-1".into(), ..WorkloadSpec::default() });
    let success = with(denial(1, "a.test", "GET /"), &json!({"verdict": "allow", "reason": "rule"}));
    let cases = [
        ("a.test", "closed without a request", false),
        ("a.test", "unknown_ca", true),
        ("b.test", "closed after our certificate", true),
    ];

    for (host, detail, is_listed) in cases {
        let fields = json!({"verdict": "error", "reason": "client_rejected_ca", "detail": detail});
        let logs = logs_of([success.clone(), with(denial(2, host, ""), &fields)]);
        assert_eq!(summary::summarize(&logs, &workload).unwrap().contains(host), is_listed, "{host} {detail}");
    }
}

#[test]
fn shows_record_of_newer_release() {
    let record = with(denial(1, "a.test", ""), &json!({"reason": "new", "detail": "newer", "extra": {"a": 1}}));
    let event = Event::parse(&record.to_string()).unwrap();

    assert!(line(&event).ends_with("tcp a.test:443 (new)\n"));
    assert!(explanation(&event, Deployment::Cluster).contains("reported new"));
    assert_eq!(json_line(&event), lines([with(record, &json!({"short_id": event.id()}))]));
}

#[test]
fn explains_removed_credential() {
    let workload = Workload::from(WorkloadSpec { pod_uid: "pod-1".into(), ..WorkloadSpec::default() });
    for (status, is_listed) in [(200, false), (401, true), (404, true)] {
        let fields =
            json!({"verdict": "allow", "reason": "rule", "detail": "app_credentials_removed", "status": status});
        let record = with(denial(1, "a.test", "GET /"), &fields);

        let text = summary::summarize(&logs_of([record.clone()]), &workload).unwrap();
        assert_eq!(text.contains("--secret"), is_listed, "{text}");
        assert!(explanation(&to_event(&record), Deployment::Local(None)).contains("--secret NAME@a.test"));
    }
}

#[test]
fn call_between_workloads_is_listed_once_and_explained_from_both_ends() {
    let call = |number, caller: Value, callee: Value| {
        let ingress = json!({"direction": "ingress", "workload": "db", "call_id": format!("abc-{number}")});
        [
            with(with(denial(number + 100, "db", "GET /"), &ingress), &callee),
            with(denial(number, "db", "GET /"), &caller),
        ]
    };
    let allowed = json!({"verdict": "allow", "reason": "rule"});
    let refused = json!({"verdict": "error", "reason": "callee_denied", "dest_addr": "10.0.0.2:80",
        "dest_skipped": [{"addr": "10.0.0.1:80", "action": "ejected", "reason": "upstream_refused"}]});
    // Only the callee's record shows that the third call failed.
    let calls = [call(1, allowed.clone(), allowed.clone()), call(2, refused, json!({})), call(3, allowed, json!({}))];
    let logs = logs_of(calls.concat());
    let listed = |name: Option<&str>| {
        let args = ObserveArgs {
            logs: LogArgs::default(),
            is_platform: false,
            name: name.map(Into::into),
            denied: false,
            follow: false,
            tail: 100,
            json: false,
            cluster: ClusterArgs::default(),
        };
        args.history(&logs).unwrap().iter().map(|event| event.full_id().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(listed(None), ["abc-1", "abc-2", "abc-3", "abc-67"]);
    assert_eq!(listed(Some("db")), ["abc-65", "abc-66", "abc-67"]);

    let event = Event::find(&logs, "abc-2").unwrap();
    assert!(line(&event).contains(" deny "));
    let route = why::describe_route(&event, why::callee_record(&logs, &event).unwrap().as_ref());
    for part in ["10.0.0.1:80 failed and was ejected (upstream_refused)", "was 10.0.0.2:80", "abc-2", "did not admit"] {
        assert!(route.contains(part), "{route}");
    }
    assert_eq!(Event::find(&logs_of([calls[1][0].clone()]), "abc-2").unwrap().full_id(), "abc-66");
}

#[test]
fn never_proposes_node_or_special_addresses() {
    let literals =
        ["169.254.169.254", "127.0.0.1", "10.77.0.2", "100.100.100.200", "198.18.0.1", "fe80::1", "localhost"];
    let mut cases: Vec<_> = literals.map(|host| vec![denial(1, host, "")]).into();
    cases.push(vec![resolved("169.254.169.254:443", "link_local")]);
    cases.push(vec![resolved("10.77.0.2:443", "private")]);
    cases.push(vec![resolved("127.0.0.1:443", "loopback"), denial(2, "a.test", "GET /")]);
    cases.push(vec![resolved("10.77.0.2:443", "private"), denial(2, "a.test", "")]);

    for records in cases {
        let flag = proposed(&records);
        assert!(flag.is_err(), "{records:?}: {flag:?}");
    }
}

#[test]
fn lines_are_escaped_and_keep_the_domain() {
    let host = format!("github.com.{}.evil.test", "a".repeat(60));
    let exec = json!({"id": "1-1", "kind": "syscall", "workload": "w".repeat(40), "verdict": "deny",
        "reason": "program_not_listed", "program": "/\u{1b}[2J\n\u{202e}"});
    let rendered =
        [denial(1, &host, &format!("GET /{}", "p".repeat(200))), exec].map(|record| line(&to_event(&record)));
    for line in rendered.iter().map(|line| line.strip_suffix('\n').unwrap()) {
        assert!(line.len() <= output::MIN_WIDTH && line.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{line:?}");
    }

    assert!(rendered[0].contains(".evil.test/"), "{rendered:?}");
}

#[test]
fn finds_ids_in_rotated_and_compressed_logs() {
    let dir = tempfile::tempdir().unwrap();
    let record = |number| denial(number, "a.test", "");
    append(&dir.path().join("audit.jsonl"), &lines([record(0x10)]));

    // Spans several blocks.
    let padded = |number| with(record(number), &json!({"fault": "x".repeat(70_000)}));
    append(&dir.path().join("audit.jsonl.1"), &lines((0x20..0x50).map(padded)));
    let file = File::create(dir.path().join("audit.jsonl.2.gz")).unwrap();
    let mut gzip = flate2::write::GzEncoder::new(file, flate2::Compression::fast());
    gzip.write_all(lines([record(1)]).as_bytes()).and_then(|()| gzip.finish()).unwrap();

    let logs = [LogReader::open(dir.path().join("audit.jsonl")).unwrap()];
    for event in [1, 0x10, 0x20].map(|number| to_event(&record(number))) {
        for id in [event.full_id(), &event.id(), &event.id()[..5]] {
            assert_eq!(Event::find(&logs, id).unwrap().full_id(), event.full_id());
        }
    }

    let args = ObserveArgs {
        logs: LogArgs::default(),
        is_platform: false,
        name: Some("app".into()),
        denied: true,
        follow: false,
        tail: 100,
        json: false,
        cluster: ClusterArgs::default(),
    };
    assert_eq!(args.history(&logs).unwrap().len(), 50);

    let mut errors = "0123456789abcdef".chars().filter_map(|digit| Event::find(&logs, &digit.to_string()).err());
    assert!(errors.any(|error| error.to_string().contains("several")));
}

#[test]
fn summary_is_bounded_and_ends_with_latest_denial() {
    let distinct = (0..20).map(|number| denial(number, &format!("h{number}.test"), ""));
    let repeated = (20..23).map(|number| denial(number, "last.test", ""));
    let predecessor = with(denial(23, "other.test", ""), &json!({"pod_uid": "pod-10"}));
    let workload =
        Workload::from(WorkloadSpec { name: "app".into(), pod_uid: "pod-1".into(), ..WorkloadSpec::default() });
    let text = summary::summarize(&logs_of(distinct.chain(repeated).chain([predecessor])), &workload).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!((lines[0], lines.len()), ("nova: 23 calls were denied or failed:", 11), "{text}");
    assert!(lines[8].ends_with("tcp last.test:443 x3"), "{text}");
    assert_eq!(summary::summarize(&logs_of([]), &workload).unwrap(), "");
}

/// Returns the namespace and rule of each Policy that is proposed for a denial in the namespace `shop`.
fn policies(host: &str, request: &str, fields: &Value) -> anyhow::Result<Vec<(String, Value)>> {
    let event = to_event(&with(with(denial(1, host, request), &json!({"tenant": "shop"})), fields));
    let yaml = manifest::propose(&event, &[], None)?.yaml;
    let summary =
        |policy: Value| (policy["metadata"]["namespace"].as_str().unwrap().into(), policy["spec"]["rules"][0].clone());
    Ok(yaml.split("---\n").map(|document| summary(serde_saphyr::from_str(document).unwrap())).collect())
}

#[test]
fn proposes_policies() {
    let from = json!({"workload": "app"});
    let http = json!({"methods": ["GET"], "paths": ["/a"]});
    let external = json!({"from": from, "to": {"external": "a.test", "port": 443}, "http": http, "tls": "intercept"});
    assert_eq!(policies("a.test", "GET /a", &json!({})).unwrap(), [("shop".into(), external)]);

    let service = json!({"from": from, "to": {"service": "cache", "port": 6379}});
    let fields = json!({"dest_service": "shop/cache:6379"});
    assert_eq!(policies("redis.shop.nova", "", &fields).unwrap(), [("shop".into(), service)]);

    let egress = json!({"from": from, "to": {"service": "api", "namespace": "bank", "port": 80}, "http": http});
    let from = json!({"workload": "app", "namespace": "shop"});
    let ingress = json!({"from": from, "to": {"workload": "ledger", "port": 443}, "http": http});
    let both = policies("ledger.bank.nova", "GET /a", &json!({"dest_service": "bank/api:80"})).unwrap();
    assert_eq!(both, [("shop".into(), egress), ("bank".into(), ingress)]);

    assert!(policies("redis.shop.nova", "GET /**", &fields).is_err(), "a guest's path must not become a pattern");
    assert!(policies("redis.shop.nova", "", &json!({"reason": "upstream_refused"})).is_err());
}

#[test]
fn forged_name_is_no_wildcard() {
    assert!(policies("redis.shop.nova", "", &json!({"workload": "*"})).is_err());
}

#[test]
fn ignores_events_about_other_namespaces() {
    let event = |namespace: &str| {
        let annotations = json!({nova_audit::RECORD_ANNOTATION: json!({"tenant": "bank"}).to_string()});
        json!({"metadata": {"namespace": namespace, "annotations": annotations}, "reportingInstance": "n1"})
    };
    assert!(cluster::record_of(&event("bank")).is_some());
    assert_eq!(cluster::record_of(&event("shop")), None);
}

#[test]
fn rejects_decision_of_another_node() {
    let decision = |tenant, workload| {
        to_event(&json!({"direction": "egress", "decision_id": "a-1", "tenant": tenant, "workload": workload}))
    };
    let record = |node: &str, event: &Event| cluster::NodeRecord {
        node: node.to_owned(),
        line: json!(event.to_json()).to_string(),
    };
    let genuine = decision("shop", "web");
    let forged = decision("shop", "api");

    let mut records = [record("n1", &genuine)].into();
    assert_eq!(cluster::reporter(&records, &genuine).unwrap(), "n1");
    records.insert(record("n2", &forged));
    assert!(cluster::reporter(&records, &forged).is_err());

    let config = json!({"spec": {"pods": {"uid": {"endpoint": {"tenant": "shop", "workload_id": "web"}}}}});
    assert!(cluster::has_run_workload(&config, &genuine));
    assert!(!cluster::has_run_workload(&config, &forged));
    assert!(!cluster::has_run_workload(&config, &decision("bank", "web")));
}
