//! Measures what the policy controller and a node pay for a fleet's policy. Run it with `cargo xtask bench policy`.
//!
//! The first table has a platform's fleet, with the shipped programs. The other two have one large tenant: first the
//! changes of a running controller, and then steps that each run in their own process, so that their peak memory is
//! their own and nothing is cached.

mod fleet;

use std::fmt;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use clap::Parser;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nova_bundle::{KeyPair, SigningKey};
use nova_engine::engine::Policy;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::controller::{DirectoryConfig, DirectoryController, InputPaths};
use nova_policy::publish::{EngineKind, PublishOptions, build_tested_bundle};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tempfile::TempDir;

const WORKLOADS_PER_NODE: usize = 100;
const WORKLOADS_PER_TEAM: usize = 10;
const WORKLOADS_PER_FILE: usize = 100;
const FIRST_FILE: &str = "rules/000.yaml";
const RULE_SETS: [&str; 2] = ["realistic", "prod to prod"];
const STEPS: [&str; 5] = ["first build", "rule change", "pod move", "build one", "load one"];
const RUNNING_NOTES: &str = "\
A running controller with the gate on. One tenant has 100 workloads per node,
4 rules per workload and one per team of 10. The workload table is one file.

- *split* has one rules file per 100 workloads; *single* has one for all.
- *narrow* and *remove* edit a rule that concerns one node at every size.
  *wide* narrows a rule that concerns all nodes.
- Time runs from the poll that reads the edit until the self-tested bundles, the
  state and the status are on disk. It excludes 0.2 to 0.4 s of debouncing.
- Ratios are against the smallest fleet in the same round. Cells give the median
  and the range. CPU per bundle includes all other work for the change.
";
const COLD_NOTES: &str = "\
New processes, with all rules in one file.

- *realistic* has the rules above; *prod to prod* has one rule that selects all
  workloads on both sides.
- *first build*, *rule change* and *pod move* are each one run of the controller
  with `--once`, from parsing to self-tested bundles on disk. The last two pass
  the gate. *build one* parses, compiles, signs and tests the bundle of one node.
- *load one* loads and tests that bundle as a supervisor does. Its memory is the
  growth of the peak; the other rows give the peak of the process.
";

#[derive(Parser)]
struct Args {
    /// Numbers of workloads
    #[arg(long, value_delimiter = ',', default_value = "100,1000,10000")]
    sizes: Vec<usize>,
    /// Number of times that each change is made
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u8).range(1..=50))]
    rounds: u8,
    /// Number of nodes in the platform's fleet, or 0 to leave it out
    #[arg(long, default_value_t = 5000)]
    nodes: usize,
    /// Measure only the platform's fleet
    #[arg(long)]
    fleet: bool,
    /// Leave out the steps that run in new processes
    #[arg(long)]
    running: bool,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    /// Run one step in the current directory
    #[arg(long, hide = true)]
    step: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Cost {
    seconds: f64,
    bundles: usize,
    memory_mib: f64,
}

#[derive(Clone, Copy, PartialEq, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Layout {
    Split,
    Single,
}

#[derive(Clone, Copy, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Change {
    Narrow,
    Remove,
    #[strum(serialize = "pod move")]
    PodMove,
    Wide,
}

/// A running controller and its files.
struct Fleet {
    dir: TempDir,
    controller: DirectoryController,
}

/// The cost of one change.
struct Sample {
    ms: f64,
    cpu_ms: f64,
    bundles: usize,
}

#[derive(Serialize)]
struct Spread {
    median: f64,
    min: f64,
    max: f64,
}

/// The results, in both output formats.
#[derive(Default, Serialize)]
struct Results {
    #[serde(skip)]
    text: String,
    fleet: Option<fleet::FleetResults>,
    running: Vec<serde_json::Value>,
    rows: Vec<serde_json::Value>,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(step) = &args.step {
        println!("{}", serde_json::to_string(&run_step(step)?)?);
        return Ok(());
    }

    ensure!(args.sizes.is_sorted() && args.sizes[0] >= 100, "--sizes must ascend from at least 100");
    ensure!(args.nodes == 0 || args.nodes >= fleet::SMALL_FLEET, "--nodes must be at least {}", fleet::SMALL_FLEET);

    let mut results = Results::default();
    if args.nodes > 0 {
        let fleet = fleet::measure(args.nodes, args.rounds)?;
        results.text += &format!("{fleet}\n");
        results.fleet = Some(fleet);
    }
    if !args.fleet {
        measure_large_tenant(&args, &mut results)?;
    }

    print!("{}", if args.json { format!("{}\n", json!(results)) } else { results.text });
    Ok(())
}

