//! `cargo xtask bench`: builds optimized programs and runs the benchmarks.
//!
//! The comparisons with other proxies measure the programs as `cargo xtask install` builds them. The benchmarks of
//! start-up, policy and Kubernetes share one `release` build.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

use crate::layout::Contents;
use crate::stage::Stage;
use crate::tools::ToolSet;
use crate::{layout, lint, paths, report, setup};

/// The page of the book that has the summary and the plots.
const PAGE_PATH: &str = "docs/concepts/benchmarks.md";
/// The file that has the tables of every benchmark.
const TABLES_PATH: &str = "tests/e2e/src/bench/RESULTS.md";

/// Parts of the names of the tests that `isolation` and `failover` run.
pub(crate) const ISOLATION_SCENARIOS: &[&str] =
    &["hostile::", "serves_neighbour", "drain::closes_pooled_guest_connections", "drain::zero", "scale::"];
pub(crate) const FAILOVER_SCENARIOS: &[&str] = &["cluster::recovers", "cluster::avoids"];

/// Arguments of `cargo xtask bench`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Benchmark to run [default: apps, ingress, egress, scale and containers]
    #[arg(value_enum)]
    benchmark: Option<Benchmark>,
    /// Duration of each measurement in seconds
    #[arg(long)]
    seconds: Option<f64>,
    /// Number of measurements per row
    #[arg(long)]
    rounds: Option<usize>,
    /// Run only this case and do not update the report
    #[arg(long)]
    case: Option<String>,
    /// Measure this supervisor binary and do not update the report
    #[arg(long, value_name = "FILE")]
    supervisor: Option<PathBuf>,
    /// Also compare with this Ghostunnel binary, on a TCP port
    #[arg(long, value_name = "FILE")]
    ghostunnel: Option<PathBuf>,
    /// Print one JSON object instead of tables
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Benchmark {
    /// Calls between apps on two nodes, compared with two HAProxies and two Envoys
    Apps,
    /// Inbound mTLS, compared with HAProxy, nginx and Envoy
    Ingress,
    /// Outbound proxy requests and tunnels, compared with Envoy
    Egress,
    /// Latency under load, and many connections, rules and endpoints
    Scale,
    /// Calls between containers of `nova run`, compared with two HAProxies
    Containers,
    /// A microVM app with and without syscall supervision (needs root)
    Syscalls,
    /// Latency next to a hostile workload, against a budget (needs root)
    Isolation,
    /// Recovery from the loss of a node or a replica, against a budget
    Failover,
    /// Start-up, memory, capture and scaling costs of `nova run` (needs root)
    Start,
    /// The policy controller and nginx with 5,000 nodes, and with one large tenant
    Policy,
    /// The Kubernetes controller with 500 nodes and 10,000 pods (needs root)
    Kubernetes,
}

/// The results of the `start` benchmark.
#[derive(Deserialize, Serialize)]
pub(crate) struct StartCost {
    /// `debug` or `release`.
    #[serde(default)]
    pub(crate) profile: String,
    /// QEMU's accelerator, `kvm` or `tcg`.
    pub(crate) accel: String,
    pub(crate) rounds: usize,
    /// Medians by name. Each name includes its unit.
    pub(crate) results: BTreeMap<String, f64>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    check_programs(args)?;

    match args.benchmark {
        Some(Benchmark::Isolation) => isolation(args),
        Some(Benchmark::Failover) => failover(args),
        Some(Benchmark::Start) => start(args),
        Some(Benchmark::Policy) => policy(args),
        Some(Benchmark::Kubernetes) => kubernetes(args),
        Some(Benchmark::Apps) => lab(args, Some("apps")),
        Some(Benchmark::Ingress) => lab(args, Some("ingress")),
        Some(Benchmark::Egress) => lab(args, Some("egress")),
        Some(Benchmark::Scale) => lab(args, Some("scale")),
        Some(Benchmark::Containers) => lab(args, Some("containers")),
        Some(Benchmark::Syscalls) => lab(args, Some("syscalls")),
        None => lab(args, None),
    }
}

