//! `nova-scenario bench`: compares the supervisor with another proxy doing the same job.
//!
//! On a busy machine only ratios within a round are meaningful, so the proxies alternate in short runs and the report
//! shows the median over all rounds. `ingress`, `egress` and `scale` define the cases. Each case starts its own
//! processes and produces a `table`, from which `report` and `summary` are rendered. `syscalls` compares an app with and
//! without syscall supervision.

mod case;
mod client;
mod document;
mod egress;
mod grpc;
mod ingress;
pub mod kubernetes;
mod load;
mod measure;
mod plot;
mod report;
mod scale;
mod summary;
mod syscalls;
mod table;
mod target;
mod testbed;
mod upstream;
mod usage;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use case::Suite;
use report::Report;

const SUITES: [&Suite; 3] = [&ingress::SUITE, &egress::SUITE, &scale::SUITE];

/// Cases whose ratios are so noisy that the median of a few rounds is misleading.
const NOISY_CASES: [&str; 3] = ["keep-alive", "connections", "rules"];
const MIN_PUBLISHED_NOISY_ROUNDS: NonZeroUsize = NonZeroUsize::new(25).unwrap();

/// Arguments of `nova-scenario bench`.
#[derive(Clone, clap::Args)]
pub struct Args {
    /// Suite to run [default: all except syscalls]
    #[arg(value_parser = ["ingress", "egress", "scale", "syscalls"])]
    suite: Option<String>,
    /// Directory containing the release binaries
    #[arg(long)]
    bins: PathBuf,
    /// Use this file in place of the binary with the same name (repeatable)
    #[arg(long)]
    program: Vec<PathBuf>,
    /// Path to the Envoy binary
    #[arg(long, default_value = "envoy")]
    envoy: PathBuf,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value = "0.75", value_parser = parse_seconds)]
    seconds: Duration,
    /// Number of measurements per row
    #[arg(long, default_value = "5")]
    rounds: NonZeroUsize,
    /// Run only these cases, separated by commas
    #[arg(long, value_delimiter = ',')]
    case: Vec<String>,
    /// Measure only the rows with this name or parameter (repeatable)
    #[arg(long, requires = "case")]
    row: Vec<String>,
    /// Policy engine [default: that of `nova-policy bundle build`]
    #[arg(long, value_parser = ["rego", "wasm"])]
    engine: Option<String>,
    /// Markdown file in which to replace the measured sections
    #[arg(long, conflicts_with_all = ["case", "engine"])]
    out: Option<PathBuf>,
    /// Print one JSON object instead of tables
    #[arg(long)]
    json: bool,
}

/// Runs the selected cases and prints the report.
///
/// # Errors
/// Fails if a component does not start, a proxy serves a request that it must deny, or a measurement yields no data.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    if args.suite.as_deref() == Some("syscalls") {
        return syscalls::run(args);
    }

    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    let mut suites = SUITES.to_vec();
    suites.retain(|suite| args.suite.as_ref().is_none_or(|name| name == suite.name));

    let cases = suites.iter().flat_map(|suite| suite.cases);
    let known: Vec<_> = cases.clone().map(|case| case.id).collect();
    for id in &args.case {
        ensure!(known.contains(&id.as_str()), "unknown case {id}; expected one of:\n  {}", known.join("\n  "));
    }

    let mut report = Report::new(args)?;
    for case in cases.filter(|case| args.case.is_empty() || args.case.iter().any(|id| id == case.id)) {
        eprintln!("{}", case.id);
        let rounds = args.rounds_for(case.id);
        let table = (case.run)(&Args { rounds, ..args.clone() }).context(case.id)?;
        ensure!(!table.rows.is_empty(), "--row matches no row of {}", case.id);
        report.add(case, rounds.get(), table);
    }

    println!("{}", if args.json { report.to_json()? } else { report.to_text() });
    if let Some(file) = &args.out {
        report.write(file, &suites, args.suite.is_none())?;
    }

    Ok(ExitCode::SUCCESS)
}

impl Args {
    fn rounds_for(&self, case: &str) -> NonZeroUsize {
        if NOISY_CASES.contains(&case) && self.out.is_some() {
            self.rounds.max(MIN_PUBLISHED_NOISY_ROUNDS)
        } else {
            self.rounds
        }
    }

    fn selects_row(&self, name: &str, parameter: Option<u32>) -> bool {
        self.row.is_empty() || self.row.iter().any(|row| row == name || row.parse().is_ok_and(|n| Some(n) == parameter))
    }
}

fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn publishes_only_long_keep_alive_runs() {
        let published = Cli::parse_from(["bench", "--bins=.", "--out=benchmarks.md"]).args;
        assert_eq!(published.rounds_for("keep-alive").get(), 25);
        assert_eq!(published.rounds_for("grpc").get(), 5);

        let printed = Args { out: None, ..published };
        assert_eq!(printed.rounds_for("keep-alive").get(), 5);
    }
}
