//! A node whose workloads are behind Open vSwitch, with the flows of `deploy/ovs` as the reference agent programs them.
//!
//! Each check is judged by the switch's own counters and by who received something. Where a flow keeps something out, the check then takes
//! that flow away and sees it come in: so it cannot pass because nothing would have come anyway.

mod dedicated;
mod life;
mod ports;

use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::lab::files::{self, Workload};
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Side};
use crate::lab::node::{Node, Setup, step};
use crate::lab::spawn::{Net, command, run as run_to_end};
use crate::lab::stage::{GuestKind, Stage};
use crate::lab::switch::Switch;
use crate::lab::wait_for;
use crate::lab::world::{TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::programs::talk;
use crate::programs::tcp_first::GREETING;

/// For what changes within moments, also on a busy machine.
const PROMPT: Duration = Duration::from_secs(30);
/// How long a connection is tried that must not come about.
const IN_VAIN: Duration = Duration::from_secs(3);

/// The proxy of an app.
const PROXY: &str = "tcp:127.0.0.1:3128";

/// What a check found; printed as JSON, one object a line.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Checked {
    /// Its name.
    pub name: String,
    /// What was not as it should be.
    pub error: Option<String>,
}

type Check = fn(&mut Stand) -> anyhow::Result<()>;

/// In the order in which they are done: the last ones end a workload.
const CHECKS: [(&str, Check); 9] = [
    ("the switch answers ARP for the gateway", ports::gateway),
    ("a spoofed source from the supervisor's port is dropped", ports::spoofed),
    ("the management address reaches the resolver and nothing else", ports::management),
    ("the counters of an address agree with the audit log", ports::counters),
    ("a dedicated workload is behind a port and in a network of its own, and nothing is left of them", dedicated::own),
    ("before READY an app calls out and only replies come in", life::starting),
    ("a pod whose flows cannot be set does not start, and the agent says what to do", life::refused),
    ("in a drain open connections go on and nobody new comes in", life::draining),
    ("what was meant for a pod that is gone dies in the switch and never reaches the next one", life::gone),
];

/// What the checks work with.
struct Stand {
    node: Node,
    switch: Switch,
}

/// The names of the checks.
#[must_use]
pub fn names() -> Vec<String> {
    CHECKS.iter().map(|(name, _)| (*name).to_owned()).collect()
}

/// Does all checks in namespaces of its own.
///
/// # Errors
/// When the stage cannot be set.
pub fn run() -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Process)? {
        Side::Outer(code) => return Ok(code),
        Side::Inner(run_dir) => run_dir,
    };
    let stage = Stage::from_env()?;
    let mut stand = Stand::start(&stage, &run_dir)?;
    let mut all_well = true;
    for (name, check) in CHECKS {
        let result = step(name, || check(&mut stand));
        all_well &= result.is_ok();
        let error = result.err().map(|error| format!("{error:#}"));
        println!("{}", serde_json::to_string(&Checked { name: name.to_owned(), error })?);
    }
    if !all_well {
        eprintln!("{}", stand.node.last_words());
    }
    step("taking the node down", || stand.node.stop())?;
    Ok(if all_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Stand {
    fn start(stage: &Stage, run_dir: &Path) -> anyhow::Result<Self> {
        let mut switch = None;
        let make = |logs: &Path| {
            let (made, network) = Switch::make(run_dir, logs)?;
            switch = Some(made);
            Ok(network)
        };
        let programs = [stage.host("nova-supervisor")];
        let setup = Setup { kind: GuestKind::Process, issuer: Issuer::Files, programs: &programs, keeps_guests: true };
        let node = Node::start_on(make, stage, &setup, run_dir)?;
        Ok(Self { node, switch: switch.context("no switch was made")? })
    }

    /// Changes the placements file; nova-agent follows it.
    fn place(&self, change: impl FnOnce(String) -> String) -> anyhow::Result<()> {
        let placements = files::placements(self.node.kind, self.node.identities.trust_domain());
        std::fs::write(self.node.run.join("node/placements.yaml"), change(placements)).context("placements.yaml")
    }

    /// A connection from outside to the port where the app's own protocol is spoken.
    fn call(&self, to: Workload, script: &[talk::Step], limit: Duration) -> anyhow::Result<talk::Outcome> {
        let address: SocketAddr = format!("{}:5432", to.ip).parse()?;
        self.node.talk_from_outside(address, script, limit)
    }

    /// An app asks for a name, which its supervisor asks the resolver for, and hears what is there.
    fn call_out(&self, from: Workload) -> anyhow::Result<()> {
        let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
        let script = [
            talk::Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n")),
            talk::Step::ReadUntil(GREETING.into()),
        ];
        // A switch that is held up for longer than the supervisor waits is no refusal.
        wait_for("an app calls out", PROMPT, || {
            let outcome = self.node.guest(from).talk(PROXY, &script, PROMPT)?;
            ensure!(outcome.received.contains(GREETING), "{} does not reach {target}: {outcome:?}", from.id);
            Ok(())
        })
    }

    /// Whether somebody outside gets an answer to a ping.
    fn answers_ping(&self, to: Workload) -> anyhow::Result<bool> {
        ping(self.node.net.outside, None, to.ip)
    }

    /// Waits until somebody outside gets an answer to a ping: a switch that is held up is late with it.
    fn heeds_pings(&self, to: Workload) -> anyhow::Result<()> {
        wait_for("pings are answered", PROMPT, || if self.answers_ping(to)? { Ok(()) } else { bail!("they are not") })
    }

    /// Waits until nobody outside gets an answer to a ping: what the switch has just decided by a flow, it does for a moment longer.
    fn ignores_pings(&self, to: Workload) -> anyhow::Result<()> {
        wait_for("pings are not answered any more", PROMPT, || {
            if self.answers_ping(to)? { bail!("they are") } else { Ok(()) }
        })
    }
}

/// Three pings; whether one was answered.
fn ping(net: Net, from: Option<&str>, to: &str) -> anyhow::Result<bool> {
    let mut argv = vec!["ping", "-n", "-c", "3", "-i", "0.2", "-W", "1"];
    argv.extend(from.into_iter().flat_map(|from| ["-I", from]));
    argv.push(to);
    Ok(command(net, argv)?.output()?.status.success())
}

/// Pings that have arrived in `net` so far.
fn pings_received(net: Net) -> anyhow::Result<u64> {
    let output = run_to_end(&mut command(net, ["cat", "/proc/net/snmp"])?)?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    // A line of names, and one of numbers.
    let mut lines = text.lines().filter(|line| line.starts_with("Icmp:")).map(str::split_whitespace);
    let (mut names, mut numbers) = (lines.next().context("no names")?, lines.next().context("no numbers")?);
    let at = names.position(|name| name == "InEchos").context("no InEchos")?;
    Ok(numbers.nth(at).context("no number")?.parse()?)
}
