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
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};
use crate::lab::spawn::{NetNs, command, run as run_to_end};
use crate::lab::stage::{GuestKind, Artifacts};
use crate::lab::switch::Switch;
use crate::lab::wait_for;
use crate::lab::world::{TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::programs::talk;
use crate::programs::tcp_first::GREETING;

/// For what changes within moments, also on a busy machine.
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a connection is tried that must not come about.
const BLOCKED_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The proxy of an app.
const PROXY: &str = "tcp:127.0.0.1:3128";

/// What a check found; printed as JSON, one object a line.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckResult {
    /// Its name.
    pub name: String,
    /// What was not as it should be.
    pub error: Option<String>,
}

type Check = fn(&mut OvsFixture) -> anyhow::Result<()>;

/// In the order in which they are done: the last ones end a workload.
const CHECKS: [(&str, Check); 9] = [
    ("the switch answers ARP for the gateway", ports::replies_to_gateway_arp),
    ("a spoofed source from the supervisor's port is dropped", ports::drops_spoofed_sources),
    ("the management address reaches the resolver and nothing else", ports::restricts_management_address),
    ("the counters of an address agree with the audit log", ports::counters_match_audit_log),
    ("a dedicated workload is behind a port and in a network of its own, and nothing is left of them", dedicated::isolates_dedicated_workload),
    ("before READY an app calls out and only replies come in", life::allows_only_egress_before_ready),
    ("a pod whose flows cannot be set does not start, and the agent says what to do", life::fails_start_without_flows),
    ("in a drain open connections go on and nobody new comes in", life::blocks_new_connections_in_drain),
    ("what was meant for a pod that is gone dies in the switch and never reaches the next one", life::drops_packets_for_removed_pod),
];

/// What the checks work with.
struct OvsFixture {
    node: LabNode,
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
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };
    let stage = Artifacts::from_env()?;
    let mut fixture = OvsFixture::start(&stage, &run_dir)?;
    let mut all_passed = true;
    for (name, check) in CHECKS {
        let result = step(name, || check(&mut fixture));
        all_passed &= result.is_ok();
        let error = result.err().map(|error| format!("{error:#}"));
        println!("{}", serde_json::to_string(&CheckResult { name: name.to_owned(), error })?);
    }
    if !all_passed {
        eprintln!("{}", fixture.node.log_tails());
    }
    step("taking the node down", || fixture.node.stop())?;
    Ok(if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl OvsFixture {
    fn start(stage: &Artifacts, run_dir: &Path) -> anyhow::Result<Self> {
        let mut switch = None;
        let create_network = |logs: &Path| {
            let (created, network) = Switch::create(run_dir, logs)?;
            switch = Some(created);
            Ok(network)
        };
        let programs = [stage.binary("nova-supervisor")];
        let setup = NodeOptions { kind: GuestKind::Process, issuer: Issuer::Files, programs: &programs, keep_guests: true };
        let node = LabNode::start_on(create_network, stage, &setup, run_dir)?;
        Ok(Self { node, switch: switch.context("no switch was made")? })
    }

    /// Changes the placements file; nova-agent follows it.
    fn edit_placements(&self, edit: impl FnOnce(String) -> String) -> anyhow::Result<()> {
        let placements = files::placements_yaml(self.node.kind, self.node.identities.trust_domain());
        std::fs::write(self.node.run_dir.join("node/placements.yaml"), edit(placements)).context("placements.yaml")
    }

    /// A connection from outside to the port where the app's own protocol is spoken.
    fn connect_inbound(&self, to: Workload, script: &[talk::Step], timeout: Duration) -> anyhow::Result<talk::ScriptOutcome> {
        let address: SocketAddr = format!("{}:5432", to.ip).parse()?;
        self.node.run_script_from_outside(address, script, timeout)
    }

    /// An app asks for a name, which its supervisor asks the resolver for, and hears what is there.
    fn check_egress(&self, from: Workload) -> anyhow::Result<()> {
        let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
        let script = [
            talk::Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n")),
            talk::Step::ReadUntil(GREETING.into()),
        ];
        // A switch that is held up for longer than the supervisor waits is no refusal.
        wait_for("an app calls out", SHORT_TIMEOUT, || {
            let outcome = self.node.guest(from).run_script(PROXY, &script, SHORT_TIMEOUT)?;
            ensure!(outcome.received.contains(GREETING), "{} does not reach {target}: {outcome:?}", from.id);
            Ok(())
        })
    }

    /// Whether somebody outside gets an answer to a ping.
    fn replies_to_ping(&self, to: Workload) -> anyhow::Result<bool> {
        ping(self.node.net.outside, None, to.ip)
    }

    /// Waits until somebody outside gets an answer to a ping: a switch that is held up is late with it.
    fn wait_until_pingable(&self, to: Workload) -> anyhow::Result<()> {
        wait_for("pings are answered", SHORT_TIMEOUT, || if self.replies_to_ping(to)? { Ok(()) } else { bail!("they are not") })
    }

    /// Waits until nobody outside gets an answer to a ping: what the switch has just decided by a flow, it does for a moment longer.
    fn wait_until_unpingable(&self, to: Workload) -> anyhow::Result<()> {
        wait_for("pings are not answered any more", SHORT_TIMEOUT, || {
            if self.replies_to_ping(to)? { bail!("they are") } else { Ok(()) }
        })
    }
}

/// Three pings; whether one was answered.
fn ping(net: NetNs, from: Option<&str>, to: &str) -> anyhow::Result<bool> {
    let mut argv = vec!["ping", "-n", "-c", "3", "-i", "0.2", "-W", "1"];
    argv.extend(from.into_iter().flat_map(|from| ["-I", from]));
    argv.push(to);
    Ok(command(net, argv)?.output()?.status.success())
}

/// Pings that have arrived in `net` so far.
fn pings_received(net: NetNs) -> anyhow::Result<u64> {
    let output = run_to_end(&mut command(net, ["cat", "/proc/net/snmp"])?)?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    // A line of names, and one of numbers.
    let mut lines = text.lines().filter(|line| line.starts_with("Icmp:")).map(str::split_whitespace);
    let (mut names, mut values) = (lines.next().context("no names")?, lines.next().context("no numbers")?);
    let index = names.position(|name| name == "InEchos").context("no InEchos")?;
    Ok(values.nth(index).context("no number")?.parse()?)
}
