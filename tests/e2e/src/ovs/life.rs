//! What comes through to a workload in each step of its life.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use super::{BLOCKED_CONNECT_TIMEOUT, SHORT_TIMEOUT, OvsFixture};
use crate::lab::files::{A, Workload, X};
use crate::lab::net::OUTSIDE_IP;
use crate::lab::wait_for;
use crate::programs::talk::Step;
use crate::programs::tcp_first::GREETING;

/// For a call that is open while a drain is looked at.
const OPEN_CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// The pod that gets service-a's address after the first one.
const SUCCESSOR: Workload = Workload { pod: "pod-next", ..A };
/// What the switch drops because its workload takes no callers.
const NOT_READY_DROP_FLOW: [&str; 2] = ["table=1", "priority=0 "];
/// What it drops because no workload has the address.
const UNASSIGNED_DROP_FLOW: [&str; 1] = ["priority=10,in_port=patch-vpc "];

pub(super) fn allows_only_egress_before_ready(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    fixture.wait_until_pingable(X).context("x is READY")?;
    // x stands first in the file.
    fixture.edit_placements(|text| text.replacen("state: ready", "state: pending", 1))?;
    wait_for("nova-agent read it", SHORT_TIMEOUT, || match fixture.node.pod(X.pod)?["phase"].as_str() {
        Some("pending") => Ok(()),
        other => bail!("x is {other:?}"),
    })?;
    fixture.node.agent_cli(&["restart", X.pod])?;
    wait_for("x waits for READY", SHORT_TIMEOUT, || match fixture.node.phase(X.pod)?.as_str() {
        "HEALTHY" => Ok(()),
        other => bail!("it is {other}"),
    })?;
    let switch = &fixture.switch;
    let replies = wait_for("x has its flows", SHORT_TIMEOUT, || switch.flow(&["+rpl", X.ip]))?;
    let dropped = switch.flow(&NOT_READY_DROP_FLOW)?.packets;
    fixture.wait_until_unpingable(X).context("before READY")?;
    let outcome = fixture.connect_inbound(X, &[], BLOCKED_CONNECT_TIMEOUT)?;
    ensure!(!outcome.connected && outcome.end == "timeout", "a caller got through before READY: {outcome:?}");
    wait_for_drops(fixture, &NOT_READY_DROP_FLOW, dropped + 4)?;
    fixture.check_egress(X).context("before READY")?;
    // The same flow without its condition: the kernel answers for x since its route is there.
    let unrestricted = replies.text.replace("ct_state=+est+rpl+trk,", "").replace("priority=100", "priority=300");
    ensure!(unrestricted != replies.text, "no condition in {}", replies.text);
    switch.add_flow(&unrestricted)?;
    wait_for("without the limit x is reached", SHORT_TIMEOUT, || {
        if fixture.replies_to_ping(X)? { Ok(()) } else { bail!("it is not: this check proves nothing") }
    })?;
    switch.remove_flow(&unrestricted)?;
    fixture.edit_placements(|text| text)?;
    fixture.node.wait_for_workloads(&[X])?;
    fixture.wait_until_pingable(X).context("x is READY again")
}

pub(super) fn fails_start_without_flows(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let message = fixture.switch.while_unreachable(|| match fixture.node.agent_cli(&["restart", X.pod]) {
        Ok(output) => bail!("it starts: {output}"),
        Err(error) => Ok(format!("{error:#}")),
    })?;
    ensure!(message.contains("see that ovs-vswitchd runs"), "{message}");
    ensure!(fixture.node.pod(X.pod)?["phase"] == "failed", "x runs without its flows");
    fixture.node.agent_cli(&["restart", X.pod])?;
    fixture.node.wait_for_workloads(&[X])
}

