//! Scenarios for requests that a guest sends.

use std::time::Duration;

use anyhow::Context;
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;
use serde_json::Value;

use super::{Checks, Scenario, SharedState};
use crate::lab::external::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::{self, A, B, Workload, X};
use crate::lab::guest::{CurlResponse, PROXY};
use crate::lab::node::LabNode;
use crate::lab::wait_for;

/// Time allowed for a record to appear, since the audit log is written in batches.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const ALLOWED: Scenario = Scenario {
    id: 1,
    title: "curl in x: GET http://service-a.t.nova/v1/orders/42",
    expected: "200; service-a sees x's SPIFFE ID and address; one rule allows both egress and ingress",
    run: allowed,
};

fn allowed(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let response = node.guest(X).curl(&["http://service-a.t.nova/v1/orders/42"])?;
    checks.record(format!("{} {}", response.status, one_line(&response.body)), response.status == 200);
    let requests = received_requests(node, A, "/v1/orders/42")?;
    let request = requests.first().context("service-a received nothing")?;
    let xfcc = header(request, "x-forwarded-client-cert");
    let xff = header(request, "x-forwarded-for");
    checks.record(format!("XFCC {xfcc}"), xfcc.contains(&format!("URI={}", node.identities.spiffe_id(X))));
    checks.record(format!("X-Forwarded-For {xff}"), xff == X.ip);

    let decisions = wait_for("two decisions in the audit log", AUDIT_TIMEOUT, || {
        let records = audited_requests(node, "/v1/orders/42")?;
        if records.len() >= 2 { Ok(records) } else { anyhow::bail!("{} so far", records.len()) }
    })?;

    let mut rules: Vec<String> = decisions.iter().map(|record| describe_decision(record, "rule")).collect();
    rules.sort();
    checks.record(rules.join(", "), rules == ["egress of x: x-to-a", "ingress of service-a: x-to-a"]);
    Ok(())
}

pub(super) const DENIED_METHOD: Scenario = Scenario {
    id: 2,
    title: "the same request with DELETE",
    expected: "403 with a decision ID; service-a receives nothing",
    run: denied_method,
};

fn denied_method(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let before = node.guest(A).requests()?.len();
    let response = node.guest(X).curl(&["-X", "DELETE", "http://service-a.t.nova/v1/orders/42"])?;
    check_denied(checks, &response);
    let delivered = node.guest(A).requests()?.len() - before;
    checks.record(format!("{delivered} requests at service-a"), delivered == 0);
    Ok(())
}

pub(super) const NO_RULE: Scenario =
    Scenario { id: 3, title: "x calls b, which no rule allows", expected: "403 from x's egress", run: no_rule };

fn no_rule(node: &mut LabNode, checks: &mut Checks, state: &mut SharedState) -> anyhow::Result<()> {
    let response = node.guest(X).curl(&["http://b.t.nova/v1/things"])?;
    check_denied(checks, &response);
    let id = response.header("x-nova-decision-id").unwrap_or_default().to_owned();
    let record = wait_for("the decision in the audit log", AUDIT_TIMEOUT, || {
        node.audit_records()?.into_iter().find(|record| record["decision_id"] == id.as_str()).context("not found")
    })?;
    let decision = describe_decision(&record, "verdict");
    checks.record(format!("{decision} ({})", str_field(&record, "reason")), decision == "egress of x: deny");
    let delivered = node.guest(B).requests()?.len();
    checks.record(format!("{delivered} requests at b"), delivered == 0);
    state.denial_id = Some(id);
    Ok(())
}

pub(super) const CREDENTIAL_INJECTION: Scenario = Scenario {
    id: 5,
    title: "curl in service-a: POST http://api.stripe.com/v1/charges",
    expected: "the supervisor originates TLS from service-a's address and injects a credential that the app never sees",
    run: credential_injection,
};

fn credential_injection(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let response = node.guest(A).curl(&["-d", "amount=1", "http://api.stripe.com/v1/charges"])?;
    checks.record(response.status.to_string(), response.status == 200);
    let requests = node.external.records("stripe")?;
    let request =
        requests.iter().find(|record| record["target"] == "/v1/charges").context("the stub received nothing")?;
    let sni = str_field(request, "sni");
    let peer = str_field(request, "peer");
    checks.record(format!("TLS with SNI {sni}"), request["tls"] == true && sni == STRIPE_HOST);
    checks.record(format!("from {peer}"), peer == A.ip);
    let body_len = &request["body_length"];
    checks.record(format!("{} of {body_len} bytes", str_field(request, "method")), body_len == 8);
    let credential = std::fs::read_to_string(files::credential_path(&node.run_dir.join("node")))?;
    checks.record("credential injected", header(request, "authorization") == format!("Bearer {credential}"));
    Ok(())
}

pub(super) const TUNNEL: Scenario = Scenario {
    id: 9,
    title: "x: CONNECT to db.example.net:5432, a server-first protocol",
    expected: "bytes flow both ways; the response still arrives after x half-closes",
    run: tunnel,
};

