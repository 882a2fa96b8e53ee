//! Checks the filtering on the two switch ports, independent of workload state.

use std::time::Duration;

use anyhow::{bail, ensure};
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;
use serde_json::Value;

use super::{OvsFixture, SHORT_TIMEOUT, ping, pings_received};
use crate::lab::files::{A, X};
use crate::lab::net::{DNS_IP, STRIPE_IP, TCP_FIRST_IP, ip};
use crate::lab::spawn::{NetNs, command, run};
use crate::lab::switch::{Flow, GATEWAY_IP, GATEWAY_MAC, SUPERVISOR_MAC};
use crate::lab::wait_for;

/// An unassigned address in the node's subnet.
const UNASSIGNED_IP: &str = "10.64.3.60";
/// A MAC address other than the supervisor's.
const FOREIGN_MAC: &str = "02:00:00:00:00:66";
/// Number of bytes that the client sends and gets echoed back.
const PAYLOAD_LEN: usize = 300_000;

pub(super) fn replies_to_gateway_arp(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let node = fixture.node.net.node;
    let switch = &fixture.switch;

    let ping_with_fresh_arp = || {
        ip(node, "neigh flush dev up0")?;
        ping(node, Some(A.ip), TCP_FIRST_IP)
    };

    wait_for("a workload address can ping through the gateway", SHORT_TIMEOUT, || {
        if ping_with_fresh_arp()? { Ok(()) } else { bail!("no reply via {GATEWAY_IP}") }
    })?;
    let arp_flow = switch.flow(&["arp_op=1"])?;
    ensure!(arp_flow.text.contains(GATEWAY_MAC), "unexpected gateway MAC: {}", arp_flow.text);

    wait_for("the switch counts the ARP reply", SHORT_TIMEOUT, || match switch.flow(&["arp_op=1"])?.packets {
        0 => bail!("no packets counted"),
        _ => Ok(()),
    })?;

    switch.without_flow(&arp_flow, || {
        wait_for("the gateway is unreachable without the ARP flow", SHORT_TIMEOUT, || {
            if ping_with_fresh_arp()? { bail!("still reachable") } else { Ok(()) }
        })
    })?;

    wait_for("the gateway is reachable again", SHORT_TIMEOUT, || {
        if ping_with_fresh_arp()? { Ok(()) } else { bail!("still unreachable") }
    })
}

pub(super) fn drops_spoofed_sources(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let node = fixture.node.net.node;
    let external = fixture.node.net.world;
    check_source_is_blocked(fixture, UNASSIGNED_IP, node, "sup")?;

    // MAC spoofing must be blocked: posing as the gateway would capture traffic that other VPC hosts send to it.
    let before = flushed_ping_count(fixture)?;
    ip(node, &format!("link set up0 address {FOREIGN_MAC}"))?;
    ping(node, Some(A.ip), TCP_FIRST_IP)?;
    ip(node, &format!("link set up0 address {SUPERVISOR_MAC}"))?;
    ensure!(pings_received(external)? == before, "spoofed MAC address was not dropped");
    wait_for("pings pass with the original MAC address", SHORT_TIMEOUT, || {
        if ping(node, Some(A.ip), TCP_FIRST_IP)? { Ok(()) } else { bail!("negative control failed: no reply") }
    })
}

/// Returns the number of pings the external network has received, after flushing with one more ping. The switch
/// preserves order, so none is in flight once that ping gets a reply.
fn flushed_ping_count(fixture: &OvsFixture) -> anyhow::Result<u64> {
    let flush_ping = ["ping", "-n", "-c", "1", "-W", "20", "-I", A.ip, TCP_FIRST_IP];
    wait_for("a ping gets a reply", SHORT_TIMEOUT, || run(&mut command(fixture.node.net.node, flush_ping)?))?;
    pings_received(fixture.node.net.world)
}

/// Checks that `port` drops packets that the supervisor in `net` sends from `address`, which belongs to none of its
/// workloads.
pub(super) fn check_source_is_blocked(
    fixture: &OvsFixture,
    address: &str,
    net: NetNs,
    port: &str,
) -> anyhow::Result<()> {
    let external = fixture.node.net.world;
    let switch = &fixture.switch;
    let drop_flow = format!("priority=10,in_port={port} ");
    let patterns = [drop_flow.as_str()];
    ip(net, &format!("route add local {address}/32 dev lo table local"))?;
    let before = flushed_ping_count(fixture)?;
    let dropped = switch.flow(&patterns)?.packets;
    ping(net, Some(address), TCP_FIRST_IP)?;
    ensure!(pings_received(external)? == before, "spoofed source address was not dropped");

    wait_for("the switch counts the dropped packets", SHORT_TIMEOUT, || {
        let current = switch.flow(&patterns)?.packets;
        if current >= dropped + 3 { Ok(()) } else { bail!("counter went from {dropped} to {current}") }
    })?;

    switch.without_flow(&switch.flow(&patterns)?, || {
        wait_for("the spoofed source passes without the drop flow", SHORT_TIMEOUT, || {
            ping(net, Some(address), TCP_FIRST_IP)?;
            if pings_received(external)? > before { Ok(()) } else { bail!("negative control failed: no ping arrived") }
        })
    })?;

    ip(net, &format!("route del local {address}/32 dev lo table local"))
}

