//! Checks for a node whose guests are identified only by their vsock CID.

use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_programs::talk::{ScriptOutcome, Step};
use nova_programs::tcp_first::GREETING;
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use serde_json::Value;

use super::node::{BOOT_TIMEOUT, VmNode};
use crate::lab::external::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::{A, X};
use crate::lab::guest::{Guest, PROXY};
use crate::lab::wait_for;

/// Timeout for one request, including process startup, which takes seconds under nested emulation.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Total time to retry a request. A slow link can hit the supervisor's timeouts, which must not be mistaken for a
/// denial.
const RETRY_TIMEOUT: Duration = Duration::from_secs(240);
/// Time allowed for a record to appear, since the audit log is written in batches.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which an app leaves the server's echo unread.
const ECHO_TIMEOUT: Duration = Duration::from_secs(20);
/// A path on service-a that x may request.
const ORDER_PATH: &str = "/v1/orders/42";

/// A check. Returns a human-readable observation on success.
type CheckFn = fn(&mut VmNode) -> anyhow::Result<String>;

/// All checks, in order. The last two depend on the state left by earlier ones.
pub(super) const CHECKS: [(&str, CheckFn); 12] = [
    ("two guests without a NIC serve on distinct CIDs", guests_serve),
    ("an allowed request passes both egress and ingress", allows_granted_request),
    ("a request without a rule is denied and not delivered", denies_ungranted_request),
    ("an external request gets an injected credential", injects_credential),
    ("a tunnel carries bytes both ways and preserves half-close", tunnel_preserves_half_close),
    ("an app's reset reaches the server", forwards_reset),
    ("a killed supervisor resets the app's connection", resets_without_supervisor),
    ("an external client reaches an exposed port", accepts_external_client),
    ("a direct AF_VSOCK connection without the boot token is rejected", rejects_wrong_boot_token),
    ("another guest's boot token does not grant its identity", rejects_stolen_boot_token),
    ("a dead guest is detected and requests to it fail", detects_dead_guest),
    ("a clone on a dead guest's CID has no identity, and the pod restarts on a new CID", ignores_reused_cid),
];

fn guests_serve(node: &mut VmNode) -> anyhow::Result<String> {
    let x = node.wait_until_serving(X, 1)?;
    let a = node.wait_until_serving(A, 1)?;
    ensure!(x.cid != a.cid, "both have CID {}", x.cid);
    Ok(format!("x is CID {}, service-a is CID {}", x.cid, a.cid))
}

fn allows_granted_request(node: &mut VmNode) -> anyhow::Result<String> {
    let x = VmNode::guest(node.current_boot(X)?.cid);
    let a = VmNode::guest(node.current_boot(A)?.cid);
    retry_until_status(&x, &order_request("GET"), "200")?;
    let requests = a.requests()?;
    let headers = requests.last().context("service-a received nothing")?["headers"].to_string();
    ensure!(
        headers.contains("URI=spiffe://dev.invalid/t/t/w/x"),
        "client identity is missing from the headers: {headers}"
    );

    let is_decision = |record: &Value, direction: &str, workload: &str| {
        record["path"] == ORDER_PATH
            && record["direction"] == direction
            && record["workload"] == workload
            && record["rule"] == "x-to-a"
    };

    wait_for("both decisions in the audit log", AUDIT_TIMEOUT, || {
        let records = node.audit_records()?;
        let has = |direction, workload| records.iter().any(|record| is_decision(record, direction, workload));
        if has("egress", "x") && has("ingress", "service-a") {
            Ok(())
        } else {
            bail!("not found in {} records", records.len())
        }
    })?;

    Ok("200; decided at egress of x and at ingress of service-a".into())
}

fn denies_ungranted_request(node: &mut VmNode) -> anyhow::Result<String> {
    let x = VmNode::guest(node.current_boot(X)?.cid);
    let a = VmNode::guest(node.current_boot(A)?.cid);
    let response = retry_until_status(&x, &order_request("DELETE"), "403")?;
    ensure!(response.to_lowercase().contains("x-nova-decision-id"), "missing decision ID: {response}");
    let delivered = a.requests()?.iter().filter(|request| request["method"] == "DELETE").count();
    ensure!(delivered == 0, "{delivered} denied requests were delivered");
    Ok("403; nothing was delivered".into())
}

