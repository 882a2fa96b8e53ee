//! What must hold where a guest is its CID and nothing else.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_proto::hello::{Hello, HelloKind};
use serde_json::Value;

use super::node::{BOOT_TIMEOUT, VmNode};
use crate::lab::files::{A, X};
use crate::lab::guest::Guest;
use crate::lab::wait_for;
use crate::lab::world::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::programs::talk::{ScriptOutcome, Step};
use crate::programs::tcp_first::GREETING;

/// A call and all that belongs to it; a program takes seconds to start in such a guest.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it is tried: a link that is too slow for the supervisor's patience is no refusal.
const RETRY_TIMEOUT: Duration = Duration::from_secs(240);
/// The audit log is written in batches.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Where apps find the proxy.
const PROXY: &str = "tcp:127.0.0.1:3128";
/// What x may ask of service-a.
const ORDER_PATH: &str = "/v1/orders/42";

/// A check: what it finds out, for people.
type CheckFn = fn(&mut VmNode) -> anyhow::Result<String>;

/// All of them. The last two need what those before them have left.
pub(super) const CHECKS: [(&str, CheckFn); 10] = [
    ("two guests without a network card serve, each behind a CID of its own", guests_serve),
    ("an allowed call passes the checks of both workloads", allows_granted_request),
    ("a call that no rule grants is refused and does not arrive", denies_ungranted_request),
    ("a call to the internet has a credential that the app does not have", injects_credential),
    ("bytes go both ways through a tunnel, and the end of one way is not that of the other", tunnel_preserves_half_close),
    ("a caller outside reaches the port that is open to it", accepts_external_client),
    ("an app on AF_VSOCK without its boot token is refused", rejects_wrong_boot_token),
    ("another guest's boot token makes nobody that guest", rejects_stolen_boot_token),
    ("a guest that dies is lost, and calls to it fail", detects_dead_guest),
    ("the CID of a dead guest is nobody, even with its image, and the pod goes on behind another", ignores_reused_cid),
];

fn guests_serve(node: &mut VmNode) -> anyhow::Result<String> {
    let (x, a) = (node.wait_until_serving(X, 1)?, node.wait_until_serving(A, 1)?);
    ensure!(x.cid != a.cid, "both have CID {}", x.cid);
    Ok(format!("x is CID {}, service-a is CID {}", x.cid, a.cid))
}

fn allows_granted_request(node: &mut VmNode) -> anyhow::Result<String> {
    let (x, a) = (VmNode::guest(node.current_boot(X)?.cid), VmNode::guest(node.current_boot(A)?.cid));
    retry_until_status(&x, &order_request("GET"), "200")?;
    let requests = a.requests()?;
    let headers = requests.last().context("service-a received nothing")?["headers"].to_string();
    ensure!(headers.contains("URI=spiffe://dev.invalid/t/t/w/x"), "it does not say who called: {headers}");
    let is_decision = |record: &Value, direction: &str, workload: &str| {
        record["path"] == ORDER_PATH
            && record["direction"] == direction
            && record["workload"] == workload
            && record["rule"] == "x-to-a"
    };
    wait_for("both decisions in the audit log", AUDIT_TIMEOUT, || {
        let records = node.audit_records()?;
        let has = |direction, workload| records.iter().any(|record| is_decision(record, direction, workload));
        if has("egress", "x") && has("ingress", "service-a") { Ok(()) } else { bail!("{} lines", records.len()) }
    })?;
    Ok("200; decided at egress of x and at ingress of service-a".into())
}

fn denies_ungranted_request(node: &mut VmNode) -> anyhow::Result<String> {
    let (x, a) = (VmNode::guest(node.current_boot(X)?.cid), VmNode::guest(node.current_boot(A)?.cid));
    let response = retry_until_status(&x, &order_request("DELETE"), "403")?;
    ensure!(response.to_lowercase().contains("x-nova-decision-id"), "no decision: {response}");
    let delivered = a.requests()?.iter().filter(|request| request["method"] == "DELETE").count();
    ensure!(delivered == 0, "{delivered} arrived");
    Ok("403, and nothing arrived".into())
}

fn injects_credential(node: &mut VmNode) -> anyhow::Result<String> {
    let head = format!("POST http://{STRIPE_HOST}/v1/charges HTTP/1.1\r\nHost: {STRIPE_HOST}\r\nConnection: close\r\n");
    let a = VmNode::guest(node.current_boot(A)?.cid);
    retry_until_status(&a, &format!("{head}Content-Length: 8\r\n\r\namount=1"), "200")?;
    let requests = node.external.records("stripe")?;
    let request = requests.last().context("the stub received nothing")?;
    ensure!(request["tls"] == true && request["peer"] == A.ip, "it came otherwise: {request}");
    let credential = format!("Bearer {}", node.credential()?);
    ensure!(request["headers"].to_string().contains(&credential), "without the credential: {}", request["headers"]);
    Ok("200; over TLS, from the workload's address, with the credential".into())
}

fn tunnel_preserves_half_close(node: &mut VmNode) -> anyhow::Result<String> {
    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    let connect = Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n"));
    let x = VmNode::guest(node.current_boot(X)?.cid);
    check_half_close(|script| x.run_script(PROXY, script, REQUEST_TIMEOUT), Some(connect))
}

fn accepts_external_client(node: &mut VmNode) -> anyhow::Result<String> {
    let address = format!("{}:5432", A.ip).parse()?;
    check_half_close(|script| node.net.run_script_from_outside(address, script, REQUEST_TIMEOUT), None)
}

