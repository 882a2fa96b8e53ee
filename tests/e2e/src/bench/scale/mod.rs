//! Scale benchmark: latency against the request rate, and cost against connections, rules and endpoints.
//!
//! Parameters grow geometrically, because the plots space them evenly.

mod endpoints;

use super::Args;
use super::case::{Case, Pattern, Row, Suite};
use super::ingress::Ingress;
use super::measure::under_load;
use super::table::{Metric, Table};
use super::target::ORDER;

pub(super) const SUITE: Suite = Suite {
    name: "scale",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "latency", title: "Latency at fixed request rates", run: latency },
        Case { id: "connections", title: "Cost against busy connections", run: connections },
        Case { id: "rules", title: "Cost against rules", run: rules },
        Case { id: "idle-endpoints", title: "Cost against idle endpoints", run: endpoints::measure },
    ],
};

fn latency(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let rows = [1500, 3000, 6000, 12_000].map(|rate| {
        ingress.compare(ORDER).map(|row| Row { parameter: Some(rate), pattern: Pattern::FixedRate(rate), ..row })
    });
    under_load(args, rows.concat())
}

fn connections(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let busy = |count: u32, row| Row { parameter: Some(count), connections: count as usize, counts_dials: true, ..row };
    let mut rows = Vec::new();
    for count in [1, 10, 100, 1000] {
        rows.extend(ingress.compare(ORDER).map(|row| busy(count, row)));
    }
    rows.push(busy(1000, ingress.host_app(ORDER)));

    let mut table = under_load(args, rows.clone())?;
    for row in rows {
        table.compare(row.name, row.parameter, row.baseline, Metric::P99Ms);
    }

    // The median follows from the rate, and the table must fit a terminal.
    table.remove_column(Metric::P50Ms);
    Ok(table)
}

fn rules(args: &Args) -> anyhow::Result<Table> {
    let mut running = Vec::new();
    let mut rows = Vec::new();
    let counts = [1, 10, 100];
    for count in counts {
        let ingress = Ingress::start_with(args, args.engine.as_deref(), count)?;
        rows.extend(ingress.cache_rows("cached", "unique").map(|row| Row { parameter: Some(count), ..row }));
        running.push(ingress);
    }

    let mut table = under_load(args, rows)?;
    for count in counts {
        table.record_growth("unique", count);
    }

    table.remove_column(Metric::P50Ms);
    Ok(table)
}