fn measure_large_tenant(args: &Args, results: &mut Results) -> anyhow::Result<()> {
    results.text += RUNNING_NOTES;
    results.text += "\n| files | change | workloads | bundles | ms | time ratio | CPU ratio | CPU ms per bundle |\n";
    results.text += "|---|---|--:|--:|--:|--:|--:|--:|\n";
    let changes = [Change::Narrow, Change::Remove, Change::PodMove, Change::Wide];
    measure_running(args, Layout::Split, &changes, results)?;
    measure_running(args, Layout::Single, &[Change::Narrow], results)?;

    if !args.running {
        measure_cold(args, results)?;
    }

    Ok(())
}

fn measure_running(args: &Args, layout: Layout, changes: &[Change], results: &mut Results) -> anyhow::Result<()> {
    let fleets = args.sizes.iter().map(|size| Fleet::start(*size, layout, args.rounds));
    let mut fleets = fleets.collect::<anyhow::Result<Vec<_>>>()?;

    for &change in changes {
        eprintln!("measuring {change} with {layout} rules");
        let mut rounds: Vec<Vec<Sample>> = Vec::new();
        for round in 0..args.rounds {
            rounds.push(fleets.iter_mut().map(|fleet| fleet.measure(change, round)).collect::<Result<_, _>>()?);
        }

        for (index, size) in args.sizes.iter().enumerate() {
            let bundles = rounds[0][index].bundles;
            let ms = Spread::new(rounds.iter().map(|round| round[index].ms));
            let time_ratio = Spread::new(rounds.iter().map(|round| round[index].ms / round[0].ms));
            let cpu_ratio = Spread::new(rounds.iter().map(|round| round[index].cpu_ms / round[0].cpu_ms));
            let per_bundle = Spread::new(rounds.iter().map(|round| round[index].cpu_ms / round[index].bundles as f64));

            let ratios = if index == 0 { "1 | 1".to_owned() } else { format!("{time_ratio:.1} | {cpu_ratio:.1}") };
            results.text += &format!("| {layout} | {change} | {size} | {bundles} | {ms} | {ratios} | {per_bundle} |\n");
            results.running.push(json!({
                "files": layout.to_string(), "change": change.to_string(), "workloads": size, "bundles": bundles,
                "ms": ms, "time_ratio": time_ratio, "cpu_ratio": cpu_ratio, "cpu_ms_per_bundle": per_bundle,
            }));
        }
    }

    Ok(())
}

impl Fleet {
    /// Adopts the rules, and restarts the controller with the gate on.
    fn start(size: usize, layout: Layout, rounds: u8) -> anyhow::Result<Self> {
        let mut files = rules("realistic", size);
        files[0].insert_str(0, &edited_rules(size, rounds));
        if layout == Layout::Single {
            files = vec![files.concat()];
        }

        let dir = write_inputs(&files, size)?;
        reconcile(&mut open(dir.path(), false)?)?;

        let mut controller = open(dir.path(), true)?;
        reconcile(&mut controller)?;
        Ok(Self { dir, controller })
    }

    fn measure(&mut self, change: Change, round: u8) -> anyhow::Result<Sample> {
        let dir = self.dir.path();
        match change {
            Change::Narrow => edit(dir, FIRST_FILE, &format!("/narrow/{round}, "), "")?,
            Change::Wide => edit(dir, FIRST_FILE, &format!("/wide/{round}, "), "")?,
            Change::Remove => edit(dir, FIRST_FILE, &api_rule(round.into()), "")?,
            Change::PodMove => edit(dir, "workloads.yaml", "node: node-0,", "node: node-1,")?,
        }

        self.wait_for_reread();
        let cpu_before = cpu_ms()?;
        let started = Instant::now();
        let bundles = reconcile(&mut self.controller)?;
        let sample = Sample { ms: started.elapsed().as_secs_f64() * 1e3, cpu_ms: cpu_ms()? - cpu_before, bundles };

        match change {
            Change::Narrow | Change::Remove => ensure!(bundles == 1, "{change} wrote {bundles} bundles instead of 1"),
            Change::PodMove => {
                edit(dir, "workloads.yaml", "node: node-1,", "node: node-0,")?;
                reconcile(&mut self.controller)?;
            }
            Change::Wide => {}
        }

        Ok(sample)
    }

    /// Waits until the controller reads the first rules file again, which takes a second for each MiB of it.
    fn wait_for_reread(&self) {
        let size = fs::metadata(self.dir.path().join(FIRST_FILE)).map_or(0, |metadata| metadata.len());
        std::thread::sleep(Duration::from_secs(size >> 20));
    }
}