/// Talks with a server that speaks first, and says at the end how much it got.
fn check_half_close(run_script: impl Fn(&[Step]) -> anyhow::Result<ScriptOutcome>, prelude: Option<Step>) -> anyhow::Result<String> {
    const PAYLOAD_LEN: usize = 100_000;
    let steps = [Step::ReadUntil(GREETING.into()), Step::SendZeros(PAYLOAD_LEN), Step::Shutdown, Step::ReadAll];
    let script: Vec<Step> = prelude.into_iter().chain(steps).collect();
    wait_for("the whole conversation", RETRY_TIMEOUT, || {
        let ScriptOutcome { received, end, .. } = run_script(&script)?;
        let last = received.lines().last().unwrap_or_default();
        let is_complete = received.contains(GREETING) && last == format!("bye after {PAYLOAD_LEN} bytes");
        if is_complete { Ok(last.to_owned()) } else { bail!("{last:.100}, then {end}") }
    })
}

fn rejects_wrong_boot_token(node: &mut VmNode) -> anyhow::Result<String> {
    check_direct_hello_rejected(node, [0xa5; 16])
}

fn rejects_stolen_boot_token(node: &mut VmNode) -> anyhow::Result<String> {
    let token = node.current_boot(A)?.token;
    check_direct_hello_rejected(node, token)
}

/// An app of x dials the supervisor itself. It must be refused as x, whatever it says.
fn check_direct_hello_rejected(node: &VmNode, token: [u8; 16]) -> anyhow::Result<String> {
    let rejections = || {
        let records = node.audit_records()?;
        let wrong_token = records.iter().filter(|record| record["reason"] == "wrong_token");
        anyhow::Ok(wrong_token.map(|record| record["workload"].to_string()).collect::<Vec<_>>())
    };
    let before = rejections()?.len();
    let mut bytes = Hello { kind: HelloKind::Proxy, framed: false, token, target: String::new() }.encode()?;
    bytes.extend_from_slice(order_request("GET").as_bytes());
    let script = [Step::SendB64(STANDARD.encode(bytes)), Step::ReadAll];
    let x = VmNode::guest(node.current_boot(X)?.cid);
    let workloads = wait_for("the refusal", RETRY_TIMEOUT, || {
        let outcome = x.run_script(&x.uplink, &script, REQUEST_TIMEOUT)?;
        ensure!(outcome.received.is_empty(), "it was answered: {}", outcome.received);
        let new = rejections()?.split_off(before);
        if new.is_empty() { bail!("none in the audit log; the guest saw {}", outcome.end) } else { Ok(new) }
    })?;
    ensure!(workloads.iter().all(|workload| workload == "\"x\""), "refused as {}", workloads.join(", "));
    Ok("wrong_token, of x".into())
}

fn detects_dead_guest(node: &mut VmNode) -> anyhow::Result<String> {
    node.kill_guest(A)?;
    wait_for("its end is noticed", AUDIT_TIMEOUT, || {
        let reason = node.endpoint(A)?["reason"].take();
        if reason == "presence_lost" { Ok(()) } else { bail!("it is {reason}") }
    })?;
    let response = retry_until_status(&VmNode::guest(node.current_boot(X)?.cid), &order_request("GET"), "50")?;
    Ok(format!("presence_lost; x reads {}", response.lines().next().unwrap_or_default()))
}

fn ignores_reused_cid(node: &mut VmNode) -> anyhow::Result<String> {
    let dead = node.current_boot(A)?;
    node.start_clone()?;
    node.start_agent()?;
    let next = node.wait_until_serving(A, dead.generation + 1)?;
    ensure!(next.cid != dead.cid, "it has its CID again");
    let clone = VmNode::guest(dead.cid);
    wait_for("the other guest runs", BOOT_TIMEOUT, || clone.requests().map(drop))?;
    let outcome = send_request(&clone, &order_request("GET"))?;
    // With a decision, somebody would have been recognised.
    ensure!(!outcome.received.to_lowercase().contains("x-nova-decision-id"), "it got {}", outcome.received);
    // The next agent has taken x over as it was.
    retry_until_status(&VmNode::guest(node.wait_until_serving(X, 1)?.cid), &order_request("GET"), "200")?;
    let (clone_requests, pod_requests) = (clone.requests()?.len(), VmNode::guest(next.cid).requests()?.len());
    ensure!(clone_requests == 0 && pod_requests > 0, "{clone_requests} requests at the other guest, {pod_requests} at the pod's");
    Ok(format!("CID {} reaches nobody; service-a is CID {}", dead.cid, next.cid))
}

/// Sends a request until the status of the answer begins with `status`, and returns the answer.
fn retry_until_status(guest: &Guest, request: &str, status: &str) -> anyhow::Result<String> {
    let request_line = request.lines().next().unwrap_or_default();
    wait_for(&format!("{request_line} is answered with {status}"), RETRY_TIMEOUT, || {
        let ScriptOutcome { received, end, .. } = send_request(guest, request)?;
        if received.starts_with(&format!("HTTP/1.1 {status}")) {
            Ok(received)
        } else {
            bail!("{received:?}, then {end}")
        }
    })
}

fn send_request(guest: &Guest, request: &str) -> anyhow::Result<ScriptOutcome> {
    guest.run_script(PROXY, &[Step::Send(request.to_owned()), Step::ReadAll], REQUEST_TIMEOUT)
}

/// What x may ask of service-a, if it is a GET.
fn order_request(method: &str) -> String {
    let host = A.host();
    format!("{method} http://{host}{ORDER_PATH} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
}
