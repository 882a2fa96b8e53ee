//! What comes through to a workload in each step of its life.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use super::{IN_VAIN, PROMPT, Stand};
use crate::lab::files::{A, Workload, X};
use crate::lab::net::OUTSIDE;
use crate::lab::wait_for;
use crate::programs::talk::Step;
use crate::programs::tcp_first::GREETING;

/// For a call that is open while a drain is looked at.
const CALL: Duration = Duration::from_secs(120);
/// The pod that gets service-a's address after the first one.
const NEXT: Workload = Workload { pod: "pod-next", ..A };
/// What the switch drops because its workload takes no callers.
const REFUSED: [&str; 2] = ["table=1", "priority=0 "];
/// What it drops because no workload has the address.
const UNKNOWN: [&str; 1] = ["priority=10,in_port=patch-vpc "];

pub(super) fn starting(stand: &mut Stand) -> anyhow::Result<()> {
    stand.heeds_pings(X).context("x is READY")?;
    // x stands first in the file.
    stand.place(|text| text.replacen("state: ready", "state: pending", 1))?;
    wait_for("nova-agent read it", PROMPT, || match stand.node.pod(X.pod)?["phase"].as_str() {
        Some("pending") => Ok(()),
        other => bail!("x is {other:?}"),
    })?;
    stand.node.novalet(&["restart", X.pod])?;
    wait_for("x waits for READY", PROMPT, || match stand.node.phase(X.pod)?.as_str() {
        "HEALTHY" => Ok(()),
        other => bail!("it is {other}"),
    })?;
    let switch = &stand.switch;
    let replies = wait_for("x has its flows", PROMPT, || switch.flow(&["+rpl", X.ip]))?;
    let refused = switch.flow(&REFUSED)?.packets;
    stand.ignores_pings(X).context("before READY")?;
    let outcome = stand.call(X, &[], IN_VAIN)?;
    ensure!(!outcome.connected && outcome.end == "timeout", "a caller got through before READY: {outcome:?}");
    counted(stand, &REFUSED, refused + 4)?;
    stand.call_out(X).context("before READY")?;
    // The same flow without its condition: the kernel answers for x since its route is there.
    let unlimited = replies.text.replace("ct_state=+est+rpl+trk,", "").replace("priority=100", "priority=300");
    ensure!(unlimited != replies.text, "no condition in {}", replies.text);
    switch.add(&unlimited)?;
    wait_for("without the limit x is reached", PROMPT, || {
        if stand.answers_ping(X)? { Ok(()) } else { bail!("it is not: this check proves nothing") }
    })?;
    switch.remove(&unlimited)?;
    stand.place(|text| text)?;
    stand.node.wait_until_these_serve(&[X])?;
    stand.heeds_pings(X).context("x is READY again")
}

pub(super) fn refused(stand: &mut Stand) -> anyhow::Result<()> {
    let said = stand.switch.out_of_reach(|| match stand.node.novalet(&["restart", X.pod]) {
        Ok(said) => bail!("it starts: {said}"),
        Err(error) => Ok(format!("{error:#}")),
    })?;
    ensure!(said.contains("see that ovs-vswitchd runs"), "{said}");
    ensure!(stand.node.pod(X.pod)?["phase"] == "failed", "x runs without its flows");
    stand.node.novalet(&["restart", X.pod])?;
    stand.node.wait_until_these_serve(&[X])
}

