//! Checks which traffic reaches a workload in each lifecycle phase.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;
use serde_json::Value;

use super::{BLOCKED_CONNECT_TIMEOUT, OvsFixture, SHORT_TIMEOUT};
use crate::lab::files::{A, Workload, X};
use crate::lab::net::OUTSIDE_IP;
use crate::lab::wait_for;

/// Timeout for the connection that stays open during the drain check.
const OPEN_CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// The pod that reuses service-a's address.
const SUCCESSOR: Workload = Workload { pod: "pod-next", ..A };
/// Matches the flow that drops packets for workloads that are not accepting connections.
const NOT_READY_DROP_FLOW: [&str; 2] = ["table=1", "priority=0 "];
/// Matches the flow that drops packets for unassigned addresses.
const UNASSIGNED_DROP_FLOW: [&str; 1] = ["priority=10,in_port=patch-vpc "];

pub(super) fn allows_only_egress_before_ready(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    fixture.wait_until_pingable(X).context("x is READY")?;

    // x is the first entry in the file.
    fixture.edit_placements(|text| text.replacen("state: ready", "state: pending", 1))?;
    wait_for("the agent reloads the placements", SHORT_TIMEOUT, || match fixture.node.pod(X.pod)?["phase"].as_str() {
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
    ensure!(!outcome.connected && outcome.end == "timeout", "client connected before READY: {outcome:?}");

    wait_for_drops(fixture, &NOT_READY_DROP_FLOW, dropped + 4)?;
    fixture.check_egress(X).context("before READY")?;

    // Negative control: install the same flow without its conntrack match. The kernel replies for x because its route
    // exists.
    let unrestricted = replies.text.replace("ct_state=+est+rpl+trk,", "").replace("priority=100", "priority=300");
    ensure!(unrestricted != replies.text, "no conntrack match in {}", replies.text);

    switch.add_flow(&unrestricted)?;
    wait_for("x is reachable without the conntrack match", SHORT_TIMEOUT, || {
        if fixture.replies_to_ping(X)? { Ok(()) } else { bail!("negative control failed: x is still unreachable") }
    })?;
    switch.remove_flow(&unrestricted)?;
    fixture.edit_placements(|text| text)?;
    fixture.node.wait_for_workloads(&[X])?;
    fixture.wait_until_pingable(X).context("x is READY again")
}

pub(super) fn fails_start_without_flows(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let message = fixture.switch.while_unreachable(|| match fixture.node.agent_cli(&["restart", X.pod]) {
        Ok(output) => bail!("restart unexpectedly succeeded: {output}"),
        Err(error) => Ok(format!("{error:#}")),
    })?;
    ensure!(message.contains("check that ovs-vswitchd is running"), "{message}");
    ensure!(fixture.node.pod(X.pod)?["phase"] == "failed", "x is running without its flows");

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
        wait_for("the connection is open", SHORT_TIMEOUT, || {
            let records = external_audit_records(fixture, A)?;
            let count = |kind: &str| records.iter().filter(|record| record["kind"] == kind).count();
            if count("open") > count("close") { Ok(()) } else { bail!("no open connection") }
        })?;

        let drained = scope.spawn(|| fixture.node.agent_cli(&["drain", A.pod]));
        let drain_flow = ["table=1", "priority=200", "+est", A.ip];
        wait_for("service-a's drain flow is installed", SHORT_TIMEOUT, || fixture.switch.flow(&drain_flow))?;
        let dropped = fixture.switch.flow(&NOT_READY_DROP_FLOW)?.packets;
        fixture.wait_until_unpingable(A)?;
        let outcome = fixture.connect_inbound(A, &[], BLOCKED_CONNECT_TIMEOUT)?;
        ensure!(!outcome.connected && outcome.end == "timeout", "new client connected during the drain: {outcome:?}");

        wait_for_drops(fixture, &NOT_READY_DROP_FLOW, dropped + 4)?;
        std::fs::write(marker, "")?;
        let open = open.join().map_err(|_| anyhow::anyhow!("connection thread panicked"))??;
        ensure!(open.received.contains("still here") && open.end == "fin", "open connection was aborted: {open:?}");

        drained.join().map_err(|_| anyhow::anyhow!("drain thread panicked"))??;
        Ok(())
    })
}