fn injects_credential(node: &mut VmNode) -> anyhow::Result<String> {
    let head = format!("POST http://{STRIPE_HOST}/v1/charges HTTP/1.1\r\nHost: {STRIPE_HOST}\r\nConnection: close\r\n");
    let a = VmNode::guest(node.current_boot(A)?.cid);
    retry_until_status(&a, &format!("{head}Content-Length: 8\r\n\r\namount=1"), "200")?;
    let requests = node.external.records("stripe")?;
    let request = requests.last().context("the stub received nothing")?;
    ensure!(request["tls"] == true && request["peer"] == A.ip, "expected TLS from the workload's address: {request}");

    let credential = format!("Bearer {}", node.credential()?);
    ensure!(
        request["headers"].to_string().contains(&credential),
        "credential was not injected: {}",
        request["headers"]
    );

    Ok("200; over TLS, from the workload's address, with the credential".into())
}

fn tunnel_preserves_half_close(node: &mut VmNode) -> anyhow::Result<String> {
    let x = VmNode::guest(node.current_boot(X)?.cid);
    check_half_close(|script| x.run_script(PROXY, script, REQUEST_TIMEOUT), Some(connect_request()))
}

fn connect_request() -> Step {
    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n"))
}

/// The app closes its socket with the server's echo unread, which resets the connection.
fn forwards_reset(node: &mut VmNode) -> anyhow::Result<String> {
    const PAYLOAD_LEN: usize = 77;
    let never = Step::WaitForFile("/never".into());
    let script = [connect_request(), Step::ReadUntil(GREETING.into()), Step::SendZeros(PAYLOAD_LEN), never];
    VmNode::guest(node.current_boot(X)?.cid).run_script(PROXY, &script, ECHO_TIMEOUT)?;

    let end = wait_for("the server's connection has ended", AUDIT_TIMEOUT, || {
        let records = node.external.records("tcp-first")?;
        let record = records.iter().find(|record| record["bytes"] == PAYLOAD_LEN).context("it is still open")?;
        Ok(record["end"].to_string())
    })?;

    ensure!(end.contains("reset"), "the server saw {end}");
    Ok(end)
}

fn resets_without_supervisor(node: &mut VmNode) -> anyhow::Result<String> {
    const MARKER: &str = "/tmp/connected";
    let x = VmNode::guest(node.current_boot(X)?.cid);
    let script = [connect_request(), Step::ReadUntil(GREETING.into()), Step::MakeFile(MARKER.into()), Step::ReadAll];

    let outcome = thread::scope(|scope| {
        let app = scope.spawn(|| x.run_script(PROXY, &script, RETRY_TIMEOUT));
        wait_for("the app is connected", REQUEST_TIMEOUT, || {
            let output = x.exec(&["ls", MARKER], &[], REQUEST_TIMEOUT)?;
            ensure!(output.exit == Some(0), "{}", output.stderr);
            Ok(())
        })?;

        node.kill_supervisor()?;
        app.join().map_err(|_| anyhow!("the app's thread panicked"))?
    })?;
    ensure!(outcome.end == "reset", "the app saw {}", outcome.end);

    // The agent restarts the supervisor, which the next checks need.
    retry_until_status(&x, &order_request("GET"), "200")?;
    Ok(outcome.end)
}

fn accepts_external_client(node: &mut VmNode) -> anyhow::Result<String> {
    let address = format!("{}:5432", A.ip).parse()?;
    check_half_close(|script| node.net.run_script_from_outside(address, script, REQUEST_TIMEOUT), None)
}