pub(super) fn draining(stand: &mut Stand) -> anyhow::Result<()> {
    stand.heeds_pings(A).context("service-a is READY")?;
    let stand = &*stand;
    std::thread::scope(|scope| {
        let seen = stand.node.run.join("drain-seen");
        let script = [
            Step::ReadUntil(GREETING.into()),
            Step::WaitForFile(seen.clone()),
            Step::Send("still here\n".into()),
            Step::ReadUntil("still here\n".into()),
            Step::Shutdown,
            Step::ReadAll,
        ];
        let open = scope.spawn(move || stand.call(A, &script, CALL));
        wait_for("the call is open", PROMPT, || {
            let lines = calls_from_outside(stand, A)?;
            let count = |kind: &str| lines.iter().filter(|line| line["kind"] == kind).count();
            if count("open") > count("close") { Ok(()) } else { bail!("not yet") }
        })?;
        let drained = scope.spawn(|| stand.node.novalet(&["drain", A.pod]));
        let limit = ["table=1", "priority=200", "+est", A.ip];
        wait_for("the switch limits service-a", PROMPT, || stand.switch.flow(&limit))?;
        let refused = stand.switch.flow(&REFUSED)?.packets;
        stand.ignores_pings(A)?;
        let outcome = stand.call(A, &[], IN_VAIN)?;
        ensure!(!outcome.connected && outcome.end == "timeout", "a new caller got through: {outcome:?}");
        counted(stand, &REFUSED, refused + 4)?;
        std::fs::write(seen, "")?;
        let open = open.join().map_err(|_| anyhow::anyhow!("the open call panicked"))??;
        ensure!(open.received.contains("still here") && open.end == "fin", "the open call was cut: {open:?}");
        drained.join().map_err(|_| anyhow::anyhow!("the drain panicked"))??;
        Ok(())
    })
}

pub(super) fn gone(stand: &mut Stand) -> anyhow::Result<()> {
    let left = stand.switch.flows(&[A.ip])?;
    ensure!(left.is_empty(), "flows of a pod that is gone: {left:#?}");
    let unknown = stand.switch.flow(&UNKNOWN)?.packets;
    // Its callers try again.
    stand.ignores_pings(A)?;
    let outcome = stand.call(A, &[], IN_VAIN)?;
    ensure!(!outcome.connected && outcome.end == "timeout", "an address that rests takes a call: {outcome:?}");
    counted(stand, &UNKNOWN, unknown + 4)?;
    stand.place(|text| text.replace(&format!("pod_uid: {}\n", A.pod), &format!("pod_uid: {}\n", NEXT.pod)))?;
    stand.node.wait_until_these_serve(&[NEXT])?;
    let seen = calls_from_outside(stand, NEXT)?;
    ensure!(seen.is_empty(), "the next pod got calls for the last one: {seen:?}");
    let order = steps(stand)?;
    let at = |pod: &str, step: &str| {
        let found = order.iter().rposition(|(of, what)| of == pod && what == step);
        found.with_context(|| format!("{pod} has no {step} in {order:?}"))
    };
    let (removed, rests) = (at(A.pod, "flows_removed")?, at(A.pod, "ip_cooling")?);
    ensure!(removed < rests && rests < at(NEXT.pod, "flows_added")?, "in another order: {order:?}");
    ensure!(at(NEXT.pod, "flows_added")? < at(NEXT.pod, "flows_opened")?, "in another order: {order:?}");
    ensure!(at(NEXT.pod, "flows_opened")? < at(NEXT.pod, "ready")?, "READY before callers get through: {order:?}");
    stand.heeds_pings(NEXT).context("the next pod is READY")
}

/// Waits until a flow that drops has counted `least` packets.
fn counted(stand: &Stand, flow: &[&str], least: u64) -> anyhow::Result<()> {
    wait_for("the switch counts what it dropped", PROMPT, || match stand.switch.flow(flow)?.packets {
        packets if packets >= least => Ok(()),
        packets => bail!("{packets} of {least}"),
    })
}

/// What the audit log has of calls from outside to a pod.
fn calls_from_outside(stand: &Stand, to: Workload) -> anyhow::Result<Vec<Value>> {
    let from_outside = |line: &Value| line["src"].as_str().is_some_and(|src| src.starts_with(OUTSIDE));
    Ok(stand.node.audit()?.into_iter().filter(|line| line["pod_uid"] == to.pod && from_outside(line)).collect())
}

/// What happened to which pod, in order.
fn steps(stand: &Stand) -> anyhow::Result<Vec<(String, String)>> {
    let status: Value = serde_json::from_str(&stand.node.novalet(&["status", "--json"])?)?;
    let text = |event: &Value, key: &str| event[key].as_str().unwrap_or_default().to_owned();
    let events = status["history"].as_array().context("no history")?;
    Ok(events.iter().map(|event| (text(event, "pod_uid"), text(event, "step"))).collect())
}
