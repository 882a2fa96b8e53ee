//! What the two ports of the switch let through, whatever the workloads do.

use std::time::Duration;

use anyhow::{bail, ensure};
use serde_json::Value;

use super::{PROMPT, Stand, ping, pings_received};
use crate::lab::files::{A, X};
use crate::lab::net::{DNS, STRIPE, TCP_FIRST, ip};
use crate::lab::spawn::{Net, command, run};
use crate::lab::switch::{Flow, GATEWAY, GATEWAY_MAC, SUPERVISOR_MAC};
use crate::lab::wait_for;
use crate::programs::talk::Step;
use crate::programs::tcp_first::GREETING;

/// An address of the node's subnet that no workload has.
const NOBODY: &str = "10.64.3.60";
/// A hardware address that is not the supervisor's.
const FOREIGN_MAC: &str = "02:00:00:00:00:66";
/// What a caller sends, and gets back.
const SENT: usize = 300_000;

pub(super) fn gateway(stand: &mut Stand) -> anyhow::Result<()> {
    let (node, switch) = (stand.node.net.node, &stand.switch);
    let asks_anew = || {
        ip(node, "neigh flush dev up0")?;
        ping(node, Some(A.ip), TCP_FIRST)
    };
    wait_for("a workload's address gets through the gateway", PROMPT, || {
        if asks_anew()? { Ok(()) } else { bail!("not through {GATEWAY}") }
    })?;
    let answers = switch.flow(&["arp_op=1"])?;
    ensure!(answers.text.contains(GATEWAY_MAC), "another gateway: {}", answers.text);
    wait_for("the switch counts its answer", PROMPT, || match switch.flow(&["arp_op=1"])?.packets {
        0 => bail!("none yet"),
        _ => Ok(()),
    })?;
    switch.without(&answers, || {
        wait_for("without its answer nobody finds the gateway", PROMPT, || {
            if asks_anew()? { bail!("it is found") } else { Ok(()) }
        })
    })?;
    wait_for("the gateway is found again", PROMPT, || if asks_anew()? { Ok(()) } else { bail!("not yet") })
}

pub(super) fn spoofed(stand: &mut Stand) -> anyhow::Result<()> {
    let (node, world) = (stand.node.net.node, stand.node.net.world);
    stays_in(stand, NOBODY, node, "sup")?;
    // Whoever sends as the gateway gets what others of the VPC send to it.
    let before = arrived(stand)?;
    ip(node, &format!("link set up0 address {FOREIGN_MAC}"))?;
    ping(node, Some(A.ip), TCP_FIRST)?;
    ip(node, &format!("link set up0 address {SUPERVISOR_MAC}"))?;
    ensure!(pings_received(world)? == before, "a foreign hardware address got out");
    wait_for("with its own one it gets out", PROMPT, || {
        if ping(node, Some(A.ip), TCP_FIRST)? { Ok(()) } else { bail!("it does not: this check proves nothing") }
    })
}

/// Pings that have arrived in the world so far. Once the last one is answered none is on its way: the switch keeps their order.
fn arrived(stand: &Stand) -> anyhow::Result<u64> {
    let last = ["ping", "-n", "-c", "1", "-W", "20", "-I", A.ip, TCP_FIRST];
    wait_for("a ping is answered", PROMPT, || run(&mut command(stand.node.net.node, last)?))?;
    pings_received(stand.node.net.world)
}

/// What the supervisor in `net` sends from an address that is not its workloads' does not get out of its `port`.
pub(super) fn stays_in(stand: &Stand, address: &str, net: Net, port: &str) -> anyhow::Result<()> {
    let (world, switch) = (stand.node.net.world, &stand.switch);
    let drops = format!("priority=10,in_port={port} ");
    let parts = [drops.as_str()];
    ip(net, &format!("route add local {address}/32 dev lo table local"))?;
    let (before, dropped) = (arrived(stand)?, switch.flow(&parts)?.packets);
    ping(net, Some(address), TCP_FIRST)?;
    ensure!(pings_received(world)? == before, "a source that is not its workloads' got out");
    wait_for("the switch counts what it dropped", PROMPT, || {
        let now = switch.flow(&parts)?.packets;
        if now >= dropped + 3 { Ok(()) } else { bail!("{now} after {dropped}") }
    })?;
    switch.without(&switch.flow(&parts)?, || {
        wait_for("without that flow the source gets out", PROMPT, || {
            ping(net, Some(address), TCP_FIRST)?;
            if pings_received(world)? > before { Ok(()) } else { bail!("it does not: this check proves nothing") }
        })
    })?;
    ip(net, &format!("route del local {address}/32 dev lo table local"))
}

