//! `cargo xtask bench`: builds with the `production` profile and runs the lab's benchmarks.

use std::process::{Command, ExitCode, Stdio};

use anyhow::{bail, ensure};

use crate::stage::Stage;
use crate::tools::ToolSet;
use crate::{lint, paths, pinned, report, setup};

const DEFAULT_SECONDS: u64 = 6;
const DEFAULT_ROUNDS: usize = 3;

/// Arguments of `cargo xtask bench`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Benchmark to run
    #[arg(value_enum)]
    benchmark: Benchmark,
    /// Duration of each measurement in seconds
    #[arg(long, default_value_t = DEFAULT_SECONDS)]
    seconds: u64,
    /// Number of measurements per proxy
    #[arg(long, default_value_t = DEFAULT_ROUNDS)]
    rounds: usize,
    /// Run only this case and do not update the report
    #[arg(long)]
    case: Option<String>,
    /// Print one JSON object instead of tables
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Benchmark {
    /// Inbound mTLS to plain HTTP/1.1 in the guest, compared with HAProxy
    Ingress,
    /// Outbound proxy requests and tunnels, compared with Envoy
    Egress,
    /// A microVM app with and without syscall supervision (needs root)
    Syscalls,
    /// Latency next to a hostile workload, against a budget (needs root)
    Isolation,
    /// Start-up time, memory and capture cost of `nova run` (needs root)
    Start,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    if matches!(args.benchmark, Benchmark::Isolation) {
        return isolation(args);
    }
    if matches!(args.benchmark, Benchmark::Start) {
        return start(args);
    }
    let tools = if matches!(args.benchmark, Benchmark::Syscalls) { ToolSet::Microvm } else { ToolSet::Bench };
    setup::install(&[ToolSet::Namespaces, ToolSet::Lab, tools])?;
    let mut build = paths::cargo();
    build.args([
        "build",
        "--profile",
        "production",
        "--bins",
        "-p",
        "nova-supervisor",
        "-p",
        "nova-policy",
        "-p",
        "nova-relay",
    ]);
    build.args(["-p", "nova-syscall-supervisor", "-p", "nova-agent", "-p", "nova-e2e", lint::WASM]);
    report::command("building with the production profile (takes minutes the first time)", &mut build)?;
    let bins = paths::target_dir()?.join("production");
    let mut bench = Command::new(bins.join("nova-lab"));
    bench.arg("bench");
    match args.benchmark {
        Benchmark::Isolation | Benchmark::Start => unreachable!("handled above"),
        Benchmark::Ingress => bench.arg("ingress"),
        Benchmark::Egress => bench.arg("egress").arg("--envoy").arg(pinned::ENVOY.program()?),
        Benchmark::Syscalls => bench.arg("syscalls").envs(Stage::default().env()?),
    };
    bench.args(["--seconds", &args.seconds.to_string(), "--rounds", &args.rounds.to_string()]).arg("--bins").arg(&bins);
    match &args.case {
        Some(case) => bench.args(["--case", case]),
        None => bench.arg("--out").arg(paths::root().join("docs/benchmarks.md")),
    };
    if args.json {
        bench.arg("--json");
    }
    if !bench.status()?.success() {
        bail!("benchmark failed");
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `cli/examples/bench_start.rs`, and replaces the last section of the report with its output.
fn start(args: &Args) -> anyhow::Result<ExitCode> {
    const HEADING: &str = "\n## `cargo xtask bench start`\n";
    ensure!(args.case.is_none(), "`start` has no cases");
    ensure!(nix::unistd::geteuid().is_root(), "`start` needs root");
    setup::install(&[ToolSet::Namespaces, ToolSet::Lab, ToolSet::Microvm, ToolSet::Nova])?;
    let build = ["build", "--release", "--workspace", "--bins", "--example", "bench_start"];
    report::command("building a release (takes minutes the first time)", paths::cargo().args(build))?;
    let mut bench = Command::new(paths::target_dir()?.join("release/examples/bench_start"));
    bench.args(["--seconds", &args.seconds.to_string(), "--rounds", &args.rounds.to_string()]);
    let output =
        bench.args(args.json.then_some("--json")).envs(Stage::default().env()?).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "benchmark failed");
    let section = String::from_utf8(output.stdout)?;
    print!("{section}");
    if !args.json {
        let path = paths::root().join("docs/benchmarks.md");
        let report = std::fs::read_to_string(&path)?;
        std::fs::write(path, format!("{}{HEADING}\n{section}", report.split(HEADING).next().unwrap_or_default()))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the test scenarios that call `nova_testkit::latency::report`, one at a time and with their budgets enforced.
fn isolation(args: &Args) -> anyhow::Result<ExitCode> {
    ensure!(
        !args.json && (args.seconds, args.rounds) == (DEFAULT_SECONDS, DEFAULT_ROUNDS),
        "`isolation` supports only --case"
    );
    ensure!(nix::unistd::geteuid().is_root(), "`isolation` needs root");
    let all = vec!["hostile::", "serves_neighbour", "drain::idle_connections", "drain::zero", "scale::"];
    let mut cargo = paths::cargo();
    cargo.args(["test", "--workspace", lint::WASM, "--test=node", "--no-fail-fast"]).env("NOVA_BENCH", "1");
    cargo.args(["--", "--include-ignored", "--nocapture", "--test-threads=1"]);
    let status = cargo.args(args.case.as_deref().map_or(all, |case| vec![case])).status()?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