/// Checks `--supervisor` and `--ghostunnel` before the long build.
fn check_programs(args: &Args) -> anyhow::Result<()> {
    use Benchmark::{Apps, Containers, Egress, Ingress, Scale};

    if args.supervisor.is_some() {
        let is_supported = matches!(args.benchmark, None | Some(Apps | Ingress | Egress | Scale | Containers));
        ensure!(is_supported, "--supervisor applies only to `apps`, `ingress`, `egress`, `scale` and `containers`");
    }
    if args.ghostunnel.is_some() {
        ensure!(matches!(args.benchmark, None | Some(Ingress)), "--ghostunnel applies only to `ingress`");
    }

    for program in args.supervisor.iter().chain(&args.ghostunnel) {
        ensure!(program.is_file(), "{} is not a file; pass the path of the program", program.display());
    }
    Ok(())
}

fn lab(args: &Args, suite: Option<&str>) -> anyhow::Result<ExitCode> {
    let tools: &[ToolSet] = match suite {
        Some("syscalls") => &[ToolSet::Microvm],
        None | Some("containers") => &[ToolSet::Bench, ToolSet::Nova],
        Some(_) => &[ToolSet::Bench],
    };
    setup::install(&[&[ToolSet::Namespaces, ToolSet::Lab], tools].concat())?;

    let mut bench = lab_command()?;
    bench.args(suite);

    if let Some(program) = &args.supervisor {
        bench.arg("--supervisor").arg(program);
    }
    if let Some(program) = &args.ghostunnel {
        bench.arg("--ghostunnel").arg(std::path::absolute(program)?);
    }

    bench.args(args.seconds.map(|seconds| format!("--seconds={seconds}")));
    bench.args(args.rounds.map(|rounds| format!("--rounds={rounds}")));

    if let Some(case) = &args.case {
        bench.args(["--case", case]);
    } else if args.supervisor.is_none() {
        bench.arg("--out").arg(paths::root().join(TABLES_PATH));
        bench.arg("--page").arg(paths::root().join(PAGE_PATH));
    }

    if args.json {
        bench.arg("--json");
    }
    if !bench.status()?.success() {
        bail!("benchmark failed");
    }

    Ok(ExitCode::SUCCESS)
}

/// Builds the load generator and the programs that it starts, and prepares `nova-scenario bench`.
pub(crate) fn lab_command() -> anyhow::Result<Command> {
    let bins = build_lab()?;

    let mut bench = Command::new(bins.join("nova-scenario"));
    bench.arg("bench").arg("--bins").arg(&bins).envs(Stage::default().env()?);
    Ok(bench)
}

/// Builds the lab with the programs that `cargo xtask install` builds, and returns their directory.
pub(crate) fn build_lab() -> anyhow::Result<PathBuf> {
    // `nova-e2e` must not enable more features of their dependencies, or these would not be the installed programs.
    let packages = Contents::Basic.packages().into_iter().chain(["nova-e2e"]);
    let mut build = paths::cargo();
    build.args(["build", "--profile", layout::INSTALL_PROFILE, layout::DIRECT_CALLS, "--bins"]);
    build.args(packages.flat_map(|package| ["-p", package]));
    report::build("building nova", &mut build)?;

    paths::profile_dir(layout::INSTALL_PROFILE)
}

/// Builds the programs of the other benchmarks and returns their directory. Selecting fewer would change the features
/// of the dependencies, and so rebuild them for each benchmark.
fn build_release() -> anyhow::Result<PathBuf> {
    let mut build = paths::cargo();
    build.args(["build", "--release"]).args(paths::WITHOUT_KUBERNETES);
    build.args(["--bins", "--example=bench_start", "--example=bench_policy"]);
    report::build("building a release", &mut build)?;
    paths::profile_dir("release")
}

/// Runs `frontends/local/cli/examples/bench_start`, and updates the report. The cases are `workload` and `node`.
fn start(args: &Args) -> anyhow::Result<ExitCode> {
    check_start()?;
    let mut bench = start_command("release", args.seconds.unwrap_or(6.0), args.rounds.unwrap_or(3))?;
    record("start", bench.args(args.case.iter().flat_map(|case| ["--case", case])), args)
}

/// Installs the tools of the `start` benchmark. Fails with the reason if this machine cannot run it.
pub(crate) fn check_start() -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "`start` needs root");
    setup::install(&[ToolSet::Namespaces, ToolSet::Lab, ToolSet::Microvm, ToolSet::Nova])
}

/// Runs a short `start` benchmark, on a release build or on the existing build of the tests.
pub(crate) fn measure_start(release: bool) -> anyhow::Result<StartCost> {
    let profile = if release { "release" } else { "debug" };
    let json =
        report::command("measuring start-up", start_command(profile, 3.0, 3)?.args(["--json", "--case=workload"]))?;
    Ok(StartCost { profile: profile.to_owned(), ..serde_json::from_str(&json)? })
}

