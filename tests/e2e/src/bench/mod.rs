//! `nova-lab bench`: compares the supervisor with another proxy doing the same job.
//!
//! On a busy machine only ratios within a round are meaningful, so the proxies alternate in short runs and the report
//! shows the median over all rounds. `ingress` and `egress` define the proxies and the cases, and share the remaining
//! modules. `syscalls` compares an app with and without syscall supervision.

mod case;
mod client;
mod document;
mod egress;
mod ingress;
pub mod kubernetes;
mod load;
mod report;
mod syscalls;
mod target;
mod testbed;
mod upstream;
mod usage;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::Serialize;

use case::{Case, Row};
use load::Sample;
use testbed::Testbed;

/// Number of idle connections opened to measure memory per connection.
const IDLE_CONNECTIONS: usize = 1000;

/// A benchmark suite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Suite {
    /// Inbound requests to a workload, compared with HAProxy
    Ingress,
    /// Outbound requests from a workload, compared with Envoy
    Egress,
    /// An app with and without syscall supervision
    Syscalls,
}

/// Arguments of `nova-lab bench`.
#[derive(clap::Args)]
pub struct Args {
    /// Benchmark suite to run
    #[arg(value_enum)]
    suite: Suite,
    /// Directory containing the release binaries
    #[arg(long)]
    bins: PathBuf,
    /// Path to the Envoy binary (required for `egress`)
    #[arg(long, required_if_eq("suite", "egress"))]
    envoy: Option<PathBuf>,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 6)]
    seconds: u64,
    /// Number of measurements per proxy
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Run only this case and skip the memory measurement
    #[arg(long)]
    case: Option<String>,
    /// Markdown file in which to replace this suite's section
    #[arg(long)]
    out: Option<PathBuf>,
    /// Print one JSON object instead of tables
    #[arg(long)]
    json: bool,
}

/// Runs the selected suite and prints the report.
///
/// # Errors
/// Fails if a component does not start, a proxy serves a request that it must deny, or a measurement yields no data.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (testbed, description) = match args.suite {
        Suite::Syscalls => return syscalls::run(args),
        Suite::Ingress => {
            raise_descriptor_limit()?;
            (ingress::start(&args.bins)?, ingress::DESCRIPTION)
        }
        Suite::Egress => {
            raise_descriptor_limit()?;
            (egress::start(&args.bins, args.envoy.as_deref().context("--envoy is required")?)?, egress::DESCRIPTION)
        }
    };
    compare(args, testbed, description).map(|()| ExitCode::SUCCESS)
}

/// Verifies that each proxy enforces the policy, then measures it.
fn compare(args: &Args, mut testbed: Testbed, description: &str) -> anyhow::Result<()> {
    check_enforcement(&testbed)?;
    let idle = if args.case.is_none() { idle_memory(&testbed)? } else { Vec::new() };
    let cases = select_cases(&mut testbed, args.case.as_deref())?;
    let duration = Duration::from_secs(args.seconds.max(1));
    let measured = cases
        .iter()
        .map(|case| measure(&mut testbed, case, args.rounds.max(1), duration))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let report = report::Report::new(testbed.versions.clone(), &cases, &measured, idle, args)?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!("{}", report.to_text());
    }
    if let Some(file) = &args.out {
        document::write_section(file, args.suite, &report.to_markdown(description))?;
    }
    Ok(())
}

fn check_enforcement(testbed: &Testbed) -> anyhow::Result<()> {
    for case in &testbed.cases {
        for row in &case.rows {
            load::check_enforcement(row, case.pattern).with_context(|| format!("{}, {}", case.title, row.name))?;
        }
        eprintln!("{}: all proxies allow and deny as expected", case.title);
    }
    Ok(())
}

fn select_cases(testbed: &mut Testbed, id: Option<&str>) -> anyhow::Result<Vec<Case>> {
    let known: Vec<_> = testbed.cases.iter().map(|case| case.id).collect();
    let mut cases = std::mem::take(&mut testbed.cases);
    cases.retain(|case| id.is_none_or(|id| case.id == id));
    ensure!(!cases.is_empty(), "unknown case; expected one of {}", known.join(", "));
    Ok(cases)
}

/// Measures one case. Returns, for each row, one sample per round.
fn measure(testbed: &mut Testbed, case: &Case, rounds: usize, duration: Duration) -> anyhow::Result<Vec<Vec<Sample>>> {
    let mut samples: Vec<Vec<Sample>> = case.rows.iter().map(|_| Vec::new()).collect();
    for round in 1..=rounds {
        for (row, row_samples) in case.rows.iter().zip(&mut samples) {
            testbed.check_alive()?;
            testbed.truncate_audit_log()?;
            eprint!("{}, round {round}, {} ... ", case.title, row.name);
            let sample = load::measure(&testbed.proxies[row.proxy], row, case, duration)?;
            eprintln!("{:.0}/s, {:.1} us, {} errors", sample.rate(), sample.cpu_us(), sample.errors);
            check_audit_log(testbed, row, &sample)?;
            row_samples.push(sample);
        }
    }
    Ok(samples)
}

/// Checks that the supervisor wrote an audit record for every counted operation, so that the results include the cost
/// of auditing.
fn check_audit_log(testbed: &Testbed, row: &Row, sample: &Sample) -> anyhow::Result<()> {
    let Some(kind) = row.audit_kind else { return Ok(()) };
    let records = testbed.count_audit_records(kind, sample.count)?;
    ensure!(records >= sample.count, "counted {} operations but found only {records} audit records", sample.count);
    Ok(())
}

fn idle_memory(testbed: &Testbed) -> anyhow::Result<Vec<(&'static str, f64)>> {
    let (mut results, mut connections) = (Vec::new(), Vec::new());
    for idle in &testbed.idle {
        let proxy = &testbed.proxies[idle.proxy];
        let (per_connection, open) = load::idle_memory(proxy, &idle.target, IDLE_CONNECTIONS).context(idle.name)?;
        connections.extend(open);
        eprintln!("{}: {per_connection:.1} kB", idle.name);
        results.push((idle.name, per_connection));
    }
    Ok(results)
}

fn raise_descriptor_limit() -> anyhow::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
}
