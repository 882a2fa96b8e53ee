//! The results of one case: a value for each row, metric and round.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use comfy_table::{CellAlignment, presets};
use serde::Serialize;

/// A column of results. An operation is a request, a call, a connection or a MiB, depending on the case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Metric {
    PerSecond,
    P50Ms,
    P99Ms,
    /// The p99 latency relative to the baseline row in the same round.
    P99Ratio,
    /// The CPU time per operation of all processes between the apps.
    CpuUs,
    /// The same without the relays, and without a node's other daemons.
    ProxyUs,
    ShortPauseMs,
    LongPauseMs,
    /// Memory per connection while the proxy may still have free heap to reuse.
    InitialKb,
    ConnectionKb,
    BurstMs,
    SlowestCallMs,
    /// The case's main metric, relative to its baseline in the same round.
    Ratio,
    /// CPU time relative to the row with the same name and the parameter 1, in the same round.
    GrowthRatio,
    /// New upstream connections per operation.
    Dials,
    ChecksPerSecond,
    CpuPercent,
    /// The time to load a whole address table.
    TableMs,
    RssMib,
    ReloadedRssMib,
    Errors,
}

#[derive(Default, Serialize)]
pub(super) struct Table {
    /// Versions of the measured programs.
    pub(super) versions: BTreeSet<String>,
    pub(super) rows: Vec<Series>,
}

/// The results of one row.
#[derive(Serialize)]
pub(super) struct Series {
    pub(super) name: &'static str,
    pub(super) parameter: Option<u32>,
    rounds: BTreeMap<Metric, Vec<f64>>,
}

/// The values of one metric over all rounds.
#[derive(Serialize)]
pub(super) struct Spread {
    pub(super) median: f64,
    min: f64,
    max: f64,
}

#[derive(Clone, Copy)]
pub(super) enum Format {
    Terminal,
    Markdown,
}

impl Metric {
    /// Returns the column's heading and its number of decimals.
    fn column(self) -> (&'static str, usize) {
        match self {
            Self::PerSecond => ("per s", 0),
            Self::P50Ms => ("p50 ms", 2),
            Self::P99Ms => ("p99 ms", 2),
            Self::P99Ratio => ("p99 ratio", 2),
            Self::CpuUs => ("CPU us", 1),
            Self::ProxyUs => ("proxy us", 1),
            Self::ShortPauseMs => ("ms after 0.5 s", 2),
            Self::LongPauseMs => ("ms after 1.5 s", 2),
            Self::InitialKb => ("kB, first half", 1),
            Self::ConnectionKb => ("kB, second half", 1),
            Self::BurstMs => ("burst ms", 0),
            Self::SlowestCallMs => ("slowest call ms", 0),
            Self::Ratio => ("ratio [range]", 2),
            Self::GrowthRatio => ("against 1", 2),
            Self::Dials => ("dials", 3),
            Self::ChecksPerSecond => ("checks/s", 0),
            Self::CpuPercent => ("% of a core", 2),
            Self::TableMs => ("whole table ms", 0),
            Self::RssMib => ("RSS MiB", 0),
            Self::ReloadedRssMib => ("after 3 reloads", 0),
            Self::Errors => ("errors", 0),
        }
    }
}

impl Table {
    /// Appends one round's values to a row.
    pub(super) fn record(&mut self, name: &'static str, parameter: Option<u32>, values: &[(Metric, f64)]) {
        let index = self.rows.iter().position(|row| (row.name, row.parameter) == (name, parameter));
        let index = index.unwrap_or_else(|| {
            self.rows.push(Series { name, parameter, rounds: BTreeMap::new() });
            self.rows.len() - 1
        });

        for (metric, value) in values {
            self.rows[index].rounds.entry(*metric).or_default().push(*value);
        }
    }

    /// Records the ratio of a row's `metric` to that of `baseline` for each round, if both rows were measured.
    pub(super) fn compare(&mut self, name: &'static str, parameter: Option<u32>, baseline: &str, metric: Metric) {
        let Some(ratios) = self.ratios(name, parameter, baseline, metric) else { return };
        let column = if metric == Metric::P99Ms { Metric::P99Ratio } else { Metric::Ratio };
        let ratios: Vec<_> = ratios.into_iter().map(|ratio| (column, ratio)).collect();
        self.record(name, parameter, &ratios);
    }

