//! Measures the shipped controller and bundle server on the fleet of a platform.

mod controller;
mod inputs;
mod node;
mod process;
mod server;

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde::Serialize;
use tempfile::TempDir;

use self::controller::{ColdStart, Controller};
use self::inputs::{CALLER, Inputs, PLATFORM, TENANT};
use self::node::{ALLOWED, DENIED, Node, start_upstream};
use self::server::{BundleServer, SUPERVISORS, ServerCost};
use crate::Spread;

/// The size of the fleet that the cost of a move is compared with.
pub(crate) const SMALL_FLEET: usize = 100;
/// The number of changes for all nodes during which revocations are measured.
const WIDE_ROUNDS: usize = 3;
/// The number of revocations that are timed on an idle controller.
const IDLE_ROUNDS: usize = 9;
/// The number of revocations that are timed during each change for all nodes.
const BUSY_ROUNDS: usize = 3;
const IDLE_SAMPLE_TIME: Duration = Duration::from_secs(10);

/// The results for one fleet.
#[derive(Serialize)]
pub(crate) struct FleetResults {
    nodes: usize,
    pods: usize,
    tenants: usize,
    rules: usize,
    cores: usize,
    cold_start: ColdStart,
    idle_cores: f64,
    peak_memory_mib: f64,
    move_cpu_ms: Spread,
    /// Against the move in the small fleet in the same round.
    move_cpu_ratio: Spread,
    new_workload: Sample,
    wide_change: WideChange,
    bundles_before_revocation: Spread,
    idle_denial_seconds: Spread,
    busy_denial_seconds: Spread,
    server: ServerCost,
}

/// The cost of a change, from its edit to its status.
#[derive(Serialize)]
struct Sample {
    cpu_ms: f64,
    bundles: usize,
}

/// The cost of a change for all nodes.
#[derive(Serialize)]
struct WideChange {
    /// The time until the last bundle was written.
    seconds: f64,
    /// The CPU time until then, for each bundle.
    cpu_ms_before_publication: f64,
    /// The CPU time including the self-test, for each bundle.
    cpu_ms: f64,
}

/// A running controller and its files. The controller is dropped before its directory.
struct Fleet {
    controller: Controller,
    inputs: Inputs,
    /// The ports that [`CALLER`] may still call. Each has a rule of its own.
    ports: Vec<u16>,
    /// The number of rules for all nodes that have been removed.
    wide_changes: usize,
    dir: TempDir,
}

/// Measures a fleet of `node_count` nodes. Call it before other child processes, which could hide its peak memory.
pub(crate) fn measure(node_count: usize, rounds: u8) -> anyhow::Result<FleetResults> {
    eprintln!("starting controllers for {SMALL_FLEET} and {node_count} nodes");
    let (mut small, _) = Fleet::start(SMALL_FLEET)?;
    let (mut fleet, cold_start) = Fleet::start(node_count)?;
    let pods = fleet.inputs.pod_count();
    let rules = fleet.inputs.rule_count();

    eprintln!("measuring changes of the workload table");
    let idle_cores = fleet.idle_cores()?;
    let mut moves = Vec::new();
    for _ in 0..rounds {
        moves.push([small.move_pod()?.cpu_ms, fleet.move_pod()?.cpu_ms]);
    }
    drop(small);
    let new_workload = fleet.add_workload()?;

    eprintln!("measuring a change for all nodes");
    let wide_change = fleet.change_all_nodes()?;

    eprintln!("measuring nginx");
    let server = BundleServer::start(fleet.dir.path())?;
    let server_cost = server.measure(node_count)?;

    eprintln!("measuring revocations");
    let number = fleet.inputs.nodes_of(TENANT, CALLER).pop_last().context("the caller has no pod")?;
    let mut node = Node::start(fleet.dir.path(), number, &server)?;
    let idle_denials = fleet.time_denials(&mut node, IDLE_ROUNDS)?;

    let mut overtaken = Vec::new();
    let mut busy_denials = Vec::new();
    for _ in 0..WIDE_ROUNDS {
        fleet.start_wide_change()?;
        overtaken.push(fleet.count_bundles_before_revocation()? as f64);
        busy_denials.extend(fleet.time_denials(&mut node, BUSY_ROUNDS)?);
        fleet.controller.wait_until_idle()?;
    }

    Ok(FleetResults {
        nodes: node_count,
        pods,
        tenants: fleet.inputs.tenant_count(),
        rules,
        cores: std::thread::available_parallelism()?.get(),
        cold_start,
        idle_cores,
        peak_memory_mib: fleet.controller.process.memory_mib("VmHWM")?,
        move_cpu_ms: Spread::new(moves.iter().map(|[_, large]| *large)),
        move_cpu_ratio: Spread::new(moves.iter().map(|[small, large]| large / small)),
        new_workload,
        wide_change,
        bundles_before_revocation: Spread::new(overtaken.into_iter()),
        idle_denial_seconds: Spread::new(idle_denials.into_iter()),
        busy_denial_seconds: Spread::new(busy_denials.into_iter()),
        server: server_cost,
    })
}

