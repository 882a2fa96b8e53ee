//! Containers benchmark: the whole path between two workloads of `nova run`.
//!
//! ```text
//! client -- nova-relay -- nova-supervisor == mutual TLS == nova-supervisor -- nova-relay -- server
//! client ------------------------ HAProxy == mutual TLS == HAProxy ------------------------ server
//! ```

pub mod app;
mod node;
mod pair;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use self::app::{Job, Traffic};
use self::node::{LocalNode, PORT};
use self::pair::{AppPair, wait_for_server};
use super::Args;
use super::audit_log::AuditLog;
use super::case::{Case, NOVA, Suite, TWO_HAPROXIES};
use super::peers::Protocol;
use super::table::{Metric, Table, label};
use super::target::ORDER;
use super::testbed::Testbed;

pub(super) const WITHIN_BUDGET: &str = "within budget";
pub(super) const OVER_BUDGET: &str = "over budget";

pub(super) const SUITE: Suite = Suite {
    name: "containers",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "pair-tcp", title: "TCP round trips between containers", run: tcp },
        Case { id: "pair-http", title: "HTTP requests between containers", run: http },
        Case { id: "pair-connection", title: "New HTTP connections between containers", run: new_connection },
        Case { id: "pair-megabyte", title: "1 MiB responses over TCP between containers", run: megabyte },
        Case { id: "burst", title: "Calls to another peer during a burst", run: burst },
        Case { id: "audit-budget", title: "A repeated request once the audit budget is spent", run: audit_budget },
    ],
};

const CLIENTS: u32 = 32;
const BURST_CONNECTIONS: usize = 1500;
/// The budget to spend, in bytes per hour. The default grows with the free space, and so would the time to spend it.
const AUDIT_BUDGET: u64 = 128 << 20;
/// Bytes per second below which the log shows that both workloads are over budget. This is twice their refill rate.
const SPENT_LOG_RATE: u64 = 4 * AUDIT_BUDGET / 3600;

fn tcp(args: &Args) -> anyhow::Result<Table> {
    compare(args, Protocol::Tcp, &Traffic::keep_alive(ORDER, CLIENTS))
}

fn http(args: &Args) -> anyhow::Result<Table> {
    compare(args, Protocol::Http, &Traffic::keep_alive(ORDER, CLIENTS))
}

fn new_connection(args: &Args) -> anyhow::Result<Table> {
    compare(args, Protocol::Http, &Traffic { path: ORDER.to_owned(), clients: 1, reconnects: true })
}

fn megabyte(args: &Args) -> anyhow::Result<Table> {
    compare(args, Protocol::Tcp, &Traffic::keep_alive("/large", 1))
}

fn compare(args: &Args, protocol: Protocol, traffic: &Traffic) -> anyhow::Result<Table> {
    let node = LocalNode::new(args, None)?;
    let mut testbed = Testbed::new(args)?;
    let mut haproxies = AppPair::behind_haproxies(&mut testbed, protocol)?;
    let mut nova = AppPair::in_containers(&node, protocol)?;

    let mut table = Table::default();
    alternate(args, vec![&mut haproxies, &mut nova], traffic, &mut table)?;
    table.compare(NOVA, Some(traffic.clients), TWO_HAPROXIES, Metric::CpuUs);
    Ok(table)
}

fn burst(args: &Args) -> anyhow::Result<Table> {
    let mut table = Table::default();
    if !args.selects_row(NOVA, None) {
        return Ok(table);
    }

    let node = LocalNode::new(args, None)?;
    node.start_server("busy", Protocol::Tcp)?;
    node.start_server("idle", Protocol::Tcp)?;

    let busy = format!("busy:{PORT}");
    let idle = format!("idle:{PORT}");
    let mut client = node.start_client(&[busy.clone(), idle.clone()])?;
    wait_for_server(&mut client, &busy)?;
    wait_for_server(&mut client, &idle)?;
    table.versions.insert(node.proxy()?.version);

    let job = Job::Burst { busy, idle, connections: BURST_CONNECTIONS };
    for round in 1..=args.rounds() {
        eprintln!("  round {round}");
        let result = client.run(&job)?;

        let burst_ms = result.elapsed.as_secs_f64() * 1e3;
        let slowest = result.probes.iter().max().context("no call overlapped the burst")?;
        let call_ms = slowest.as_secs_f64() * 1e3;
        let values =
            [(Metric::BurstMs, burst_ms), (Metric::SlowestCallMs, call_ms), (Metric::Ratio, call_ms / burst_ms)];
        table.record(NOVA, None, &values);

        // Closing both sides of these connections must not delay the next round.
        node.audit_log().take("close", 2 * (result.requests + result.probes.len()))?;
    }

    Ok(table)
}

/// Uses two nodes, so that the rows can take turns.
fn audit_budget(args: &Args) -> anyhow::Result<Table> {
    let fresh_node = LocalNode::new(args, None)?;
    let mut fresh = AppPair::in_containers(&fresh_node, Protocol::Http)?;
    fresh.name = WITHIN_BUDGET;

    let spent_node = LocalNode::new(args, Some(AUDIT_BUDGET))?;
    let mut spent = AppPair::in_containers(&spent_node, Protocol::Http)?;
    spent.name = OVER_BUDGET;

    // This is the only row that need not write full records.
    spent.proxy.audit_logs.clear();
    let log = spent_node.audit_log();
    spend_budget(&mut spent, &log)?;

    let size = log.size()?;
    let start = Instant::now();
    let mut table = Table::default();
    alternate(args, vec![&mut fresh, &mut spent], &Traffic::keep_alive(ORDER, 1), &mut table)?;

    let growth = log.size()?.saturating_sub(size);
    let limit = SPENT_LOG_RATE * (start.elapsed().as_secs() + 2);
    ensure!(growth <= limit, "the audit log grew by {growth} bytes, so the budget was not spent");

    table.compare(OVER_BUDGET, Some(1), WITHIN_BUDGET, Metric::PerSecond);
    Ok(table)
}

/// Sends requests with a long path, whose records are large, until the log all but stops growing.
fn spend_budget(pair: &mut AppPair, log: &AuditLog) -> anyhow::Result<()> {
    eprintln!("  spending the budget");
    let traffic = Traffic::keep_alive(&format!("{ORDER}/{}", "a".repeat(8000)), 4);

    loop {
        let before = log.size()?;
        pair.repeat(&traffic, Duration::from_secs(1))?;
        let after = log.size()?;

        // A slow rotation also stops the growth, so the log must hold most of both budgets.
        if after > AUDIT_BUDGET * 7 / 4 && after < before + SPENT_LOG_RATE {
            return Ok(());
        }
        ensure!(after < 3 * AUDIT_BUDGET, "two workloads logged {after} bytes without spending their budgets");
    }
}

/// Measures the selected pairs in turns, in an order that reverses with every round.
fn alternate(args: &Args, mut pairs: Vec<&mut AppPair>, traffic: &Traffic, table: &mut Table) -> anyhow::Result<()> {
    let clients = Some(traffic.clients);
    pairs.retain(|pair| args.selects_row(pair.name, clients));
    table.versions.extend(pairs.iter().map(|pair| pair.proxy.version.clone()));

    for round in 1..=args.rounds() {
        for pair in &mut pairs {
            let label = label(pair.name, clients);
            eprintln!("  round {round}, {label} (PID {:?})", pair.proxy.pids);

            let values = pair.measure(traffic, args.seconds).context(label)?;
            table.record(pair.name, clients, &values);
        }
        pairs.reverse();
    }

    Ok(())
}
