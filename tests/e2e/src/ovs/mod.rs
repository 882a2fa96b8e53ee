//! End-to-end checks of a node whose workloads sit behind Open vSwitch, using the `deploy/ovs` flows as programmed by
//! the node agent.
//!
//! Each check asserts on the switch's flow counters and on packet delivery. If a flow blocks traffic, the check then
//! removes that flow and verifies that the traffic arrives, so it cannot pass vacuously.

mod dedicated;
mod lifecycle;
mod management;
mod ports;

use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nova_programs::talk;
use nova_programs::tcp_first::GREETING;
use serde::{Deserialize, Serialize};

use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::deployment::Deployment;
use crate::lab::external::{TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::{self, Workload};
use crate::lab::guest::PROXY;
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};
use crate::lab::spawn::{NetNs, command, run as run_to_end};
use crate::lab::switch::Switch;
use crate::lab::wait_for;

/// Timeout for operations that normally finish quickly, with headroom for a loaded machine.
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Duration of a connection attempt that is expected to be blocked.
const BLOCKED_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Result of one check, printed as a line of JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckResult {
    /// Name of the check.
    pub name: String,
    /// Failure message, or `None` if the check passed.
    pub error: Option<String>,
}

type Check = fn(&mut OvsFixture) -> anyhow::Result<()>;

/// All checks in execution order. The last ones terminate a workload.
const CHECKS: [(&str, Check); 11] = [
    ("the switch answers ARP for the gateway", ports::replies_to_gateway_arp),
    ("a spoofed source from the supervisor's port is dropped", ports::drops_spoofed_sources),
    ("the management address reaches the resolver, but no unlisted host", ports::restricts_management_address),
    ("services and scrapers are limited to their ports", management::opens_only_listed_paths),
    ("their paths admit no connection in the other direction", management::admits_only_replies),
    ("per-address counters match the audit log", ports::counters_match_audit_log),
    (
        "a dedicated workload gets its own port and network namespace, which are cleaned up",
        dedicated::isolates_dedicated_workload,
    ),
    ("before READY only egress and its replies are allowed", lifecycle::allows_only_egress_before_ready),
    (
        "a pod does not start if its flows cannot be installed, and the error has a remedy",
        lifecycle::fails_start_without_flows,
    ),
    ("a drain keeps open connections and blocks new ones", lifecycle::blocks_new_connections_in_drain),
    ("packets for a removed pod are dropped and never reach its successor", lifecycle::drops_packets_for_removed_pod),
];

struct OvsFixture {
    node: LabNode,
    switch: Switch,
}

/// Returns the names of all checks.
pub fn names() -> Vec<String> {
    CHECKS.iter().map(|(name, _)| (*name).to_owned()).collect()
}

/// Runs all checks in private namespaces.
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

    step("stopping the node", || fixture.node.stop())?;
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
        let setup = NodeOptions {
            kind: GuestKind::Process,
            deployment: Deployment::standard(GuestKind::Process)?,
            issuer: Issuer::Files,
            programs: &programs,
            keep_guests: true,
        };
        let node = LabNode::start_on(create_network, stage, &setup, run_dir)?;
        Ok(Self { node, switch: switch.context("switch was not created")? })
    }

    /// Edits the placements file, which the node agent watches.
    fn edit_placements(&self, edit: impl FnOnce(String) -> String) -> anyhow::Result<()> {
        let placements = files::placements_yaml(self.node.kind, self.node.identities.trust_domain());
        std::fs::write(self.node.run_dir.join("node/placements.yaml"), edit(placements)).context("placements.yaml")
    }

    /// Connects from outside the node to the workload's opaque TCP port and runs `script`.
    fn connect_inbound(
        &self,
        to: Workload,
        script: &[talk::Step],
        timeout: Duration,
    ) -> anyhow::Result<talk::ScriptOutcome> {
        let address: SocketAddr = format!("{}:5432", to.ip).parse()?;
        self.node.net.run_script_from_outside(address, script, timeout)
    }

    /// Makes the app connect to an external host by name, which exercises the supervisor's resolver, and expects the
    /// greeting.
    fn check_egress(&self, from: Workload) -> anyhow::Result<()> {
        let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
        let script = [
            talk::Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n")),
            talk::Step::ReadUntil(GREETING.into()),
        ];

        // Retry, because a stalled switch can exceed the supervisor's timeout without having dropped anything.
        wait_for("egress from the app succeeds", SHORT_TIMEOUT, || {
            let outcome = self.node.guest(from).run_script(PROXY, &script, SHORT_TIMEOUT)?;
            ensure!(outcome.received.contains(GREETING), "{} cannot reach {target}: {outcome:?}", from.id);
            Ok(())
        })
    }

    /// Returns whether a ping from outside the node gets a reply.
    fn replies_to_ping(&self, to: Workload) -> anyhow::Result<bool> {
        ping(self.node.net.outside, None, to.ip)
    }

    /// Waits until a ping from outside gets a reply. A stalled switch can delay it.
    fn wait_until_pingable(&self, to: Workload) -> anyhow::Result<()> {
        wait_for(
            "pings get replies",
            SHORT_TIMEOUT,
            || if self.replies_to_ping(to)? { Ok(()) } else { bail!("no reply") },
        )
    }

    /// Waits until pings from outside get no reply. The switch briefly keeps applying its cached flow decisions.
    fn wait_until_unpingable(&self, to: Workload) -> anyhow::Result<()> {
        wait_for("pings stop getting replies", SHORT_TIMEOUT, || {
            if self.replies_to_ping(to)? { bail!("still replying") } else { Ok(()) }
        })
    }
}

/// Sends three pings and returns whether any got a reply.
fn ping(net: NetNs, from: Option<&str>, to: &str) -> anyhow::Result<bool> {
    let mut argv = vec!["ping", "-n", "-c", "3", "-i", "0.2", "-W", "1"];
    argv.extend(from.into_iter().flat_map(|from| ["-I", from]));
    argv.push(to);
    Ok(command(net, argv)?.output()?.status.success())
}

/// Returns the number of ICMP echo requests received in `net` so far.
fn pings_received(net: NetNs) -> anyhow::Result<u64> {
    let output = run_to_end(&mut command(net, ["cat", "/proc/net/snmp"])?)?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();

    // One line of counter names, followed by one line of values.
    let mut lines = text.lines().filter(|line| line.starts_with("Icmp:")).map(str::split_whitespace);
    let mut names = lines.next().context("missing ICMP counter names")?;
    let mut values = lines.next().context("missing ICMP counter values")?;
    let index = names.position(|name| name == "InEchos").context("no InEchos")?;
    Ok(values.nth(index).context("missing InEchos value")?.parse()?)
}
