//! Scale benchmark: latency against load, and cost against connections, rules, endpoints and addresses.
//!
//! Parameters grow in equal steps or by equal factors, because the plots space them evenly.

mod addresses;
mod endpoints;
pub(super) mod neighbour;

use super::Args;
use super::case::{Case, HAPROXY, NOVA, Pattern, Row, Suite};
use super::ingress::{Ingress, REPEATED, UNCACHED};
use super::load;
use super::measure::under_load;
use super::table::{Metric, Table, median};
use super::target::{ORDER, UNCACHED_ORDER};

/// The proxies that these cases compare.
pub(super) const PROXIES: [&str; 2] = [NOVA, HAPROXY];
/// Request rates, in percent of a proxy's capacity.
const LOAD_SHARES: [u32; 3] = [25, 50, 75];
const CAPACITY_ROUNDS: usize = 3;

pub(super) const SUITE: Suite = Suite {
    name: "scale",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "latency", title: "Latency at shares of each proxy's capacity", run: latency },
        Case { id: "connections", title: "Cost against busy connections", run: connections },
        Case { id: "rules", title: "Cost against rules", run: rules },
        Case { id: "idle-endpoints", title: "Cost against idle endpoints", run: endpoints::measure },
        Case { id: "addresses", title: "Cost of moving ten pods, against the address table", run: addresses::measure },
        Case { id: "neighbour", title: "Latency beside another workload's bodies", run: neighbour::measure },
    ],
};

fn latency(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;

    let mut rows = Vec::new();
    for row in ingress.get(&PROXIES, ORDER) {
        let capacity = capacity(args, &row)?;
        for share in LOAD_SHARES {
            let rate = (capacity * share).div_ceil(100);
            rows.push(Row { parameter: Some(share), pattern: Pattern::FixedRate(rate), ..row.clone() });
        }
    }
    rows.sort_by_key(|row| row.parameter);

    // CPU times at different rates are not comparable.
    let mut table = under_load(args, rows)?;
    table.remove_column(Metric::Ratio);
    Ok(table)
}

/// Returns the requests per second that a row reaches when its clients never pause.
fn capacity(args: &Args, row: &Row) -> anyhow::Result<u32> {
    let mut rates = Vec::new();
    for _ in 0..CAPACITY_ROUNDS {
        let sample = load::measure(row, args.seconds)?;
        rates.push(sample.count as f64 / args.seconds.as_secs_f64());
    }

    Ok(median(rates).ceil() as u32)
}

fn connections(args: &Args) -> anyhow::Result<Table> {
    let ingress = Ingress::start(args)?;
    let busy = |count: u32, row| Row { parameter: Some(count), connections: count as usize, counts_dials: true, ..row };
    let mut rows = Vec::new();
    for count in [1, 10, 100, 1000] {
        rows.extend(ingress.get(&PROXIES, ORDER).into_iter().map(|row| busy(count, row)));
    }

    let mut table = under_load(args, rows.clone())?;
    for row in rows {
        table.compare(row.name, row.parameter, row.baseline, Metric::P99Ms);
    }

    // The median follows from the rate, and the table must fit a terminal.
    table.remove_column(Metric::P50Ms);
    table.remove_column(Metric::ProxyUs);
    Ok(table)
}

fn rules(args: &Args) -> anyhow::Result<Table> {
    let mut running = Vec::new();
    let mut rows = Vec::new();
    let counts = [1, 10, 100];
    for count in counts {
        let ingress = Ingress::start_with(args, count)?;
        let paths = ingress.path_rows(&[(REPEATED, ORDER), (UNCACHED, UNCACHED_ORDER)]);
        rows.extend(paths.into_iter().map(|row| Row { parameter: Some(count), ..row }));
        running.push(ingress);
    }

    let mut table = under_load(args, rows)?;
    for count in counts {
        table.record_growth(UNCACHED, count);
    }

    table.remove_column(Metric::P50Ms);
    Ok(table)
}
