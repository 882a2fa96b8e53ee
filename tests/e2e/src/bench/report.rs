//! Renders the results of a run as text, Markdown and JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use serde::Serialize;

use super::Args;
use super::case::{Case, Suite};
use super::document::{write_plot, write_section};
use super::summary::{self, Outcome};
use super::table::{Format, Table};

/// The results of one benchmark run.
#[derive(Serialize)]
pub(super) struct Report {
    date: String,
    machine: String,
    /// The origin of the supervisor.
    build: &'static str,
    seconds: f64,
    rounds: usize,
    summary: Vec<Outcome>,
    cases: Vec<CaseReport>,
    /// The cases that ended with an error, and so have no results.
    pub(super) failed: Vec<&'static str>,
}

#[derive(Serialize)]
struct CaseReport {
    case: &'static str,
    title: &'static str,
    rounds: usize,
    #[serde(flatten)]
    table: Table,
}

impl Report {
    pub(super) fn new(args: &Args) -> anyhow::Result<Self> {
        let seconds = args.seconds.as_secs_f64();
        let rounds = args.rounds();
        Ok(Self {
            date: today()?,
            machine: describe_machine()?,
            build: if args.supervisor.is_some() { "that of `--supervisor`" } else { "that of `cargo xtask install`" },
            seconds,
            rounds,
            summary: vec![],
            cases: vec![],
            failed: vec![],
        })
    }

    pub(super) fn add(&mut self, case: &Case, rounds: usize, table: Table) {
        self.summary.extend(summary::outcomes(case.id, &table));
        self.summary.sort_by_key(|outcome| outcome.position);
        self.cases.push(CaseReport { case: case.id, title: case.title, rounds, table });
    }

    pub(super) fn to_json(&self) -> anyhow::Result<String> {
        Ok(serde_json::to_string_pretty(self)?)
    }

    /// Renders the report for a terminal.
    pub(super) fn to_text(&self) -> String {
        let mut text = self.conditions(self.cases.iter());
        for CaseReport { case, title, table, .. } in &self.cases {
            text += &format!("\n\n{title} ({case})\n{}", table.render(Format::Terminal));
        }

        if !self.summary.is_empty() {
            text += &format!("\n\nSummary\n{}", summary::render(&self.summary, Format::Terminal));
        }

        text
    }

    /// Replaces the plots of the measured cases, which the Markdown `file` links to, and optionally its summary.
    pub(super) fn write_page(&self, file: &Path, with_summary: bool) -> anyhow::Result<()> {
        for CaseReport { case, table, .. } in &self.cases {
            if let Some(svg) = summary::case_plot(case, table) {
                write_plot(file, case, &svg?)?;
            }
        }

        if with_summary {
            write_plot(file, "comparison", &summary::comparison_plot(&self.summary)?)?;
            let plot = "![CPU time relative to other proxies](benchmarks/comparison.svg)";
            let table = summary::render(&self.summary, Format::Markdown);
            write_section(file, "Summary", &format!("{table}\n\n{plot}\n\n{}", self.conditions(self.cases.iter())))?;
            eprintln!("wrote {}", file.display());
        }

        Ok(())
    }

    /// Replaces the sections of `suites` in the Markdown `file`.
    pub(super) fn write_tables(&self, file: &Path, suites: &[&Suite]) -> anyhow::Result<()> {
        for suite in suites {
            let cases = self.cases.iter().filter(|report| suite.cases.iter().any(|case| case.id == report.case));
            let mut text = format!("{}\n\n{}\n", self.conditions(cases.clone()), suite.description);
            for CaseReport { case, title, table, .. } in cases {
                text += &format!("### {title} (`{case}`)\n\n");
                text += &format!("{}\n\n", table.render(Format::Markdown));
            }

            write_section(file, &format!("`cargo xtask bench {}`", suite.name), &text)?;
        }

        eprintln!("wrote {}", file.display());
        Ok(())
    }

    /// Lists the date, the machine and the programs that `cases` measured.
    fn conditions<'a>(&self, cases: impl Iterator<Item = &'a CaseReport> + Clone) -> String {
        let Self { date, machine, build, rounds, seconds, .. } = self;
        let mut text = format!(
            "- date: {date}\n- machine: {machine}\n- build: {build}\n- rounds: {rounds} of {seconds} s per row"
        );

        let mut exceptions: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
        for report in cases.clone().filter(|report| report.rounds != *rounds) {
            exceptions.entry(report.rounds).or_default().push(report.case);
        }
        for (rounds, cases) in exceptions {
            text += &format!("\n  - {rounds} for `{}`", cases.join("`, `"));
        }

        let versions: BTreeSet<_> = cases.flat_map(|case| &case.table.versions).collect();
        for version in versions {
            text += &format!("\n- {version}");
        }
        for case in &self.failed {
            text += &format!("\n- FAILED: `{case}`");
        }

        text
    }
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::bench::case::{HAPROXY, NOVA};
    use crate::bench::ingress::SUITE;
    use crate::bench::table::Metric;

    #[test]
    fn separates_summary_from_tables() {
        let mut table = Table::default();
        table.record(HAPROXY, None, &[(Metric::CpuUs, 20.0)]);
        table.record(NOVA, None, &[(Metric::CpuUs, 30.0)]);

        let mut report = Report {
            date: String::new(),
            machine: String::new(),
            build: "",
            seconds: 1.0,
            rounds: 1,
            summary: vec![],
            cases: vec![],
            failed: vec![],
        };
        let case = SUITE.cases.iter().find(|case| case.id == "keep-alive").unwrap();
        report.add(case, 1, table);

        let dir = tempfile::tempdir().unwrap();
        report.write_page(&dir.path().join("page.md"), true).unwrap();
        report.write_tables(&dir.path().join("tables.md"), &[&SUITE]).unwrap();

        let page = fs::read_to_string(dir.path().join("page.md")).unwrap();
        assert!(page.contains("1.50 [1.50-1.50]") && !page.contains("CPU us"), "{page}");
        assert!(dir.path().join("benchmarks/comparison.svg").exists());

        let tables = fs::read_to_string(dir.path().join("tables.md")).unwrap();
        assert!(tables.contains("CPU us") && !tables.contains("## Summary"), "{tables}");
    }
}