impl Spread {
    fn new(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<_> = values.collect();
        values.sort_by(f64::total_cmp);
        Self { median: values[values.len() / 2], min: values[0], max: values[values.len() - 1] }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = f.precision().unwrap_or(0);
        write!(f, "{:.digits$} [{:.digits$}-{:.digits$}]", self.median, self.min, self.max)
    }
}

fn measure_cold(args: &Args, results: &mut Results) -> anyhow::Result<()> {
    results.text += &format!("\n{COLD_NOTES}\n");
    results.text += "| rules        | workloads | step        | seconds | bundles | memory MiB |\n";
    results.text += "|--------------|-----------|-------------|---------|---------|------------|\n";

    for (rules, size) in RULE_SETS.into_iter().flat_map(|rules| args.sizes.iter().map(move |size| (rules, *size))) {
        eprintln!("measuring {rules} with {size} workloads");
        for (step, cost) in STEPS.into_iter().zip(measure(rules, size)?) {
            let Cost { seconds, bundles, memory_mib } = cost;
            results.text +=
                &format!("| {rules:12} | {size:9} | {step:11} | {seconds:7.3} | {bundles:7} | {memory_mib:10.1} |\n");
            results.rows.push(json!({ "rules": rules, "workloads": size, "step": step, "cost": cost }));
        }
    }

    Ok(())
}

fn measure(rule_set: &str, size: usize) -> anyhow::Result<Vec<Cost>> {
    let dir = write_inputs(&[rules(rule_set, size).concat()], size)?;

    let measure_step = |step| {
        match step {
            "rule change" => edit(dir.path(), FIRST_FILE, "[GET, POST]", "[GET]")?,
            "pod move" => edit(dir.path(), "workloads.yaml", "node: node-0,", "node: node-1,")?,
            _ => {}
        }

        let mut command = Command::new(std::env::current_exe()?);
        let output = command.args(["--step", step]).current_dir(&dir).stderr(Stdio::inherit()).output()?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("step {step:?} failed"))
    };
    STEPS.into_iter().map(measure_step).collect()
}

fn run_step(step: &str) -> anyhow::Result<Cost> {
    let baseline = if step == "load one" { peak_memory_mib()? } else { 0.0 };
    let started = Instant::now();

    let bundles = match step {
        "build one" => build_one(now_ms()?).map(|()| 1)?,
        "load one" => {
            let bundle = nova_engine::dangerous_unverified(&fs::read("bundles/node-0/bundle.tar.gz")?)?;
            Policy::load(bundle)?.self_test().map(|_| 1)?
        }
        _ => reconcile(&mut open(Path::new("."), step != "first build")?)?,
    };
    Ok(Cost { seconds: started.elapsed().as_secs_f64(), bundles, memory_mib: peak_memory_mib()? - baseline })
}

fn write_inputs(rule_files: &[String], size: usize) -> anyhow::Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let path = |name: &str| dir.path().join(name);
    fs::write(path("key.pem"), KeyPair::es256()?.private_pem.as_bytes())?;
    fs::set_permissions(path("key.pem"), fs::Permissions::from_mode(0o600))?;
    fs::write(path("approvers.json"), "{}")?;
    fs::create_dir(path("approvals"))?;

    fs::write(path("workloads.yaml"), table(size))?;
    fs::create_dir(path("rules"))?;
    for (index, text) in rule_files.iter().enumerate() {
        fs::write(path(&format!("rules/{index:03}.yaml")), text)?;
    }

    Ok(dir)
}

/// Replaces the first occurrence of `old` in a file.
fn edit(dir: &Path, name: &str, old: &str, new: &str) -> std::io::Result<()> {
    let text = fs::read_to_string(dir.join(name))?;
    fs::write(dir.join("new"), text.replacen(old, new, 1))?;
    fs::rename(dir.join("new"), dir.join(name))
}

fn open(dir: &Path, is_gated: bool) -> anyhow::Result<DirectoryController> {
    let gate = is_gated.then(|| (dir.join("approvers.json"), dir.join("approvals")));
    let paths = InputPaths {
        rules: dir.join("rules"),
        workloads: dir.join("workloads.yaml"),
        key: dir.join("key.pem"),
        site: Vec::new(),
        gate,
    };

    let config = DirectoryConfig {
        state: dir.join("state"),
        output: dir.join("bundles"),
        nodes: Vec::new(),
        key_id: "k1".to_owned(),
        lifetime: 24 * 3600,
        engine: EngineKind::Rego,
        lab: false,
    };

    Ok(DirectoryController::open(paths, config)?)
}

