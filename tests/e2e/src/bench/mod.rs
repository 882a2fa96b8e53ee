//! `nova-scenario bench`: compares the supervisor with another proxy doing the same job.
//!
//! On a busy machine only ratios within a round are meaningful, so the proxies alternate in short runs and the report
//! shows the median over all rounds. `apps`, `ingress`, `egress`, `scale` and `containers` define the cases. Each case
//! starts its own processes and produces a `table`, from which `report` and `summary` are rendered. `syscalls` compares
//! an app with and without syscall supervision.

mod apps;
mod audit_log;
mod case;
mod client;
mod containers;
mod document;
mod egress;
mod grpc;
mod ingress;
pub mod kubernetes;
mod load;
mod measure;
mod peers;
mod report;
mod scale;
mod summary;
mod syscalls;
mod table;
mod target;
mod testbed;
mod upstream;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::ensure;

use case::{Case, Suite};
pub use containers::app;
use report::Report;
use table::Table;

const SUITES: [&Suite; 5] = [&apps::SUITE, &ingress::SUITE, &egress::SUITE, &scale::SUITE, &containers::SUITE];

const DEFAULT_ROUNDS: usize = 3;
/// Cases that have a target get more rounds. A round of `app-pause` is two calls, and `app-idle` only counts.
const CASE_ROUNDS: [(usize, &[&str]); 3] = [
    (15, &["app-pause"]),
    (5, &["app-http", "grpc", "token", "unique-path", "events", "audit-budget"]),
    (1, &["app-idle"]),
];

/// Arguments of `nova-scenario bench`.
#[derive(Clone, clap::Args)]
pub struct Args {
    /// Suite to run [default: all except syscalls]
    #[arg(value_parser = ["apps", "ingress", "egress", "scale", "containers", "syscalls"])]
    suite: Option<String>,
    /// Directory containing the optimized binaries
    #[arg(long)]
    bins: PathBuf,
    /// Supervisor binary to use in place of the one in --bins
    #[arg(long)]
    supervisor: Option<PathBuf>,
    /// Path to the Envoy binary
    #[arg(long, default_value = "envoy")]
    envoy: PathBuf,
    /// Path to the Ghostunnel binary [default: leave Ghostunnel out]
    #[arg(long)]
    ghostunnel: Option<PathBuf>,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value = "3", value_parser = parse_seconds)]
    seconds: Duration,
    /// Number of measurements per row [default: 3 for most cases]
    #[arg(long)]
    rounds: Option<NonZeroUsize>,
    /// Run only these cases, separated by commas
    #[arg(long, value_delimiter = ',')]
    case: Vec<String>,
    /// Measure only the rows with this name or parameter (repeatable)
    #[arg(long, requires = "case")]
    row: Vec<String>,
    /// Policy engine [default: that of `nova-policy bundle build`]
    #[arg(long, value_parser = ["rego", "wasm"])]
    engine: Option<String>,
    /// Markdown file in which to replace the tables of the measured suites
    #[arg(long, conflicts_with_all = ["case", "engine"])]
    out: Option<PathBuf>,
    /// Markdown file in which to replace the summary. The plots are written beside it
    #[arg(long, requires = "out")]
    page: Option<PathBuf>,
    /// Print one JSON object instead of tables
    #[arg(long)]
    json: bool,
}

/// Runs the selected cases and prints the report.
///
/// # Errors
/// Fails if a component does not start, a proxy serves a request that it must deny, or a measurement yields no data.
/// The other cases are still measured and reported.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    if args.suite.as_deref() == Some("syscalls") {
        return syscalls::run(args);
    }

    nova_testkit::raise_fd_limit();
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
        let args = args.for_case(case.id);
        let start = Instant::now();

        match run_case(case, &args) {
            Ok(table) => report.add(case, args.rounds(), table),
            Err(error) => {
                eprintln!("  failed: {error:#}");
                report.failed.push(case.id);
            }
        }
        eprintln!("  {} took {} s", case.id, start.elapsed().as_secs());
    }

    println!("{}", if args.json { report.to_json()? } else { report.to_text() });
    if let Some(file) = &args.out {
        report.write_tables(file, &suites)?;
    }
    if let Some(file) = &args.page {
        report.write_page(file, args.suite.is_none())?;
    }

    ensure!(report.failed.is_empty(), "failed cases: {}", report.failed.join(", "));
    Ok(ExitCode::SUCCESS)
}

fn run_case(case: &Case, args: &Args) -> anyhow::Result<Table> {
    let table = (case.run)(args)?;
    ensure!(!table.rows.is_empty(), "--row matches no row");
    Ok(table)
}

impl Args {
    /// Applies the defaults of a case.
    fn for_case(&self, case: &str) -> Self {
        let exception = CASE_ROUNDS.iter().find(|(_, cases)| cases.contains(&case));
        let default = exception.and_then(|(rounds, _)| NonZeroUsize::new(*rounds));
        Self { rounds: self.rounds.or(default), ..self.clone() }
    }

    fn rounds(&self) -> usize {
        self.rounds.map_or(DEFAULT_ROUNDS, NonZeroUsize::get)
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
    fn rounds_override_case_defaults() {
        let default = Cli::parse_from(["bench", "--bins=."]).args;
        assert_eq!(default.for_case("grpc").rounds(), 5);
        assert_eq!(default.for_case("connections").rounds(), 3);

        let explicit = Cli::parse_from(["bench", "--bins=.", "--rounds=2"]).args;
        assert_eq!(explicit.for_case("grpc").rounds(), 2);
    }
}