pub(super) fn restricts_management_address(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let node = fixture.node.net.node;
    let external = fixture.node.net.world;
    let switch = &fixture.switch;
    fixture.check_egress(X)?;

    wait_for("the switch counts the DNS query and reply", SHORT_TIMEOUT, || {
        let queries = switch.flow(&["udp", "tp_dst=53"])?;
        let replies = switch.flow(&["udp", "tp_src=53"])?;
        if queries.packets > 0 && replies.packets > 0 { Ok(()) } else { bail!("{queries:?}, {replies:?}") }
    })?;

    let before = flushed_ping_count(fixture)?;
    for to in [DNS_IP, STRIPE_IP, TCP_FIRST_IP] {
        ensure!(!ping(node, None, to)?, "management address can ping {to}");
    }

    let url = format!("https://{STRIPE_IP}/");
    let curl = command(node, ["curl", "-sk", "--connect-timeout", "2", &url])?.output()?;

    // curl exit code 28 is a timeout.
    ensure!(curl.status.code() == Some(28), "management address can reach {STRIPE_IP}: {curl:?}");
    ensure!(pings_received(external)? == before, "pings from the management address were not dropped");
    Ok(())
}

/// Checks the switch's byte counters against the audit log.
///
/// The log counts payload and the switch counts whole frames. Each frame has 54 to 94 header bytes (Ethernet 14, IP 20,
/// TCP 20 to 60), which bounds the expected count. A further 5% is allowed for retransmissions.
pub(super) fn counters_match_audit_log(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let switch = &fixture.switch;
    let read_flows = || {
        let to = switch.flow(&["table=0", "in_port=patch-vpc", &format!("nw_dst={} ", A.ip)])?;
        let from = switch.flow(&["table=0", "in_port=sup", &format!("nw_src={} ", A.ip)])?;
        anyhow::Ok([to, from])
    };

    let before = stable_counters(&read_flows)?;
    let script = [Step::ReadUntil(GREETING.into()), Step::SendZeros(PAYLOAD_LEN), Step::Shutdown, Step::ReadAll];
    let outcome = fixture.connect_inbound(A, &script, SHORT_TIMEOUT)?;
    ensure!(outcome.end == "fin", "connection ended with {}", outcome.end);

    let record = wait_for("the connection's close record is written", SHORT_TIMEOUT, || {
        let is_close_record = |record: &Value| {
            record["kind"] == "close" && record["workload"] == A.id && record["bytes_in"] == PAYLOAD_LEN
        };
        fixture
            .node
            .audit_records()?
            .into_iter()
            .find(is_close_record)
            .ok_or_else(|| anyhow::anyhow!("no audit record yet"))
    })?;

    wait_for("switch and audit log agree", SHORT_TIMEOUT, || {
        for ((current, before), key) in read_flows()?.iter().zip(&before).zip(["bytes_in", "bytes_out"]) {
            let logged = record[key].as_u64().unwrap_or_default();
            let packets = current.packets - before.0;
            let bytes = current.bytes - before.1;
            let min = logged + packets * 54;
            let max = logged + logged / 20 + packets * 94;
            ensure!(
                packets > 0 && (min..=max).contains(&bytes),
                "{key}: audit log has {logged}, switch has {bytes} in {packets} packets, expected {min} to {max}"
            );
        }
        Ok(())
    })
}

/// Returns each flow's packet and byte counts once they are stable. The switch updates its statistics about twice a
/// second.
fn stable_counters(read_flows: &impl Fn() -> anyhow::Result<[Flow; 2]>) -> anyhow::Result<[(u64, u64); 2]> {
    let sample = || anyhow::Ok(read_flows()?.map(|flow| (flow.packets, flow.bytes)));
    wait_for("the counters are stable", SHORT_TIMEOUT, || {
        let before = sample()?;
        std::thread::sleep(Duration::from_millis(1500));
        if sample()? == before { Ok(before) } else { bail!("counters are still changing") }
    })
}
