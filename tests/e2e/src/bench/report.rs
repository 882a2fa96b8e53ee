//! Aggregates samples into text, Markdown and JSON reports.

use std::process::Command;

use anyhow::Context;
use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::case::Case;
use super::load::Sample;
use super::{Args, Suite};

/// Index of the baseline row.
const BASELINE: usize = 0;

/// The results of one benchmark run.
#[derive(Serialize)]
pub(super) struct Report {
    suite: Suite,
    date: String,
    machine: String,
    versions: Vec<String>,
    seconds: u64,
    rounds: usize,
    cases: Vec<CaseReport>,
    idle: Vec<IdleReport>,
}

#[derive(Serialize)]
struct CaseReport {
    case: &'static str,
    title: &'static str,
    unit: &'static str,
    rows: Vec<RowReport>,
}

#[derive(Serialize)]
struct RowReport {
    proxy: &'static str,
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    cpu_us: f64,
    /// Additional CPU time of the muxer and relay per operation.
    relay_us: f64,
    /// CPU time per operation relative to the baseline in the same round: median, minimum and maximum.
    ratio: [f64; 3],
    memory_mb: f64,
    errors: u64,
}

#[derive(Serialize)]
struct IdleReport {
    proxy: &'static str,
    kb_per_connection: f64,
}

impl Report {
    pub(super) fn new(
        versions: Vec<String>,
        cases: &[Case],
        measured: &[Vec<Vec<Sample>>],
        idle: Vec<(&'static str, f64)>,
        args: &Args,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            suite: args.suite,
            date: today()?,
            machine: describe_machine()?,
            versions,
            seconds: args.seconds,
            rounds: args.rounds,
            cases: cases.iter().zip(measured).map(|(case, samples)| CaseReport::new(case, samples)).collect(),
            idle: idle.into_iter().map(|(proxy, kb_per_connection)| IdleReport { proxy, kb_per_connection }).collect(),
        })
    }

    /// Renders the report for a terminal.
    pub(super) fn to_text(&self) -> String {
        let mut text = format!("{}\n", self.machine);
        for case in &self.cases {
            let mut table = table(case);
            table.load_style(presets::UTF8_BORDERS_ONLY);
            text.push_str(&format!("\n{}\n{table}\n", case.title));
        }
        for idle in &self.idle {
            text.push_str(&format!("idle: {} {:.1} kB\n", idle.proxy, idle.kb_per_connection));
        }
        text
    }

    /// Renders the report as a section of `docs/benchmarks.md`, introduced by `description`.
    pub(super) fn to_markdown(&self, description: &str) -> String {
        let mut text = format!(
            "- date: {}\n- machine: {}\n- {}\n- {} rounds of {} s per row, with the rows of a table \
             interleaved; values are medians\n\n{description}\n",
            self.date,
            self.machine,
            self.versions.join("\n- "),
            self.rounds,
            self.seconds
        );
        for case in &self.cases {
            let mut table = table(case);
            table.load_style(presets::ASCII_MARKDOWN);
            text.push_str(&format!("### {}\n\n{table}\n\n", case.title));
        }
        if !self.idle.is_empty() {
            text.push_str("### Memory per idle connection\n\n1000 connections, each idle after one request.\n\n");
            for idle in &self.idle {
                text.push_str(&format!("- {}: {:.1} kB\n", idle.proxy, idle.kb_per_connection));
            }
        }
        text
    }
}

impl CaseReport {
    fn new(case: &Case, samples: &[Vec<Sample>]) -> Self {
        let rows = case.rows.iter().zip(samples).map(|(row, own)| RowReport::new(row.name, own, &samples[BASELINE]));
        Self { case: case.id, title: case.title, unit: case.pattern.unit(), rows: rows.collect() }
    }
}

impl RowReport {
    fn new(proxy: &'static str, samples: &[Sample], baseline: &[Sample]) -> Self {
        let median_of = |value: &dyn Fn(&Sample) -> f64| median(samples.iter().map(value).collect());
        let mut ratios: Vec<f64> =
            samples.iter().zip(baseline).map(|(sample, baseline)| sample.cpu_us() / baseline.cpu_us()).collect();
        ratios.sort_by(f64::total_cmp);
        let (min, max) = (ratios.first().copied(), ratios.last().copied());
        Self {
            proxy,
            per_second: median_of(&Sample::rate),
            p50_ms: median_of(&|sample| sample.percentile_ms(50)),
            p99_ms: median_of(&|sample| sample.percentile_ms(99)),
            cpu_us: median_of(&Sample::cpu_us),
            relay_us: median_of(&Sample::relay_us),
            ratio: [median(ratios), min.unwrap_or(f64::NAN), max.unwrap_or(f64::NAN)],
            memory_mb: median_of(&|sample| sample.memory_kb as f64 / 1024.0),
            errors: samples.iter().map(|sample| sample.errors).sum(),
        }
    }

    fn cells(&self) -> [String; 8] {
        let relay = if self.relay_us > 0.0 { format!(" + {:.1}", self.relay_us) } else { String::new() };
        let [median, min, max] = self.ratio;
        [
            self.proxy.to_owned(),
            format!("{:.0}", self.per_second),
            format!("{:.2}", self.p50_ms),
            format!("{:.2}", self.p99_ms),
            format!("{:.1}{relay}", self.cpu_us),
            format!("{median:.2} [{min:.2}-{max:.2}]"),
            format!("{:.0}", self.memory_mb),
            self.errors.to_string(),
        ]
    }
}

fn table(case: &CaseReport) -> Table {
    let mut table = Table::new();
    let unit = case.unit;
    table.set_header([
        "proxy".to_owned(),
        format!("{unit}{}/s", if unit == "MiB" { "" } else { "s" }),
        "p50 ms".to_owned(),
        "p99 ms".to_owned(),
        format!("CPU us/{unit}"),
        "CPU ratio [rounds]".to_owned(),
        "RSS MB".to_owned(),
        "errors".to_owned(),
    ]);
    for row in &case.rows {
        table.add_row(row.cells());
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

pub(super) fn today() -> anyhow::Result<String> {
    let output = crate::lab::spawn::run(Command::new("date").args(["-u", "+%Y-%m-%d"]))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

pub(super) fn describe_machine() -> anyhow::Result<String> {
    let cpus = std::fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find(|line| line.starts_with("model name")).and_then(|line| line.split_once(": "));
    let cores = std::thread::available_parallelism()?;
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").context("osrelease")?;
    Ok(format!("{}, {cores} cores, Linux {}", model.map_or("unknown CPU", |(_, name)| name), kernel.trim()))
}
