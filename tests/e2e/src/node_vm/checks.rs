//! What must hold where a guest is its CID and nothing else.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_proto::hello::{Hello, Kind};
use serde_json::Value;

use super::node::{BOOT, Node};
use crate::lab::files::{A, X};
use crate::lab::guest::Guest;
use crate::lab::wait_for;
use crate::lab::world::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::programs::talk::{Outcome, Step};
use crate::programs::tcp_first::GREETING;

/// A call and all that belongs to it; a program takes seconds to start in such a guest.
const CALL: Duration = Duration::from_secs(60);
/// How long it is tried: a link that is too slow for the supervisor's patience is no refusal.
const CALLS: Duration = Duration::from_secs(240);
/// The audit log is written in batches.
const AUDIT: Duration = Duration::from_secs(60);
/// Where apps find the proxy.
const PROXY: &str = "tcp:127.0.0.1:3128";
/// What x may ask of service-a.
const ORDER: &str = "/v1/orders/42";

/// A check: what it finds out, for people.
type Play = fn(&mut Node) -> anyhow::Result<String>;

/// All of them. The last two need what those before them have left.
pub(super) const ALL: [(&str, Play); 10] = [
    ("two guests without a network card serve, each behind a CID of its own", serve),
    ("an allowed call passes the checks of both workloads", allowed),
    ("a call that no rule grants is refused and does not arrive", refused),
    ("a call to the internet has a credential that the app does not have", charged),
    ("bytes go both ways through a tunnel, and the end of one way is not that of the other", tunnel),
    ("a caller outside reaches the port that is open to it", from_outside),
    ("an app on AF_VSOCK without its boot token is refused", no_token),
    ("another guest's boot token makes nobody that guest", token_of_another),
    ("a guest that dies is lost, and calls to it fail", dies),
    ("the CID of a dead guest is nobody, even with its image, and the pod goes on behind another", next_boot),
];

fn serve(node: &mut Node) -> anyhow::Result<String> {
    let (x, a) = (node.until_serving(X, 1)?, node.until_serving(A, 1)?);
    ensure!(x.cid != a.cid, "both have CID {}", x.cid);
    Ok(format!("x is CID {}, service-a is CID {}", x.cid, a.cid))
}

fn allowed(node: &mut Node) -> anyhow::Result<String> {
    let (x, a) = (Node::guest(node.boot(X)?.cid), Node::guest(node.boot(A)?.cid));
    until_answered(&x, &order("GET"), "200")?;
    let requests = a.requests()?;
    let headers = requests.last().context("service-a received nothing")?["headers"].to_string();
    ensure!(headers.contains("URI=spiffe://dev.invalid/t/t/w/x"), "it does not say who called: {headers}");
    let decided = |line: &Value, direction: &str, workload: &str| {
        line["path"] == ORDER
            && line["direction"] == direction
            && line["workload"] == workload
            && line["rule"] == "x-to-a"
    };
    wait_for("both decisions in the audit log", AUDIT, || {
        let lines = node.audit()?;
        let has = |direction, workload| lines.iter().any(|line| decided(line, direction, workload));
        if has("egress", "x") && has("ingress", "service-a") { Ok(()) } else { bail!("{} lines", lines.len()) }
    })?;
    Ok("200; decided at egress of x and at ingress of service-a".into())
}

fn refused(node: &mut Node) -> anyhow::Result<String> {
    let (x, a) = (Node::guest(node.boot(X)?.cid), Node::guest(node.boot(A)?.cid));
    let answer = until_answered(&x, &order("DELETE"), "403")?;
    ensure!(answer.to_lowercase().contains("x-nova-decision-id"), "no decision: {answer}");
    let arrived = a.requests()?.iter().filter(|request| request["method"] == "DELETE").count();
    ensure!(arrived == 0, "{arrived} arrived");
    Ok("403, and nothing arrived".into())
}

fn charged(node: &mut Node) -> anyhow::Result<String> {
    let head = format!("POST http://{STRIPE_HOST}/v1/charges HTTP/1.1\r\nHost: {STRIPE_HOST}\r\nConnection: close\r\n");
    let a = Node::guest(node.boot(A)?.cid);
    until_answered(&a, &format!("{head}Content-Length: 8\r\n\r\namount=1"), "200")?;
    let seen = node.world.records("stripe")?;
    let request = seen.last().context("the stub received nothing")?;
    ensure!(request["tls"] == true && request["peer"] == A.ip, "it came otherwise: {request}");
    let credential = format!("Bearer {}", node.credential()?);
    ensure!(request["headers"].to_string().contains(&credential), "without the credential: {}", request["headers"]);
    Ok("200; over TLS, from the workload's address, with the credential".into())
}

fn tunnel(node: &mut Node) -> anyhow::Result<String> {
    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    let connect = Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n"));
    let x = Node::guest(node.boot(X)?.cid);
    both_ways(|script| x.talk(PROXY, script, CALL), Some(connect))
}

fn from_outside(node: &mut Node) -> anyhow::Result<String> {
    let port = format!("{}:5432", A.ip).parse()?;
    both_ways(|script| node.net.talk_from_outside(port, script, CALL), None)
}

