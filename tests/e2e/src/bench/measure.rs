//! Measures the rows of a case in interleaved rounds.

use std::time::Duration;

use anyhow::{Context, ensure};
use nova_programs::block_on;

use super::case::Row;
use super::client::Client;
use super::table::{Metric, Table, label};
use super::{Args, load};
use crate::lab::usage;

/// Time for a proxy to become idle before its memory is read.
pub(super) const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Verifies that each proxy enforces the policy, then measures it under load.
pub(super) fn under_load(args: &Args, rows: impl IntoIterator<Item = Row>) -> anyhow::Result<Table> {
    let mut rows: Vec<_> = rows.into_iter().filter(|row| args.selects_row(row.name, row.parameter)).collect();
    let mut table = Table::default();
    for row in &rows {
        load::check_enforcement(row).context(row.name)?;
        table.versions.insert(row.proxy.version.clone());
    }

    for round in 1..=args.rounds() {
        for row in &rows {
            let label = label(row.name, row.parameter);
            eprintln!("  round {round}, {label} (PID {:?})", row.proxy.pids);
            let sample = load::measure(row, args.seconds).context(label)?;
            table.record(row.name, row.parameter, &sample.values);
        }
        // A drift in the machine's speed must not always favour the same row.
        rows.reverse();
    }

    for row in &rows {
        table.compare(row.name, row.parameter, row.baseline, Metric::CpuUs);
    }
    if rows.iter().all(|row| row.proxy.other_pids.is_empty()) {
        table.remove_column(Metric::ProxyUs);
    }

    Ok(table)
}

/// Measures resident memory per idle connection. Each row must have its own proxy.
///
/// Connections that reuse free heap appear to cost nothing. Therefore `start` provides new processes for every round,
/// and a first set of `count` connections stays open to use up the heap that was freed during startup.
pub(super) fn idle_memory<T>(
    args: &Args,
    count: usize,
    start: fn(&Args) -> anyhow::Result<T>,
    rows: fn(&T) -> Vec<Row>,
) -> anyhow::Result<Table> {
    let mut table = Table::default();
    let mut selected = Vec::new();
    for round in 1..=args.rounds() {
        eprintln!("  round {round}");
        let processes = start(args)?;
        selected = rows(&processes);
        selected.retain(|row| args.selects_row(row.name, None));
        block_on(idle_round(&selected, count, &mut table))?;
    }

    for row in selected {
        table.compare(row.name, None, row.baseline, Metric::ConnectionKb);
        table.versions.insert(row.proxy.version);
    }

    Ok(table)
}

async fn idle_round(rows: &[Row], count: usize, table: &mut Table) -> anyhow::Result<()> {
    let mut open = Vec::new();
    for metric in [Metric::InitialKb, Metric::ConnectionKb] {
        let mut before = Vec::new();
        for row in rows {
            before.push(usage::memory_kb(&row.proxy.pids)?);
            open.push((row, Client::connect_many(&row.target, count).await.context(row.name)?));
        }

        tokio::time::sleep(SETTLE_TIME).await;
        for (row, before) in rows.iter().zip(before) {
            let growth = usage::memory_kb(&row.proxy.pids)? - before;
            table.record(row.name, None, &[(metric, growth / count as f64)]);
        }
    }

    for (row, clients) in open {
        for mut client in clients {
            ensure!(client.is_open(), "{} closed an idle connection", row.name);
        }
    }

    Ok(())
}
