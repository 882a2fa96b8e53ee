//! Checks a dedicated workload, whose supervisor has its own switch port and network namespace.

use std::time::Duration;

use anyhow::{Context, ensure};
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;
use serde_json::Value;

use super::management::check_dedicated_paths;
use super::ports::check_source_is_blocked;
use super::{OvsFixture, SHORT_TIMEOUT};
use crate::lab::files::{B, RULE_X_TO_B, RULES, X};
use crate::lab::net::ip;
use crate::lab::spawn::{NetNs, command, stdout};
use crate::lab::wait_for;

/// Covers a drain, a supervisor exit and a guest boot on a loaded machine.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Port and namespace name of the first dedicated supervisor, derived from its address.
const DEDICATED_PORT: &str = "nova-0a406382";
/// Cookie of that supervisor's flows.
const COOKIE: &str = "0x6e6f76610a406382";
/// Partially created namespace, as left by a killed agent.
const PARTIAL_NETNS: &str = "nova-0a406383";
/// Stale port, as left by a reboot.
const STALE_PORT: &str = "nova-0a406384";
/// Ingress and egress rules for workload b.
const B_RULES: &str = r#"  - id: outside-to-b-raw
    tenant: t
    from: { cidr: 10.64.98.0/24 }
    to: { workload: b, port: raw }
  - id: b-to-db
    tenant: t
    from: { workload: b }
    to: { external: db.example.net, port: 5432, addresses: [10.64.99.90/32] }
"#;

pub(super) fn isolates_dedicated_workload(fixture: &mut OvsFixture) -> anyhow::Result<()> {
    fixture.node.publish_rules(&format!("{RULES}{RULE_X_TO_B}{B_RULES}"))?;
    let pod = format!("pod_uid: {}\n", B.pod);
    fixture.edit_placements(|text| text.replace(&pod, &format!("{pod}    isolation: dedicated\n")))?;
    let dedicated_net = wait_for_dedicated_supervisor(fixture)?;
    check_connectivity(fixture)?;
    check_netns_isolation(fixture, dedicated_net)?;
    check_source_is_blocked(fixture, X.ip, dedicated_net, DEDICATED_PORT)?;
    check_flows_restored(fixture)?;
    check_dedicated_paths(fixture, dedicated_net)?;

    // Simulate an agent crash while it was setting up another supervisor's network.
    fixture.node.agent.kill();
    ip(fixture.node.net.agent, &format!("netns add {PARTIAL_NETNS}"))?;
    fixture.switch.add_stale_port(STALE_PORT)?;
    fixture.node.agent.restart()?;
    ensure!(
        wait_for_dedicated_supervisor(fixture)?.0 == dedicated_net.0,
        "restarted agent did not adopt b's supervisor"
    );
    check_connectivity(fixture).context("after the agent restart")?;
    let networks = command_output(fixture.node.net.agent, &["ip", "netns"])?;
    ensure!(
        networks.contains(DEDICATED_PORT) && !networks.contains(PARTIAL_NETNS),
        "unexpected namespaces after the agent restart: {networks}"
    );
    let ports = fixture.switch.ports()?;
    ensure!(
        ports.contains(DEDICATED_PORT) && !ports.contains(STALE_PORT),
        "unexpected ports after the agent restart: {ports}"
    );

    fixture.edit_placements(|text| text)?;
    wait_for_cleanup(fixture)?;
    fixture.node.wait_until_serving()
}

/// Waits until b is served by a dedicated supervisor and returns that supervisor's network namespace.
fn wait_for_dedicated_supervisor(fixture: &mut OvsFixture) -> anyhow::Result<NetNs> {
    let pid = wait_for("b has a dedicated supervisor", MIGRATION_TIMEOUT, || {
        let status: Value = serde_json::from_str(&fixture.node.agent_cli(&["status", "--json"])?)?;
        let supervisors = status["supervisors"].as_array().context("no supervisors")?;
        let supervisor = supervisors
            .iter()
            .find(|supervisor| supervisor["dedicated"] == format!("t/{}", B.id))
            .context("no supervisor for b")?;
        supervisor["pid"].as_u64().filter(|pid| *pid != 0).with_context(|| supervisor.to_string())
    })?;

    fixture.node.wait_for_workloads(&[B])?;
    Ok(NetNs(u32::try_from(pid)?))
}

/// Checks that b is reachable from outside and from a workload of the shared supervisor, and that its egress works.
fn check_connectivity(fixture: &OvsFixture) -> anyhow::Result<()> {
    let outcome = fixture.connect_inbound(
        B,
        &[Step::ReadUntil(GREETING.into()), Step::Shutdown, Step::ReadAll],
        SHORT_TIMEOUT,
    )?;
    ensure!(outcome.received.contains(GREETING), "b is unreachable from outside: {outcome:?}");

    fixture.check_egress(B)?;
    wait_for("x reaches b", SHORT_TIMEOUT, || {
        let response = fixture.node.guest(X).curl(&["http://b.t.nova/v1/things"])?;
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    })?;

    wait_for("the switch counts node-local packets", SHORT_TIMEOUT, || {
        let direct = fixture.switch.flow(&["table=2", &format!("nw_dst={} ", B.ip)])?;
        ensure!(direct.packets > 0, "no packets counted");
        Ok(())
    })
}

/// Checks that b's address, listeners and connections exist only in its dedicated supervisor's namespace.
fn check_netns_isolation(fixture: &OvsFixture, dedicated_net: NetNs) -> anyhow::Result<()> {
    let route = ["ip", "route", "show", "table", "local", "exact", B.ip];
    let sockets = ["ss", "-tanH", "src", B.ip];
    wait_for("b exists in only one namespace", SHORT_TIMEOUT, || {
        for argv in [&route[..], &sockets] {
            ensure!(!command_output(dedicated_net, argv)?.is_empty(), "{argv:?} printed nothing in b's namespace");
            let shared = command_output(fixture.node.net.node, argv)?;
            ensure!(shared.is_empty(), "shared namespace still has state for b: {shared}");
        }
        Ok(())
    })
}

/// Checks that the flows of both supervisors are reinstalled after the switch loses them.
fn check_flows_restored(fixture: &OvsFixture) -> anyhow::Result<()> {
    let flows = || {
        let mut texts: Vec<String> = fixture.switch.flows(&[])?.into_iter().map(|flow| flow.text).collect();
        texts.sort();
        anyhow::Ok(texts)
    };

    let before = flows()?;
    fixture.switch.reset_flows()?;

    wait_for("the flows are reinstalled", SHORT_TIMEOUT, || {
        let current = flows()?;
        ensure!(current == before, "{current:#?} instead of {before:#?}");
        Ok(())
    })
}

fn wait_for_cleanup(fixture: &OvsFixture) -> anyhow::Result<()> {
    wait_for("port, namespace and flows are removed", MIGRATION_TIMEOUT, || {
        let flows = fixture.switch.flows(&[COOKIE])?;
        ensure!(flows.is_empty(), "{flows:#?}");

        let agent = fixture.node.net.agent;
        let names = [
            fixture.switch.ports()?,
            command_output(agent, &["ip", "-brief", "link"])?,
            command_output(agent, &["ip", "netns"])?,
        ];
        ensure!(!names.iter().any(|names| names.contains("nova-")), "{names:?}");
        Ok(())
    })
}

fn command_output(net: NetNs, argv: &[&str]) -> anyhow::Result<String> {
    stdout(&mut command(net, argv)?)
}