/// Talks with a server that speaks first, and says at the end how much it got.
fn both_ways(talk: impl Fn(&[Step]) -> anyhow::Result<Outcome>, first: Option<Step>) -> anyhow::Result<String> {
    const SENT: usize = 100_000;
    let rest = [Step::ReadUntil(GREETING.into()), Step::SendZeros(SENT), Step::Shutdown, Step::ReadAll];
    let script: Vec<Step> = first.into_iter().chain(rest).collect();
    wait_for("the whole conversation", CALLS, || {
        let Outcome { received, end, .. } = talk(&script)?;
        let last = received.lines().last().unwrap_or_default();
        let is_whole = received.contains(GREETING) && last == format!("bye after {SENT} bytes");
        if is_whole { Ok(last.to_owned()) } else { bail!("{last:.100}, then {end}") }
    })
}

fn no_token(node: &mut Node) -> anyhow::Result<String> {
    past_the_relay(node, [0xa5; 16])
}

fn token_of_another(node: &mut Node) -> anyhow::Result<String> {
    let token = node.boot(A)?.token;
    past_the_relay(node, token)
}

/// An app of x dials the supervisor itself. It must be refused as x, whatever it says.
fn past_the_relay(node: &Node, token: [u8; 16]) -> anyhow::Result<String> {
    let refusals = || {
        let lines = node.audit()?;
        let wrong = lines.iter().filter(|line| line["reason"] == "wrong_token");
        anyhow::Ok(wrong.map(|line| line["workload"].to_string()).collect::<Vec<_>>())
    };
    let before = refusals()?.len();
    let mut bytes = Hello { kind: Kind::Proxy, framed: false, token, target: String::new() }.encode()?;
    bytes.extend_from_slice(order("GET").as_bytes());
    let script = [Step::SendB64(STANDARD.encode(bytes)), Step::ReadAll];
    let x = Node::guest(node.boot(X)?.cid);
    let workloads = wait_for("the refusal", CALLS, || {
        let outcome = x.talk(&x.uplink, &script, CALL)?;
        ensure!(outcome.received.is_empty(), "it was answered: {}", outcome.received);
        let new = refusals()?.split_off(before);
        if new.is_empty() { bail!("none in the audit log; the guest saw {}", outcome.end) } else { Ok(new) }
    })?;
    ensure!(workloads.iter().all(|workload| workload == "\"x\""), "refused as {}", workloads.join(", "));
    Ok("wrong_token, of x".into())
}

fn dies(node: &mut Node) -> anyhow::Result<String> {
    node.kill_guest(A)?;
    wait_for("its end is noticed", AUDIT, || {
        let reason = node.endpoint(A)?["reason"].take();
        if reason == "presence_lost" { Ok(()) } else { bail!("it is {reason}") }
    })?;
    let answer = until_answered(&Node::guest(node.boot(X)?.cid), &order("GET"), "50")?;
    Ok(format!("presence_lost; x reads {}", answer.lines().next().unwrap_or_default()))
}

fn next_boot(node: &mut Node) -> anyhow::Result<String> {
    let dead = node.boot(A)?;
    node.start_copy()?;
    node.start_agent()?;
    let next = node.until_serving(A, dead.generation + 1)?;
    ensure!(next.cid != dead.cid, "it has its CID again");
    let copy = Node::guest(dead.cid);
    wait_for("the other guest runs", BOOT, || copy.requests().map(drop))?;
    let outcome = call(&copy, &order("GET"))?;
    // With a decision, somebody would have been recognised.
    ensure!(!outcome.received.to_lowercase().contains("x-nova-decision-id"), "it got {}", outcome.received);
    // The next agent has taken x over as it was.
    until_answered(&Node::guest(node.until_serving(X, 1)?.cid), &order("GET"), "200")?;
    let (at_copy, at_next) = (copy.requests()?.len(), Node::guest(next.cid).requests()?.len());
    ensure!(at_copy == 0 && at_next > 0, "{at_copy} requests at the other guest, {at_next} at the pod's");
    Ok(format!("CID {} reaches nobody; service-a is CID {}", dead.cid, next.cid))
}

/// Sends a request until the status of the answer begins with `status`, and returns the answer.
fn until_answered(guest: &Guest, request: &str, status: &str) -> anyhow::Result<String> {
    let line = request.lines().next().unwrap_or_default();
    wait_for(&format!("{line} is answered with {status}"), CALLS, || {
        let Outcome { received, end, .. } = call(guest, request)?;
        if received.starts_with(&format!("HTTP/1.1 {status}")) {
            Ok(received)
        } else {
            bail!("{received:?}, then {end}")
        }
    })
}

fn call(guest: &Guest, request: &str) -> anyhow::Result<Outcome> {
    guest.talk(PROXY, &[Step::Send(request.to_owned()), Step::ReadAll], CALL)
}

/// What x may ask of service-a, if it is a GET.
fn order(method: &str) -> String {
    let host = A.host();
    format!("{method} http://{host}{ORDER} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
}