pub(super) fn management(stand: &mut Stand) -> anyhow::Result<()> {
    let (node, world, switch) = (stand.node.net.node, stand.node.net.world, &stand.switch);
    stand.call_out(X)?;
    wait_for("the switch counts question and answer", PROMPT, || {
        let (asked, answered) = (switch.flow(&["udp", "tp_dst=53"])?, switch.flow(&["udp", "tp_src=53"])?);
        if asked.packets > 0 && answered.packets > 0 { Ok(()) } else { bail!("{asked:?}, {answered:?}") }
    })?;
    let before = arrived(stand)?;
    for to in [DNS, STRIPE, TCP_FIRST] {
        ensure!(!ping(node, None, to)?, "the management address pings {to}");
    }
    let url = format!("https://{STRIPE}/");
    let connected = command(node, ["curl", "-sk", "--connect-timeout", "2", &url])?.output()?;
    // 28: nobody answered in time.
    ensure!(connected.status.code() == Some(28), "the management address reaches {STRIPE}: {connected:?}");
    ensure!(pings_received(world)? == before, "pings of the management address got out");
    Ok(())
}

/// The log counts payload, the switch whole frames. Each frame has 54 to 94 bytes of headers (Ethernet 14, IP 20, TCP 20 to 60), so the
/// payload and the number of packets say between which two sums the switch's count must be; a twentieth is left for what was sent twice.
pub(super) fn counters(stand: &mut Stand) -> anyhow::Result<()> {
    let switch = &stand.switch;
    let counted = || {
        let to = switch.flow(&["table=0", "in_port=patch-vpc", &format!("nw_dst={} ", A.ip)])?;
        let from = switch.flow(&["table=0", "in_port=sup", &format!("nw_src={} ", A.ip)])?;
        anyhow::Ok([to, from])
    };
    let before = settled(&counted)?;
    let script = [Step::ReadUntil(GREETING.into()), Step::SendZeros(SENT), Step::Shutdown, Step::ReadAll];
    let outcome = stand.call(A, &script, PROMPT)?;
    ensure!(outcome.end == "fin", "the call ended with {}", outcome.end);
    let line = wait_for("the call in the audit log", PROMPT, || {
        let is_it = |line: &Value| line["kind"] == "close" && line["workload"] == A.id && line["bytes_in"] == SENT;
        stand.node.audit()?.into_iter().find(is_it).ok_or_else(|| anyhow::anyhow!("no line yet"))
    })?;
    wait_for("switch and audit log agree", PROMPT, || {
        for ((now, before), key) in counted()?.iter().zip(&before).zip(["bytes_in", "bytes_out"]) {
            let logged = line[key].as_u64().unwrap_or_default();
            let (packets, bytes) = (now.packets - before.0, now.bytes - before.1);
            let (least, most) = (logged + packets * 54, logged + logged / 20 + packets * 94);
            ensure!(
                packets > 0 && (least..=most).contains(&bytes),
                "{key}: {logged} in the log, {bytes} in {packets} packets in the switch, not {least} to {most}"
            );
        }
        Ok(())
    })
}

/// Packets and bytes of each flow once they stand still: the switch adds up what it forwards about twice a second.
fn settled(counted: &impl Fn() -> anyhow::Result<[Flow; 2]>) -> anyhow::Result<[(u64, u64); 2]> {
    let numbers = || anyhow::Ok(counted()?.map(|flow| (flow.packets, flow.bytes)));
    wait_for("the counters stand still", PROMPT, || {
        let before = numbers()?;
        std::thread::sleep(Duration::from_millis(1500));
        if numbers()? == before { Ok(before) } else { bail!("they do not") }
    })
}
