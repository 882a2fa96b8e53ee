//! `nova-lab bench`: the supervisor and a peer doing the same job in one rotation.
//!
//! On a machine that is busy with other things only ratios within a rotation mean anything, so the proxies take turns in
//! short slots and what is reported is the median of the rounds. `ingress` and `egress` say who the peers are and what is
//! asked of them; the rest is the same for both. `syscalls` has no peer: it compares an app with itself.

mod call;
mod caller;
mod case;
mod document;
mod egress;
mod ingress;
mod load;
mod report;
mod stand;
mod syscalls;
mod upstream;
mod usage;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::Serialize;

use case::{Case, Row};
use load::Sample;
use stand::Testbed;

/// Connections that are only held, to see what one costs.
const IDLE_CONNECTIONS: usize = 1000;

/// What is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Suite {
    /// Calls to a workload, against HAProxy
    Ingress,
    /// Calls of a workload, against Envoy
    Egress,
    /// An app under control of its syscalls, against the same without
    Syscalls,
}

/// Arguments of `nova-lab bench`.
#[derive(clap::Args)]
pub struct Args {
    /// What to measure
    #[arg(value_enum)]
    what: Suite,
    /// Folder of the release binaries
    #[arg(long)]
    bins: PathBuf,
    /// Envoy, for `egress`
    #[arg(long, required_if_eq("what", "egress"))]
    envoy: Option<PathBuf>,
    /// Seconds of each measurement
    #[arg(long, default_value_t = 6)]
    seconds: u64,
    /// How often each proxy is measured
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Only this case, and no memory
    #[arg(long)]
    case: Option<String>,
    /// File whose section about this is written anew
    #[arg(long)]
    out: Option<PathBuf>,
    /// Print one JSON object instead of tables
    #[arg(long)]
    json: bool,
}

/// Measures and reports.
///
/// # Errors
/// When a part does not come up, a proxy serves whom it must not, or nothing could be measured.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (testbed, description) = match args.what {
        Suite::Syscalls => return syscalls::run(args),
        Suite::Ingress => {
            raise_descriptor_limit()?;
            (ingress::start(&args.bins)?, ingress::DESCRIPTION)
        }
        Suite::Egress => {
            raise_descriptor_limit()?;
            (egress::start(&args.bins, args.envoy.as_deref().context("--envoy says where it is")?)?, egress::DESCRIPTION)
        }
    };
    compare(args, testbed, description).map(|()| ExitCode::SUCCESS)
}

/// Checks that the peers refuse what they must, and measures them.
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
        document::write_section(file, args.what, &report.to_markdown(description)).with_context(|| file.display().to_string())?;
        eprintln!("written: {}", file.display());
    }
    Ok(())
}

fn check_enforcement(testbed: &Testbed) -> anyhow::Result<()> {
    for case in &testbed.cases {
        for row in &case.rows {
            load::check_enforcement(row, case.pattern).with_context(|| format!("{}, {}", case.title, row.name))?;
        }
        eprintln!("{}: all serve what they must, and refuse what they must", case.title);
    }
    Ok(())
}

fn select_cases(testbed: &mut Testbed, id: Option<&str>) -> anyhow::Result<Vec<Case>> {
    let known: Vec<_> = testbed.cases.iter().map(|case| case.id).collect();
    let mut cases = std::mem::take(&mut testbed.cases);
    cases.retain(|case| id.is_none_or(|id| case.id == id));
    ensure!(!cases.is_empty(), "no such case; there are {}", known.join(", "));
    Ok(cases)
}

/// Per row of the case: one sample per round.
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

/// What was measured was a supervisor that keeps its log: nothing without its line.
fn check_audit_log(testbed: &Testbed, row: &Row, sample: &Sample) -> anyhow::Result<()> {
    let Some(kind) = row.audit_kind else { return Ok(()) };
    let records = testbed.count_audit_records(kind, sample.count)?;
    if records < sample.count {
        bail!("{} were counted and {records} recorded", sample.count);
    }
    Ok(())
}

fn idle_memory(testbed: &Testbed) -> anyhow::Result<Vec<(&'static str, f64)>> {
    let (mut results, mut connections) = (Vec::new(), Vec::new());
    for idle in &testbed.idle {
        let measured = load::idle_memory(&testbed.proxies[idle.proxy], &idle.target, IDLE_CONNECTIONS).context(idle.name)?;
        let (per_connection, open) = measured;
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