fn tunnel(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    const PAYLOAD_LEN: usize = 300_000;
    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    let script = [
        Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n")),
        Step::ReadUntil(GREETING.into()),
        Step::SendZeros(PAYLOAD_LEN),
        Step::Shutdown,
        Step::ReadAll,
    ];

    let outcome = node.guest(X).run_script(PROXY, &script, SCRIPT_TIMEOUT)?;
    let status = outcome.received.lines().next().unwrap_or_default().to_owned();
    checks.record(status.clone(), status.starts_with("HTTP/1.1 200"));
    checks.record("greeting received", outcome.received.contains(GREETING));
    let bye = format!("bye after {PAYLOAD_LEN} bytes");
    let last = outcome.received.lines().last().unwrap_or_default();
    let zeros = outcome.received.matches('\0').count();
    checks.record(format!("{zeros} zeros echoed"), zeros == PAYLOAD_LEN);
    checks.record(format!("after half-close: {last:.60}"), last == bye && outcome.end == "fin");
    let close = wait_for("the server's record", AUDIT_TIMEOUT, || {
        node.external.records("tcp-first")?.into_iter().find(|record| record["event"] == "close").context("still open")
    })?;
    let bytes = &close["bytes"];
    let peer = str_field(&close, "peer");
    let end = str_field(&close, "end");
    let ok = bytes == PAYLOAD_LEN && peer == X.ip && end == "fin";
    checks.record(format!("the server received {bytes} bytes from {peer}, then {end}"), ok);
    Ok(())
}

pub(super) const CANONICAL_PATH: Scenario = Scenario {
    id: 13,
    title: "x: /v1/orders/%2e%2e/admin; then two pipelined requests, the second denied",
    expected: "400; then 200 and 403, and service-a receives only the first",
    run: canonical_path,
};

fn canonical_path(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let before = node.guest(A).requests()?.len();
    let response = node.guest(X).curl(&["--path-as-is", "http://service-a.t.nova/v1/orders/%2e%2e/admin"])?;
    checks.record(response.status.to_string(), response.status == 400);

    let request = |method: &str, extra_header: &str| {
        format!(
            "{method} http://service-a.t.nova/v1/orders/13 HTTP/1.1\r\nHost: service-a.t.nova\r\n{extra_header}\r\n"
        )
    };

    let pipelined = request("GET", "") + &request("DELETE", "Connection: close\r\n");
    let outcome = node.guest(X).run_script(PROXY, &[Step::Send(pipelined), Step::ReadAll], SCRIPT_TIMEOUT)?;
    let statuses: Vec<&str> = outcome
        .received
        .match_indices("HTTP/1.1 ")
        .filter_map(|(offset, _)| outcome.received.get(offset + 9..offset + 12))
        .collect();

    checks.record(statuses.join(" and "), statuses == ["200", "403"]);
    let delivered: Vec<String> =
        node.guest(A).requests()?.iter().skip(before).map(|record| str_field(record, "line")).collect();
    checks.record(
        format!("service-a received: {}", delivered.join(", ")),
        delivered.len() == 1 && delivered[0].starts_with("GET /v1/orders/13 "),
    );

    Ok(())
}

/// Checks for a 403 response that carries a decision ID.
pub(super) fn check_denied(checks: &mut Checks, response: &CurlResponse) {
    let id = response.header("x-nova-decision-id").unwrap_or_default();
    checks.record(format!("{} with decision ID {id}", response.status), response.status == 403 && !id.is_empty());
}

/// Returns the requests received by a workload's app whose request line contains `needle`.
pub(super) fn received_requests(node: &LabNode, workload: Workload, needle: &str) -> anyhow::Result<Vec<Value>> {
    let all = node.guest(workload).requests()?;
    Ok(all.into_iter().filter(|record| str_field(record, "line").contains(needle)).collect())
}

/// Returns the audit records of requests for `path`.
fn audited_requests(node: &LabNode, path: &str) -> anyhow::Result<Vec<Value>> {
    let records = node.audit_records()?;
    Ok(records.into_iter().filter(|record| record["kind"] == "request" && record["path"] == path).collect())
}

/// Returns a header of a recorded request. Duplicates are joined so that they fail comparisons.
pub(super) fn header(record: &Value, name: &str) -> String {
    let headers = record["headers"].as_array().map(Vec::as_slice).unwrap_or_default();
    let has_name = |pair: &&Value| pair[0].as_str().is_some_and(|key| key.eq_ignore_ascii_case(name));
    headers.iter().filter(has_name).filter_map(|pair| pair[1].as_str()).collect::<Vec<_>>().join(" | ")
}

pub(super) fn str_field(value: &Value, key: &str) -> String {
    value[key].as_str().unwrap_or_default().to_owned()
}

/// Formats an audit record as `<direction> of <workload>: <value of key>`.
fn describe_decision(record: &Value, key: &str) -> String {
    format!("{} of {}: {}", str_field(record, "direction"), str_field(record, "workload"), str_field(record, key))
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