pub(super) fn drops_packets_for_removed_pod(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let leftover = fixture.switch.flows(&[A.ip])?;
    ensure!(leftover.is_empty(), "flows of the removed pod remain: {leftover:#?}");

    let dropped = fixture.switch.flow(&UNASSIGNED_DROP_FLOW)?.packets;

    // Simulate clients of the removed pod retrying.
    fixture.wait_until_unpingable(A)?;
    let outcome = fixture.connect_inbound(A, &[], BLOCKED_CONNECT_TIMEOUT)?;
    ensure!(!outcome.connected && outcome.end == "timeout", "address in cooldown accepted a connection: {outcome:?}");

    wait_for_drops(fixture, &UNASSIGNED_DROP_FLOW, dropped + 4)?;
    fixture.edit_placements(|text| {
        text.replace(&format!("pod_uid: {}\n", A.pod), &format!("pod_uid: {}\n", SUCCESSOR.pod))
    })?;
    fixture.node.wait_for_workloads(&[SUCCESSOR])?;
    let records = external_audit_records(fixture, SUCCESSOR)?;
    ensure!(records.is_empty(), "successor received its predecessor's connections: {records:?}");

    let events = event_history(fixture)?;
    let position = |pod: &str, step: &str| {
        let found = events.iter().rposition(|(event_pod, event_step)| event_pod == pod && event_step == step);
        found.with_context(|| format!("{pod} has no {step} in {events:?}"))
    };

    let removed = position(A.pod, "flows_removed")?;
    let cooldown = position(A.pod, "ip_cooling")?;
    ensure!(
        removed < cooldown && cooldown < position(SUCCESSOR.pod, "flows_added")?,
        "unexpected event order: {events:?}"
    );
    ensure!(
        position(SUCCESSOR.pod, "flows_added")? < position(SUCCESSOR.pod, "flows_opened")?,
        "unexpected event order: {events:?}"
    );
    ensure!(
        position(SUCCESSOR.pod, "flows_opened")? < position(SUCCESSOR.pod, "ready")?,
        "READY was reported before the flows were opened: {events:?}"
    );

    fixture.wait_until_pingable(SUCCESSOR).context("the successor is READY")
}

/// Waits until a drop flow has counted at least `min_packets` packets.
pub(super) fn wait_for_drops(fixture: &OvsFixture, flow: &[&str], min_packets: u64) -> anyhow::Result<()> {
    wait_for("the switch counts the dropped packets", SHORT_TIMEOUT, || match fixture.switch.flow(flow)?.packets {
        packets if packets >= min_packets => Ok(()),
        packets => bail!("{packets} of {min_packets}"),
    })
}

/// Returns the audit records of external connections to a pod.
fn external_audit_records(fixture: &OvsFixture, to: Workload) -> anyhow::Result<Vec<Value>> {
    let from_outside = |record: &Value| record["src"].as_str().is_some_and(|src| src.starts_with(OUTSIDE_IP));
    Ok(fixture
        .node
        .audit_records()?
        .into_iter()
        .filter(|record| record["pod_uid"] == to.pod && from_outside(record))
        .collect())
}

/// Returns the agent's event history as `(pod UID, step)` pairs.
fn event_history(fixture: &OvsFixture) -> anyhow::Result<Vec<(String, String)>> {
    let status: Value = serde_json::from_str(&fixture.node.agent_cli(&["status", "--json"])?)?;
    let text = |event: &Value, key: &str| event[key].as_str().unwrap_or_default().to_owned();
    let events = status["history"].as_array().context("no history")?;
    Ok(events.iter().map(|event| (text(event, "pod_uid"), text(event, "step"))).collect())
}
