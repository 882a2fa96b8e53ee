//! `cargo xtask soak`: runs the chaos test for two hours under heavy load, with optimized programs.
//!
//! The pass criteria are in `tests/e2e/src/chaos/report.rs`.

use std::collections::BTreeMap;
use std::process::{Command, ExitCode, Stdio};
use std::{fmt, fs};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use crate::saved::{Provenance, Saved};
use crate::stage::Stage;
use crate::tools::ToolSet;
use crate::{bench, paths, setup};

/// The name of the saved result.
pub(crate) const RESULT_NAME: &str = "soak";
/// The plot, relative to the evidence report.
const PLOT_NAME: &str = "evidence-soak.svg";
const DURATION_SECONDS: u64 = 2 * 3600;

/// Arguments of `cargo xtask soak`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run for this long instead of two hours, and do not save the result
    #[arg(long, value_parser = clap::value_parser!(u64).range(60..))]
    seconds: Option<u64>,
    /// Repeat the sequence of faults of an earlier run
    #[arg(long)]
    seed: Option<u64>,
    /// Print one JSON object instead of a summary
    #[arg(long)]
    json: bool,
}

/// The report of `nova-scenario chaos --soak`. `Display` renders Markdown.
#[derive(Deserialize, Serialize)]
pub(crate) struct Soak {
    seed: u64,
    seconds: u64,
    calls: CallCounts,
    faults: FaultCounts,
    bundles: u64,
    audit: AuditCounts,
    trends: Vec<Trend>,
    criteria: Vec<Criterion>,
}

#[derive(Deserialize, Serialize)]
struct CallCounts {
    /// By client.
    succeeded: BTreeMap<String, u64>,
    /// By rule.
    streams: BTreeMap<String, u64>,
    succeeded_without_fault: u64,
    denied: u64,
    failed: BTreeMap<Cause, u64>,
    unexplained: u64,
    killed_clients: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Cause {
    RevokedRule,
    RevokedCa,
    PodRestart,
    StalledLink,
    LinkDown,
    FullDisk,
}

#[derive(Deserialize, Serialize)]
struct FaultCounts {
    pod_restarts: u64,
    new_pods: u64,
    svid_rotations: u64,
}

#[derive(Deserialize, Serialize)]
struct AuditCounts {
    records: u64,
    rotated_files: u64,
}

#[derive(Deserialize, Serialize)]
struct Trend {
    name: String,
    quarters: [f64; 4],
}

#[derive(Deserialize, Serialize)]
struct Criterion {
    name: String,
    problems: Problems,
}

#[derive(Deserialize, Serialize)]
struct Problems {
    count: u64,
    /// Not saved, because they can name local paths.
    #[serde(default, skip_serializing)]
    examples: Vec<String>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let provenance = Provenance::now()?;
    setup::install(&[ToolSet::Namespaces, ToolSet::Lab])?;
    let bins = bench::build_lab()?;

    let out = paths::work_dir("soak")?;
    fs::remove_dir_all(&out)?;
    fs::create_dir(&out)?;

    let mut chaos = Command::new(bins.join("nova-scenario"));
    chaos.args(["chaos", "--soak", "--out"]).arg(&out).envs(Stage::default().env()?);
    chaos.arg(format!("--seconds={}", args.seconds.unwrap_or(DURATION_SECONDS)));
    chaos.args(args.seed.map(|seed| format!("--seed={seed}")));

    let output = chaos.stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "the run ended with {}", output.status);

    let soak: Soak = serde_json::from_slice(&output.stdout).context("failed to parse the chaos report")?;
    soak.print_examples();
    println!("{}", if args.json { serde_json::to_string(&soak)? } else { soak.summary() });

    let code = if soak.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    if args.seconds.is_none() {
        fs::copy(out.join("plot.svg"), paths::root().join("docs/concepts").join(PLOT_NAME)).context(PLOT_NAME)?;
        Saved { provenance, result: soak }.save(RESULT_NAME)?;
    }
    Ok(code)
}

impl Soak {
    pub(crate) fn has_passed(&self) -> bool {
        !self.criteria.is_empty() && self.criteria.iter().all(|criterion| criterion.problems.count == 0)
    }

    /// Returns the duration and the rate.
    pub(crate) fn load(&self) -> String {
        let rate = self.calls.succeeded.values().sum::<u64>() / self.seconds.max(1);
        format!("{} minutes, {rate} successful requests per second", self.seconds / 60)
    }