pub(super) fn blocks_new_connections_in_drain(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    fixture.wait_until_pingable(A).context("service-a is READY")?;
    let fixture = &*fixture;
    std::thread::scope(|scope| {
        let marker = fixture.node.run_dir.join("drain-seen");
        let script = [
            Step::ReadUntil(GREETING.into()),
            Step::WaitForFile(marker.clone()),
            Step::Send("still here\n".into()),
            Step::ReadUntil("still here\n".into()),
            Step::Shutdown,
            Step::ReadAll,
        ];
        let open = scope.spawn(move || fixture.connect_inbound(A, &script, OPEN_CONNECTION_TIMEOUT));
        wait_for("the call is open", SHORT_TIMEOUT, || {
            let records = external_audit_records(fixture, A)?;
            let count = |kind: &str| records.iter().filter(|record| record["kind"] == kind).count();
            if count("open") > count("close") { Ok(()) } else { bail!("not yet") }
        })?;
        let drained = scope.spawn(|| fixture.node.agent_cli(&["drain", A.pod]));
        let drain_flow = ["table=1", "priority=200", "+est", A.ip];
        wait_for("the switch limits service-a", SHORT_TIMEOUT, || fixture.switch.flow(&drain_flow))?;
        let dropped = fixture.switch.flow(&NOT_READY_DROP_FLOW)?.packets;
        fixture.wait_until_unpingable(A)?;
        let outcome = fixture.connect_inbound(A, &[], BLOCKED_CONNECT_TIMEOUT)?;
        ensure!(!outcome.connected && outcome.end == "timeout", "a new caller got through: {outcome:?}");
        wait_for_drops(fixture, &NOT_READY_DROP_FLOW, dropped + 4)?;
        std::fs::write(marker, "")?;
        let open = open.join().map_err(|_| anyhow::anyhow!("the open call panicked"))??;
        ensure!(open.received.contains("still here") && open.end == "fin", "the open call was cut: {open:?}");
        drained.join().map_err(|_| anyhow::anyhow!("the drain panicked"))??;
        Ok(())
    })
}

pub(super) fn drops_packets_for_removed_pod(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let leftover = fixture.switch.flows(&[A.ip])?;
    ensure!(leftover.is_empty(), "flows of a pod that is gone: {leftover:#?}");
    let dropped = fixture.switch.flow(&UNASSIGNED_DROP_FLOW)?.packets;
    // Its callers try again.
    fixture.wait_until_unpingable(A)?;
    let outcome = fixture.connect_inbound(A, &[], BLOCKED_CONNECT_TIMEOUT)?;
    ensure!(!outcome.connected && outcome.end == "timeout", "an address that rests takes a call: {outcome:?}");
    wait_for_drops(fixture, &UNASSIGNED_DROP_FLOW, dropped + 4)?;
    fixture.edit_placements(|text| text.replace(&format!("pod_uid: {}\n", A.pod), &format!("pod_uid: {}\n", SUCCESSOR.pod)))?;
    fixture.node.wait_for_workloads(&[SUCCESSOR])?;
    let records = external_audit_records(fixture, SUCCESSOR)?;
    ensure!(records.is_empty(), "the next pod got calls for the last one: {records:?}");
    let events = event_history(fixture)?;
    let position = |pod: &str, step: &str| {
        let found = events.iter().rposition(|(event_pod, event_step)| event_pod == pod && event_step == step);
        found.with_context(|| format!("{pod} has no {step} in {events:?}"))
    };
    let (removed, cooldown) = (position(A.pod, "flows_removed")?, position(A.pod, "ip_cooling")?);
    ensure!(removed < cooldown && cooldown < position(SUCCESSOR.pod, "flows_added")?, "in another order: {events:?}");
    ensure!(position(SUCCESSOR.pod, "flows_added")? < position(SUCCESSOR.pod, "flows_opened")?, "in another order: {events:?}");
    ensure!(position(SUCCESSOR.pod, "flows_opened")? < position(SUCCESSOR.pod, "ready")?, "READY before callers get through: {events:?}");
    fixture.wait_until_pingable(SUCCESSOR).context("the next pod is READY")
}

/// Waits until a flow that drops has counted `least` packets.
fn wait_for_drops(fixture: &OvsFixture, flow: &[&str], min_packets: u64) -> anyhow::Result<()> {
    wait_for("the switch counts what it dropped", SHORT_TIMEOUT, || match fixture.switch.flow(flow)?.packets {
        packets if packets >= min_packets => Ok(()),
        packets => bail!("{packets} of {min_packets}"),
    })
}

/// What the audit log has of calls from outside to a pod.
fn external_audit_records(fixture: &OvsFixture, to: Workload) -> anyhow::Result<Vec<Value>> {
    let from_outside = |record: &Value| record["src"].as_str().is_some_and(|src| src.starts_with(OUTSIDE_IP));
    Ok(fixture.node.audit_records()?.into_iter().filter(|record| record["pod_uid"] == to.pod && from_outside(record)).collect())
}

/// What happened to which pod, in order.
fn event_history(fixture: &OvsFixture) -> anyhow::Result<Vec<(String, String)>> {
    let status: Value = serde_json::from_str(&fixture.node.agent_cli(&["status", "--json"])?)?;
    let text = |event: &Value, key: &str| event[key].as_str().unwrap_or_default().to_owned();
    let events = status["history"].as_array().context("no history")?;
    Ok(events.iter().map(|event| (text(event, "pod_uid"), text(event, "step"))).collect())
}
