//! Checks the paths between a management address and its services and scrapers.

use std::process::{Output, Stdio};

use anyhow::ensure;
use nova_programs::tcp_first::GREETING;

use super::lifecycle::wait_for_drops;
use super::{OvsFixture, SHORT_TIMEOUT};
use crate::lab::external::TCP_FIRST_PORT;
use crate::lab::files::{A, B};
use crate::lab::net::{MANAGEMENT_IP, METRICS_PORT, OUTSIDE_IP, TCP_FIRST_IP};
use crate::lab::spawn::{NetNs, command};
use crate::lab::switch::{DEDICATED_IP, SUPERVISOR_MAC, UNUSED_SERVICE_PORT};
use crate::lab::wait_for;

/// The exit code of curl after a timeout.
const CURL_TIMED_OUT: i32 = 28;
/// Matches the flow that drops a management address's packets that are not replies.
const NOT_A_REPLY_DROP_FLOW: [&str; 2] = ["table=3", "priority=0 "];

pub(super) fn opens_only_listed_paths(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let net = &fixture.node.net;
    check_paths(fixture, net.node, MANAGEMENT_IP)?;

    let metrics = metrics_url(MANAGEMENT_IP);
    check_dropped(net.world, &[&metrics])?;
    check_dropped(net.outside, &[&format!("http://{MANAGEMENT_IP}:22")])?;
    check_dropped(net.node, &[&format!("http://{TCP_FIRST_IP}:22")])?;

    // A connection within the namespace never reaches the switch, so the supervisor must reset it.
    let from_workload = curl(net.node, &["--interface", A.ip, &metrics])?;
    ensure!(!from_workload.status.success(), "a workload's address can read the metrics");
    Ok(())
}

pub(super) fn admits_only_replies(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    let net = &fixture.node.net;
    let switch = &fixture.switch;
    let dropped = switch.flow(&NOT_A_REPLY_DROP_FLOW)?.packets;

    // No supervisor listens on the second slot's port.
    let metrics_port = (METRICS_PORT + 1).to_string();
    check_dropped(net.node, &["--local-port", &metrics_port, &format!("http://{OUTSIDE_IP}:22")])?;

    let service_port = UNUSED_SERVICE_PORT.to_string();
    let metrics = metrics_url(MANAGEMENT_IP);
    let from_service = ["--interface", TCP_FIRST_IP, "--local-port", &service_port, &metrics];
    check_dropped(net.world, &from_service)?;
    wait_for_drops(fixture, &NOT_A_REPLY_DROP_FLOW, dropped + 2)?;

    // Negative control: admit the same packets without conntrack.
    let stateless = format!("table=3,priority=300,in_port=patch-vpc actions=mod_dl_dst:{SUPERVISOR_MAC},output:sup");
    switch.add_flow(&stateless)?;
    let result = wait_for_text(net.world, &from_service, "nova_ready");
    switch.remove_flow(&stateless)?;
    result
}

/// Checks the paths of b's dedicated supervisor in `net`, and that b cannot scrape the shared supervisor.
pub(super) fn check_dedicated_paths(fixture: &OvsFixture, net: NetNs) -> anyhow::Result<()> {
    check_paths(fixture, net, DEDICATED_IP)?;

    check_dropped(net, &["--interface", B.ip, &metrics_url(MANAGEMENT_IP)])?;
    wait_for_drops(fixture, &["table=2", &format!("nw_dst={MANAGEMENT_IP},tp_dst={METRICS_PORT} ")], 1)
}

/// Checks that the supervisor in `net` can reach its service, and can be scraped at `address`.
fn check_paths(fixture: &OvsFixture, net: NetNs, address: &str) -> anyhow::Result<()> {
    wait_for_text(net, &[&format!("telnet://{TCP_FIRST_IP}:{TCP_FIRST_PORT}")], GREETING.trim_end())?;
    wait_for_text(fixture.node.net.outside, &[&metrics_url(address)], "nova_ready")
}

fn wait_for_text(net: NetNs, args: &[&str], expected: &str) -> anyhow::Result<()> {
    wait_for("the server responds", SHORT_TIMEOUT, || {
        let output = curl(net, args)?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains(expected), "curl {args:?}: {output:?}");
        Ok(())
    })
}

/// Checks that a connection times out. If its packets passed, it would be accepted or refused.
fn check_dropped(net: NetNs, args: &[&str]) -> anyhow::Result<()> {
    let output = curl(net, args)?;
    ensure!(output.status.code() == Some(CURL_TIMED_OUT), "curl {args:?} was not dropped: {output:?}");
    Ok(())
}

fn curl(net: NetNs, args: &[&str]) -> anyhow::Result<Output> {
    let argv = ["curl", "-sS", "--noproxy", "*", "--max-time", "2"];
    Ok(command(net, argv.iter().chain(args))?.stdin(Stdio::null()).output()?)
}

fn metrics_url(address: &str) -> String {
    format!("http://{address}:{METRICS_PORT}/metrics")
}