fn start_command(profile: &str, seconds: f64, rounds: usize) -> anyhow::Result<Command> {
    if profile == "release" {
        build_release()?;
    }

    let mut bench = Command::new(paths::target_dir()?.join(profile).join("examples/bench_start"));
    bench.args([format!("--seconds={}", seconds.ceil()), format!("--rounds={rounds}")]).envs(Stage::default().env()?);
    Ok(bench)
}

/// Runs `policy/compiler/examples/bench_policy`, and updates the report. A case is `fleet`, or a list of sizes for the
/// large tenant.
fn policy(args: &Args) -> anyhow::Result<ExitCode> {
    ensure!(args.seconds.is_none(), "`policy` does not support --seconds");
    setup::install(&[ToolSet::Namespaces, ToolSet::BundleServer])?;

    let mut bench = Command::new(build_release()?.join("examples/bench_policy"));
    bench.args(args.rounds.map(|rounds| format!("--rounds={rounds}")));
    match args.case.as_deref() {
        Some("fleet") => _ = bench.arg("--fleet"),
        Some(sizes) => _ = bench.args(["--nodes=0", "--sizes", sizes]),
        None => {}
    }

    record("policy", bench.envs(Stage::default().env()?), args)
}

/// Runs `nova-scenario bench-kubernetes`, and updates the report. A case is a number of nodes.
fn kubernetes(args: &Args) -> anyhow::Result<ExitCode> {
    ensure!(args.seconds.is_none(), "`kubernetes` does not support --seconds");
    ensure!(nix::unistd::geteuid().is_root(), "`kubernetes` needs root");

    setup::install(&[ToolSet::Namespaces, ToolSet::Lab, ToolSet::Kubernetes])?;
    let build = ["build", "--release", "--workspace", "--bin=nova-controller"];
    report::build("building the controller", paths::cargo().args(build))?;

    let mut bench = Command::new(build_release()?.join("nova-scenario"));
    bench.arg("bench-kubernetes").args(args.case.iter().flat_map(|nodes| ["--nodes", nodes]));
    bench.args(args.rounds.map(|rounds| format!("--rounds={rounds}")));
    record("kubernetes", bench.envs(Stage::default().env()?), args)
}

/// Runs `bench` and prints its output. After a complete run, that also replaces the section `name` of the tables.
fn record(name: &str, bench: &mut Command, args: &Args) -> anyhow::Result<ExitCode> {
    let output = bench.args(args.json.then_some("--json")).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "benchmark failed");

    let section = String::from_utf8(output.stdout)?;
    print!("{section}");

    if !args.json && args.case.is_none() {
        let path = paths::root().join(TABLES_PATH);
        let heading = format!("\n## `cargo xtask bench {name}`\n");
        let report = std::fs::read_to_string(&path)?;
        let (before, old) = report.split_once(&heading).unwrap_or((&report, ""));
        let after = old.find("\n## ").map_or("", |next| &old[next..]);
        std::fs::write(path, format!("{before}{heading}\n{section}{after}"))?;
    }

    Ok(ExitCode::SUCCESS)
}

fn isolation(args: &Args) -> anyhow::Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "`isolation` needs root");
    enforce_budgets(args, "--test=node", ISOLATION_SCENARIOS)
}

fn failover(args: &Args) -> anyhow::Result<ExitCode> {
    setup::install(&[ToolSet::Namespaces, ToolSet::Interop])?;
    enforce_budgets(args, "--test=integration", FAILOVER_SCENARIOS)
}

/// Runs test scenarios that call `nova_testkit::latency::report`, one at a time and with their budgets enforced.
fn enforce_budgets(args: &Args, target: &str, scenarios: &[&str]) -> anyhow::Result<ExitCode> {
    ensure!(!args.json && (args.seconds, args.rounds) == (None, None), "this benchmark supports only --case");
    let mut cargo = paths::cargo();
    cargo.args(["test", "--workspace", layout::WASM, lint::WITH_CLIPPY, target, "--no-fail-fast"]);
    cargo.envs(Stage::default().env()?).env("NOVA_BENCH", "1");
    cargo.args(["--", "--include-ignored", "--nocapture", "--test-threads=1"]);
    let status = cargo.args(args.case.as_deref().map_or(scenarios.to_vec(), |case| vec![case])).status()?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