impl Fleet {
    /// Adopts the rules, and restarts the controller with the gate on.
    fn start(node_count: usize) -> anyhow::Result<(Self, ColdStart)> {
        let dir = tempfile::tempdir()?;
        let mut inputs = Inputs::new(dir.path(), node_count);

        for round in 0..=WIDE_ROUNDS {
            let to = format!("external: logs{round}.example.com, port: 443");
            inputs.add_rule(PLATFORM, &format!("logs-{round}"), "workload: logs", &to, "");
        }

        let mut ports = Vec::new();
        for _ in 0..IDLE_ROUNDS + WIDE_ROUNDS * (1 + BUSY_ROUNDS) {
            let port = start_upstream()?;
            let to = format!("cidr: 127.0.0.1/32, port: {port}");
            inputs.add_rule(TENANT, &format!("port-{port}"), &format!("workload: {CALLER}"), &to, "");
            ports.push(port);
        }

        inputs.write_all()?;
        let cold_start = Controller::cold_start(dir.path())?;
        let controller = Controller::start(dir.path())?;
        Ok((Self { controller, inputs, ports, wide_changes: 0, dir }, cold_start))
    }

    fn idle_cores(&self) -> anyhow::Result<f64> {
        let before = self.controller.process.cpu_time()?;
        std::thread::sleep(IDLE_SAMPLE_TIME);
        Ok((self.controller.process.cpu_time()? - before).div_duration_f64(IDLE_SAMPLE_TIME))
    }

    fn move_pod(&mut self) -> anyhow::Result<Sample> {
        self.inputs.move_pod(TENANT);
        let sample = self.publish_pods()?;
        ensure!((1..=2).contains(&sample.bundles), "a move wrote {} bundles", sample.bundles);
        Ok(sample)
    }

    fn add_workload(&mut self) -> anyhow::Result<Sample> {
        self.inputs.add_pod(TENANT, "new", 1);
        self.publish_pods()
    }

    fn publish_pods(&self) -> anyhow::Result<Sample> {
        self.controller.wait_until_idle()?;
        let last = self.controller.status_changed_at()?;
        let before = self.controller.process.cpu_time()?;

        self.inputs.write_pods(TENANT)?;
        self.controller.reload()?;
        self.controller.wait_for_status(last)?;

        let cpu = self.controller.process.cpu_time()? - before;
        Ok(Sample { cpu_ms: cpu.as_secs_f64() * 1e3, bundles: self.controller.status()?.written.len() })
    }

    fn change_all_nodes(&mut self) -> anyhow::Result<WideChange> {
        self.controller.wait_until_idle()?;
        let node_count = self.inputs.node_count;
        let before = self.controller.process.cpu_time()?;

        let edited = self.start_wide_change()?;
        let written = self.controller.wait_for_bundles(0..node_count, edited)?;
        let until_published = self.controller.process.cpu_time()? - before;

        self.controller.wait_until_idle()?;
        let until_tested = self.controller.process.cpu_time()? - before;
        self.controller.status()?;

        Ok(WideChange {
            seconds: (written - edited).as_secs_f64(),
            cpu_ms_before_publication: until_published.as_secs_f64() * 1e3 / node_count as f64,
            cpu_ms: until_tested.as_secs_f64() * 1e3 / node_count as f64,
        })
    }

    /// Removes a rule of every node, and waits for the first bundle. Returns the time of the edit.
    fn start_wide_change(&mut self) -> anyhow::Result<Duration> {
        self.inputs.remove_rule(PLATFORM, &format!("logs-{}", self.wide_changes));
        self.wide_changes += 1;
        self.inputs.write_rules(PLATFORM)?;
        self.controller.reload()?;

        let edited = self.controller.rules_changed_at(PLATFORM)?;
        self.controller.wait_for_bundles(0..1, edited)?;
        Ok(edited)
    }

