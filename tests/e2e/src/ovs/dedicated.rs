//! A dedicated workload: its supervisor has a port of the switch and a network namespace to itself.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::ports::stays_in;
use super::{PROMPT, Stand};
use crate::lab::files::{B, RULE_X_TO_B, RULES, X};
use crate::lab::net::ip;
use crate::lab::spawn::{Net, command, run};
use crate::lab::wait_for;
use crate::programs::talk::Step;
use crate::programs::tcp_first::GREETING;

/// For a drain, the end of a supervisor and the start of a guest, on a busy machine.
const MOVE: Duration = Duration::from_secs(120);
/// The port and the namespace of the first dedicated supervisor, by its address.
const FIRST: &str = "nova-0a406382";
/// In the cookies of its flows.
const COOKIE: &str = "0x6e6f76610a406382";
/// What a killed agent may leave.
const HALF_MADE: &str = "nova-0a406383";
/// What a restart of the machine leaves.
const DEAD: &str = "nova-0a406384";
/// Who may call b, and whom it may call.
const RULES_OF_B: &str = r#"  - id: outside-to-b-raw
    tenant: t
    from: { cidr: 10.64.98.0/24 }
    to: { workload: b, port: raw }
  - id: b-to-db
    tenant: t
    from: { workload: b }
    to: { external: db.example.net, port: 5432, addresses: [10.64.99.90/32] }
"#;

pub(super) fn own(stand: &mut Stand) -> anyhow::Result<()> {
    stand.node.publish(&format!("{RULES}{RULE_X_TO_B}{RULES_OF_B}"))?;
    let pod = format!("pod_uid: {}\n", B.pod);
    stand.place(|text| text.replace(&pod, &format!("{pod}    isolation: dedicated\n")))?;
    let own = settled(stand)?;
    calls(stand)?;
    has_all_alone(stand, own)?;
    stays_in(stand, X.ip, own, FIRST)?;
    come_back(stand)?;

    // While it made the network of another one.
    stand.node.agent.kill();
    ip(stand.node.net.agent, &format!("netns add {HALF_MADE}"))?;
    stand.switch.add_dead_port(DEAD)?;
    stand.node.agent.start_again()?;
    ensure!(settled(stand)?.0 == own.0, "the next agent did not go on with the supervisor of b");
    calls(stand).context("under the next agent")?;
    let networks = said(stand.node.net.agent, &["ip", "netns"])?;
    ensure!(networks.contains(FIRST) && !networks.contains(HALF_MADE), "the next agent has left {networks}");
    let ports = stand.switch.ports()?;
    ensure!(ports.contains(FIRST) && !ports.contains(DEAD), "the next agent has left {ports}");

    stand.place(|text| text)?;
    nothing_is_left(stand)?;
    stand.node.wait_until_serving()
}

/// Waits until b serves behind a supervisor of its own; returns that one's network.
fn settled(stand: &mut Stand) -> anyhow::Result<Net> {
    let pid = wait_for("b has a supervisor of its own", MOVE, || {
        let status: Value = serde_json::from_str(&stand.node.novalet(&["status", "--json"])?)?;
        let supervisors = status["supervisors"].as_array().context("no supervisors")?;
        let own = supervisors.iter().find(|own| own["dedicated"] == B.id).context("none of b")?;
        own["pid"].as_u64().filter(|pid| *pid != 0).with_context(|| own.to_string())
    })?;
    stand.node.wait_until_these_serve(&[B])?;
    Ok(Net(u32::try_from(pid)?))
}

/// b is called from outside and by a workload of the shared supervisor, and calls out.
fn calls(stand: &Stand) -> anyhow::Result<()> {
    let outcome = stand.call(B, &[Step::ReadUntil(GREETING.into()), Step::Shutdown, Step::ReadAll], PROMPT)?;
    ensure!(outcome.received.contains(GREETING), "nobody outside reaches b: {outcome:?}");
    stand.call_out(B)?;
    wait_for("x reaches b", PROMPT, || {
        let answer = stand.node.guest(X).curl(&["http://b.t.nova/v1/things"])?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok(())
    })?;
    wait_for("the switch counts what came directly", PROMPT, || {
        let direct = stand.switch.flow(&["table=2", &format!("nw_dst={} ", B.ip)])?;
        ensure!(direct.packets > 0, "nothing did");
        Ok(())
    })
}

/// The address of b, its listeners and its connections are in its supervisor's network, and none is in the shared one.
fn has_all_alone(stand: &Stand, own: Net) -> anyhow::Result<()> {
    let route = ["ip", "route", "show", "table", "local", "exact", B.ip];
    let sockets = ["ss", "-tanH", "src", B.ip];
    wait_for("b is in one network alone", PROMPT, || {
        for question in [&route[..], &sockets] {
            ensure!(!said(own, question)?.is_empty(), "{question:?} finds nothing where b is");
            let shared = said(stand.node.net.node, question)?;
            ensure!(shared.is_empty(), "the shared supervisor has something of b: {shared}");
        }
        Ok(())
    })
}

/// What the switch has lost, of both supervisors, it gets again.
fn come_back(stand: &Stand) -> anyhow::Result<()> {
    let flows = || {
        let mut texts: Vec<String> = stand.switch.flows(&[])?.into_iter().map(|flow| flow.text).collect();
        texts.sort();
        anyhow::Ok(texts)
    };
    let before = flows()?;
    stand.switch.forget()?;
    wait_for("the switch has its flows again", PROMPT, || {
        let now = flows()?;
        ensure!(now == before, "{now:#?} instead of {before:#?}");
        Ok(())
    })
}

fn nothing_is_left(stand: &Stand) -> anyhow::Result<()> {
    wait_for("port, network and flows are gone", MOVE, || {
        let flows = stand.switch.flows(&[COOKIE])?;
        ensure!(flows.is_empty(), "{flows:#?}");
        let agent = stand.node.net.agent;
        let names = [stand.switch.ports()?, said(agent, &["ip", "-brief", "link"])?, said(agent, &["ip", "netns"])?];
        ensure!(!names.iter().any(|names| names.contains("nova-")), "{names:?}");
        Ok(())
    })
}

fn said(net: Net, argv: &[&str]) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(&run(&mut command(net, argv)?)?.stdout).into_owned())
}