/// Publishes the last change as `--once` does, and returns the number of bundles that were written.
fn reconcile(controller: &mut DirectoryController) -> anyhow::Result<usize> {
    ensure!(controller.poll(true, now_ms()?), "the controller saw no change");
    let outcome = controller.reconcile(now_ms()?)?;

    let status = &outcome.status;
    let problem = status.objects.values().flat_map(|object| &object.problems).chain(&status.problems).next();
    ensure!(
        problem.is_none() && status.held.is_empty() && status.failed.is_empty(),
        "{problem:?} {:?} {:?}",
        status.held,
        status.failed
    );

    Ok(outcome.written.len())
}

fn build_one(now_ms: u64) -> anyhow::Result<()> {
    let rules = fs::read_to_string(FIRST_FILE)?;
    let table = fs::read_to_string("workloads.yaml")?;
    let rules = SourceText { file: "rules", text: &rules };
    let table = SourceText { file: "table", text: &table };
    let data =
        compile_texts(rules, table, &CompileOptions { node: "node-0".to_owned(), lab: false }, &|_| Ok(Vec::new()))?;
    let key = &SigningKey::from_file(Path::new("key.pem"))?;
    let options = PublishOptions { key, key_id: "k1", serial: now_ms, now: now_ms / 1000, expires_in: 3600 };
    build_tested_bundle(&data, EngineKind::Rego, &options)?;
    Ok(())
}

fn now_ms() -> anyhow::Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}

fn cpu_ms() -> anyhow::Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e3)
}

fn peak_memory_mib() -> anyhow::Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    Ok(kib.context("no VmHWM in /proc/self/status")?.parse::<f64>()? / 1024.0)
}

/// Spreads the workloads of each team over the nodes.
fn table(size: usize) -> String {
    let row = |index: usize| {
        let node = index % size.div_ceil(WORKLOADS_PER_NODE);
        let team = index / WORKLOADS_PER_TEAM;

        let high = index / 250;
        let low = index % 250 + 1;
        format!(
            "- {{workload_id: w{index}, tenant: t, labels: {{env: prod, team: t{team}}}, pod_uid: p{index}, \
             workload_ip: 10.0.{high}.{low}, node: node-{node}, \
             ports: [{{name: web, port: 443, mode: mtls, protocol: http}}]}}\n"
        )
    };
    format!("endpoints:\n{}", (0..size).map(row).collect::<String>())
}

/// Returns the contents of the rules files.
fn rules(rule_set: &str, size: usize) -> Vec<String> {
    let http = "http: {methods: [GET, POST], paths: ['/v1/**', '/v2/*/detail']}";
    if rule_set == "prod to prod" {
        return vec![rule("prod", "labels: {env: prod}", "labels: {env: prod}, port: web", http)];
    }

    let mut files = vec![String::new(); size.div_ceil(WORKLOADS_PER_FILE)];
    for index in 0..size {
        let text = &mut files[index / WORKLOADS_PER_FILE];
        for offset in [1, 17, 43] {
            let to = format!("workload: w{}, port: web", (index + offset) % size);
            *text += &rule(&format!("w{index}-{offset}"), &format!("workload: w{index}"), &to, http);
        }
        *text += &api_rule(index);
    }

    for team in 0..size / WORKLOADS_PER_TEAM {
        let text = &mut files[team * WORKLOADS_PER_TEAM / WORKLOADS_PER_FILE];
        let labels = format!("labels: {{team: t{team}}}");
        let health = "http: {methods: [GET], paths: ['/health']}";
        *text += &rule(&format!("team-{team}"), &labels, &format!("{labels}, port: web"), health);
    }

    files
}

/// Returns a rule between two workloads of the first node, and one for all workloads. Each has one path per round.
fn edited_rules(size: usize, rounds: u8) -> String {
    let http = |name: &str| {
        let paths: String = (0..rounds).map(|round| format!("/{name}/{round}, ")).collect();
        format!("http: {{methods: [GET], paths: [{paths}/last]}}")
    };

    let neighbour = format!("workload: w{}, port: web", size.div_ceil(WORKLOADS_PER_NODE));
    let narrow = rule("narrow", "workload: w0", &neighbour, &http("narrow"));
    let wide = rule("wide", "labels: {env: prod}", "external: logs.example.com, port: 443", &http("wide"));
    narrow + &wide
}

fn api_rule(index: usize) -> String {
    let to = format!("external: h{index}.example.com, port: 443");
    rule(&format!("w{index}-api"), &format!("workload: w{index}"), &to, "")
}

fn rule(id: &str, from: &str, to: &str, rest: &str) -> String {
    format!("- {{id: {id}, tenant: t, from: {{{from}}}, to: {{{to}}}, {rest}}}\n")
}