    /// Revokes a call, and counts the bundles of other nodes that are written before the last of the caller's.
    fn count_bundles_before_revocation(&mut self) -> anyhow::Result<usize> {
        self.revoke()?;
        self.controller.reload()?;

        let edited = self.controller.rules_changed_at(TENANT)?;
        let own = self.inputs.nodes_of(TENANT, CALLER);
        let revoked = self.controller.wait_for_bundles(own.iter().copied(), edited)?;

        let mut count = 0;
        for node in (0..self.inputs.node_count).filter(|node| !own.contains(node)) {
            count += usize::from((edited..=revoked).contains(&self.controller.bundle_changed_at(node)?));
        }
        Ok(count)
    }

    /// Returns the seconds from each of several edits until the node denies the call. The controller gets no signal.
    fn time_denials(&mut self, node: &mut Node, rounds: usize) -> anyhow::Result<Vec<f64>> {
        let mut delays = Vec::new();
        for round in 0..rounds {
            let port = *self.ports.last().context("no rule is left")?;
            node.wait_for_response(port, ALLOWED)?;

            // The last denial came right after a poll, so the edits would otherwise be in step with the polls.
            std::thread::sleep(Duration::from_millis(900).mul_f64(round as f64 / rounds as f64));

            let edited = Instant::now();
            self.revoke()?;
            node.wait_for_response(port, DENIED)?;
            delays.push(edited.elapsed().as_secs_f64());
        }
        Ok(delays)
    }

    /// Removes the rule for the last port.
    fn revoke(&mut self) -> anyhow::Result<()> {
        let port = self.ports.pop().context("no rule is left")?;
        self.inputs.remove_rule(TENANT, &format!("port-{port}"));
        Ok(self.inputs.write_rules(TENANT)?)
    }
}

impl fmt::Display for FleetResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, pods, tenants, rules, cores, cold_start, new_workload, wide_change, server, .. } = self;
        write!(
            f,
            "\
A platform: {nodes} nodes, {pods} pods, {tenants} tenants and {rules} rules, on {cores} cores.
The controller and nginx are the shipped ones. Only one node has a supervisor.

- Each tenant has one rules file and one file in the table. All of its workloads
  may call two services, which run on 5% and 1% of the nodes and admit `\"*\"`.
- The gate is on, except for the cold start. CPU time is the whole process's.
- A *revocation* removes a rule of one workload with 10 replicas. A *wide change*
  removes a rule of a workload on every node.
- The time to a denial includes the debouncing, nginx and the supervisor's poll.
  All other edits are followed by `SIGHUP`. Cells give the median and the range.

| measurement | result |
|---|--:|
"
        )?;

        let ColdStart { seconds, cpu_seconds, memory_mib } = cold_start;
        writeln!(f, "| cold start | {cpu_seconds:.0} CPU-s in {seconds:.0} s, {memory_mib} MiB |")?;
        writeln!(
            f,
            "| running controller | {:.3} cores idle, {:.0} MiB peak |",
            self.idle_cores, self.peak_memory_mib
        )?;
        writeln!(f, "| move one pod, CPU ms | {} |", self.move_cpu_ms)?;
        writeln!(f, "| the same, against {SMALL_FLEET} nodes | {:.1} |", self.move_cpu_ratio)?;
        writeln!(
            f,
            "| new workload with one pod | {} bundle, {:.0} CPU ms |",
            new_workload.bundles, new_workload.cpu_ms
        )?;

        writeln!(f, "| wide change, until its last bundle | {:.1} s |", wide_change.seconds)?;
        writeln!(f, "| CPU ms per bundle until then | {:.1} |", wide_change.cpu_ms_before_publication)?;
        writeln!(f, "| the same, with its self-test | {:.1} |", wide_change.cpu_ms)?;
        writeln!(f, "| bundles of a wide change before a revocation | {} |", self.bundles_before_revocation)?;
        writeln!(f, "| seconds from a revocation to a denial | {:.2} |", self.idle_denial_seconds)?;
        writeln!(f, "| the same, during a wide change | {:.2} |", self.busy_denial_seconds)?;

        let ServerCost { pollers, poll_us, connection_us, cores, memory_mib } = server;
        writeln!(f, "| nginx with {pollers} pollers, CPU µs per poll | {poll_us:.0} |")?;
        writeln!(f, "| the same, per connection and download | {connection_us:.0} |")?;
        writeln!(f, "| nginx, scaled to {SUPERVISORS} supervisors | {cores:.2} cores, {memory_mib:.0} MiB |")
    }
}