    fn summary(&self) -> String {
        let mut lines = vec![format!("{}, seed {}", self.load(), self.seed)];
        lines.extend(self.call_rows().iter().map(|(name, count)| format!("{count:>9}  {name}")));
        lines.extend(self.trends.iter().map(|trend| format!("{}, by quarter: {:.1?}", trend.name, trend.quarters)));

        for criterion in &self.criteria {
            let verdict = if criterion.problems.count == 0 { "passed" } else { "FAILED" };
            lines.push(format!("{verdict}: {}", criterion.name));
        }
        lines.join("\n")
    }

    fn print_examples(&self) {
        for Criterion { name, problems } in self.criteria.iter().filter(|criterion| criterion.problems.count > 0) {
            eprintln!("{name}: {} problems\n{}", problems.count, problems.examples.join("\n"));
        }
    }

    fn call_rows(&self) -> Vec<(&'static str, u64)> {
        let calls = &self.calls;
        let mut rows = vec![
            ("Succeeded: requests", calls.succeeded.values().sum()),
            ("Succeeded: byte streams", calls.streams.values().sum()),
            ("Denied, because no rule ever allows them", calls.denied),
        ];

        rows.extend(calls.failed.iter().map(|(cause, count)| (cause.description(), *count)));
        rows.push(("Failed without an explanation", calls.unexplained));
        rows
    }

    /// Returns the successful requests of the clients whose name starts with `prefix`.
    fn successes(&self, prefix: &str) -> u64 {
        self.calls.succeeded.iter().filter(|(client, _)| client.starts_with(prefix)).map(|(_, count)| count).sum()
    }

    fn write_calls(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| Calls | Count |\n|---|--:|")?;
        self.call_rows().iter().try_for_each(|(name, count)| writeln!(f, "| {name} | {count} |"))?;

        let [grpc, credential, upload] = ["grpc", "credential", "upload"].map(|prefix| self.successes(prefix));
        write!(f, "\nThe successful requests include {grpc} gRPC streams, {credential} calls with a credential")?;
        writeln!(f, " and {upload} uploads.")?;

        let calls = &self.calls;
        let successes: u64 = calls.succeeded.values().chain(calls.streams.values()).sum();
        let percent = 100 * calls.succeeded_without_fault / successes.max(1);
        writeln!(f, "For {percent}% of the successful calls, no fault would have explained a failure.")?;

        write!(f, "The counts leave out {} runs of a client that was stopped with its pod,", calls.killed_clients)?;
        writeln!(f, " or could not start in it.")
    }

    fn write_events(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = [
            ("Short-lived pods, each of a new workload", self.faults.new_pods),
            ("Restarts of other pods", self.faults.pod_restarts),
            ("Rotations of all SVIDs to a new CA", self.faults.svid_rotations),
            ("Bundles", self.bundles),
            ("Audit records", self.audit.records),
            ("Rotated audit logs that were verified", self.audit.rotated_files),
        ];

        writeln!(f, "| Events | Count |\n|---|--:|")?;
        rows.iter().try_for_each(|(name, count)| writeln!(f, "| {name} | {count} |"))
    }

    fn write_trends(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Each point is the median of a minute. Memory is resident and anonymous.\n")?;
        writeln!(f, "![Memory, descriptors and tasks of the supervisors and the node agent]({PLOT_NAME})\n")?;
        writeln!(f, "| Median of each quarter | First | Second | Third | Fourth |\n|---|--:|--:|--:|--:|")?;

        for Trend { name, quarters: [first, second, third, fourth] } in &self.trends {
            writeln!(f, "| {name} | {first:.1} | {second:.1} | {third:.1} | {fourth:.1} |")?;
        }
        Ok(())
    }
}

impl Cause {
    fn description(self) -> &'static str {
        match self {
            Self::RevokedRule => "Failed: their rule was revoked",
            Self::RevokedCa => "Failed: the CA of a certificate was no longer trusted",
            Self::PodRestart => "Failed: the caller's or the callee's pod was restarted",
            Self::StalledLink => "Failed: the link of that pod was stalled",
            Self::LinkDown => "Failed: the external client's link was down",
            Self::FullDisk => "Failed: a supervisor's disk was full",
        }
    }
}

impl fmt::Display for Soak {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "The run had {}, optimized programs and the seed {}.", self.load(), self.seed)?;
        writeln!(f, "[Testing](../contributing/testing.md#the-soak) defines its criteria.\n")?;

        writeln!(f, "| Criterion | Violations |\n|---|--:|")?;
        for Criterion { name, problems } in &self.criteria {
            writeln!(f, "| {name} | {} |", problems.count)?;
        }

        writeln!(f)?;
        self.write_calls(f)?;
        writeln!(f)?;
        self.write_events(f)?;
        writeln!(f)?;
        self.write_trends(f)
    }
}