/// Sends data to the server-first server, half-closes, and expects its final byte count.
fn check_half_close(
    run_script: impl Fn(&[Step]) -> anyhow::Result<ScriptOutcome>,
    prelude: Option<Step>,
) -> anyhow::Result<String> {
    const PAYLOAD_LEN: usize = 100_000;
    let steps = [Step::ReadUntil(GREETING.into()), Step::SendZeros(PAYLOAD_LEN), Step::Shutdown, Step::ReadAll];
    let script: Vec<Step> = prelude.into_iter().chain(steps).collect();
    wait_for("a complete exchange", RETRY_TIMEOUT, || {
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

/// Connects from x directly to the supervisor with `token`. The rejection must be attributed to x regardless of the
/// token.
fn check_direct_hello_rejected(node: &VmNode, token: [u8; 16]) -> anyhow::Result<String> {
    let rejections = || {
        let records = node.audit_records()?;
        let wrong_token = records.iter().filter(|record| record["reason"] == "wrong_token");
        anyhow::Ok(wrong_token.map(|record| record["workload"].to_string()).collect::<Vec<_>>())
    };

    let before = rejections()?.len();
    let mut bytes = Hello { kind: HelloKind::Proxy, framing: Framing::Raw, token, target: String::new() }.encode()?;
    bytes.extend_from_slice(order_request("GET").as_bytes());

    let script = [Step::SendB64(STANDARD.encode(bytes)), Step::ReadAll];
    let x = VmNode::guest(node.current_boot(X)?.cid);
    let workloads = wait_for("the rejection in the audit log", RETRY_TIMEOUT, || {
        let outcome = x.run_script(&x.uplink, &script, REQUEST_TIMEOUT)?;
        ensure!(outcome.received.is_empty(), "unexpected response: {}", outcome.received);
        let new = rejections()?.split_off(before);
        if new.is_empty() { bail!("no wrong_token record; the guest saw {}", outcome.end) } else { Ok(new) }
    })?;
    ensure!(workloads.iter().all(|workload| workload == "\"x\""), "rejection attributed to {}", workloads.join(", "));
    Ok("wrong_token, attributed to x".into())
}

fn detects_dead_guest(node: &mut VmNode) -> anyhow::Result<String> {
    node.kill_guest(A)?;
    wait_for("the guest's death is detected", AUDIT_TIMEOUT, || {
        let reason = node.endpoint(A)?["reason"].take();
        if reason == "presence_lost" { Ok(()) } else { bail!("reason is {reason}") }
    })?;
    let response = retry_until_status(&VmNode::guest(node.current_boot(X)?.cid), &order_request("GET"), "50")?;
    Ok(format!("presence_lost; x receives {}", response.lines().next().unwrap_or_default()))
}

fn ignores_reused_cid(node: &mut VmNode) -> anyhow::Result<String> {
    let dead = node.current_boot(A)?;
    node.start_clone()?;
    node.start_agent()?;
    let next = node.wait_until_serving(A, dead.generation + 1)?;
    ensure!(next.cid != dead.cid, "the dead guest's CID was reused");

    let clone = VmNode::guest(dead.cid);
    wait_for("the clone is running", BOOT_TIMEOUT, || clone.requests().map(drop))?;
    let outcome = send_request(&clone, &order_request("GET"))?;

    // A decision ID would mean that the clone was recognized as a workload.
    ensure!(
        !outcome.received.to_lowercase().contains("x-nova-decision-id"),
        "the clone got a decision: {}",
        outcome.received
    );

    // The restarted agent adopted x's guest without rebooting it.
    retry_until_status(&VmNode::guest(node.wait_until_serving(X, 1)?.cid), &order_request("GET"), "200")?;
    let clone_requests = clone.requests()?.len();
    let pod_requests = VmNode::guest(next.cid).requests()?.len();
    ensure!(
        clone_requests == 0 && pod_requests > 0,
        "the clone received {clone_requests} requests and the pod {pod_requests}"
    );

    Ok(format!("CID {} has no identity; service-a is CID {}", dead.cid, next.cid))
}

/// Retries a request until the response status starts with `status`, and returns the response.
fn retry_until_status(guest: &Guest, request: &str, status: &str) -> anyhow::Result<String> {
    let request_line = request.lines().next().unwrap_or_default();
    wait_for(&format!("{request_line} returns {status}"), RETRY_TIMEOUT, || {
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

/// Builds a request from x to service-a. The policy allows GET but not DELETE.
fn order_request(method: &str) -> String {
    let host = A.host();
    format!("{method} http://{host}{ORDER_PATH} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
}