    /// Returns the ratio of a row's `metric` to that of `baseline` for each round, if both rows were measured.
    pub(super) fn ratios(
        &self,
        name: &str,
        parameter: Option<u32>,
        baseline: &str,
        metric: Metric,
    ) -> Option<Vec<f64>> {
        let own = self.row(name, parameter)?.rounds.get(&metric)?;
        let baseline = self.row(baseline, parameter)?.rounds.get(&metric)?;
        Some(own.iter().zip(baseline).map(|(own, baseline)| own / baseline).collect())
    }

    /// Records [`Metric::GrowthRatio`] for each round, if both rows were measured.
    pub(super) fn record_growth(&mut self, name: &'static str, parameter: u32) {
        let rounds = |parameter| self.row(name, Some(parameter))?.rounds.get(&Metric::CpuUs);
        let (Some(own), Some(first)) = (rounds(parameter), rounds(1)) else { return };
        let ratios: Vec<_> = own.iter().zip(first).map(|(own, first)| (Metric::GrowthRatio, own / first)).collect();
        self.record(name, Some(parameter), &ratios);
    }

    pub(super) fn remove_column(&mut self, metric: Metric) {
        for row in &mut self.rows {
            row.rounds.remove(&metric);
        }
    }

    pub(super) fn row(&self, name: &str, parameter: Option<u32>) -> Option<&Series> {
        self.rows.iter().find(|row| (row.name, row.parameter) == (name, parameter))
    }

    pub(super) fn render(&self, format: Format) -> String {
        let metrics: BTreeSet<Metric> = self.rows.iter().flat_map(|row| row.rounds.keys().copied()).collect();
        let header = [""].into_iter().chain(metrics.iter().map(|metric| metric.column().0));
        let rows = self.rows.iter().map(|row| {
            let cells = metrics.iter().map(|metric| row.cell(*metric).unwrap_or_default());
            [label(row.name, row.parameter)].into_iter().chain(cells).collect()
        });
        format.render(header.collect(), rows)
    }
}

impl Series {
    pub(super) fn median(&self, metric: Metric) -> Option<f64> {
        self.rounds.get(&metric).cloned().map(median)
    }

    /// Returns the number of failed operations in all rounds.
    pub(super) fn errors(&self) -> f64 {
        self.rounds.get(&Metric::Errors).into_iter().flatten().sum()
    }

    pub(super) fn spread(&self, metric: Metric) -> Option<Spread> {
        self.rounds.get(&metric).map(|rounds| Spread::new(rounds))
    }

    fn cell(&self, metric: Metric) -> Option<String> {
        let spread = self.spread(metric)?;
        Some(match metric {
            Metric::Ratio | Metric::P99Ratio | Metric::GrowthRatio => spread.to_string(),
            Metric::Errors => self.errors().to_string(),
            _ => format!("{:.*}", metric.column().1, spread.median),
        })
    }
}

impl Spread {
    pub(super) fn new(rounds: &[f64]) -> Self {
        let min = rounds.iter().copied().fold(f64::NAN, f64::min);
        let max = rounds.iter().copied().fold(f64::NAN, f64::max);
        Self { median: median(rounds.to_vec()), min, max }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = f.precision().unwrap_or(2);
        write!(f, "{:.decimals$} [{:.decimals$}-{:.decimals$}]", self.median, self.min, self.max)
    }
}

impl Format {
    /// Lays out a table whose first column holds labels.
    pub(super) fn render(self, header: Vec<&str>, rows: impl Iterator<Item = Vec<String>>) -> String {
        let (style, padding) = match self {
            Self::Terminal => (presets::NOTHING, (1, 0)),
            Self::Markdown => (presets::ASCII_MARKDOWN, (1, 1)),
        };

        let mut table = comfy_table::Table::new();
        table.load_style(style).set_header(header).add_rows(rows);

        for column in table.column_iter_mut().skip(1) {
            column.set_padding(padding).set_cell_alignment(CellAlignment::Right);
        }

        table.trim_fmt()
    }
}

pub(super) fn label(name: &str, parameter: Option<u32>) -> String {
    parameter.map_or_else(|| name.to_owned(), |parameter| format!("{parameter}: {name}"))
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_ratios_within_a_round() {
        let mut table = Table::default();
        for (peer, own) in [(10.0, 20.0), (20.0, 10.0), (30.0, 90.0)] {
            table.record("peer", Some(1), &[(Metric::CpuUs, 1.0)]);
            table.record("peer", Some(2), &[(Metric::CpuUs, peer)]);
            table.record("own", Some(2), &[(Metric::CpuUs, own)]);
        }

        table.compare("own", Some(2), "peer", Metric::CpuUs);
        assert_eq!(table.row("own", Some(2)).unwrap().cell(Metric::Ratio).unwrap(), "2.00 [0.50-3.00]");
    }
}
