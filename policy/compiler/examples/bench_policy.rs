//! Measures what the policy controller and a node pay for a fleet's policy. Run it with `cargo xtask bench policy`.
//!
//! Each step runs in its own process, so that its peak memory is its own and nothing is cached.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use clap::Parser;
use nova_bundle::{KeyPair, SigningKey};
use nova_engine::engine::Policy;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_policy::controller::{DirectoryConfig, DirectoryController, InputPaths};
use nova_policy::publish::{EngineKind, PublishOptions, build_tested_bundle};
use serde::{Deserialize, Serialize};

const WORKLOADS_PER_NODE: usize = 100;
const WORKLOADS_PER_TEAM: usize = 10;
const RULE_SETS: [&str; 2] = ["realistic", "prod to prod"];
const STEPS: [&str; 5] = ["first build", "rule change", "pod move", "build one", "load one"];
const NOTES: &str = "\
- 100 workloads per node. *realistic* has 4 rules per workload and one per team
  of 10; *prod to prod* has one rule that selects all workloads on both sides.
- *first build*, *rule change* and *pod move* are each one whole run of the
  controller, from parsing to self-tested bundles on disk. The last two pass the
  gate. *build one* parses, compiles, signs and tests the bundle of one node.
- *load one* loads and tests that bundle as a supervisor does. Its memory is the
  growth of the peak; the other rows give the peak of the process.
";

#[derive(Parser)]
struct Args {
    /// Numbers of workloads
    #[arg(long, value_delimiter = ',', default_value = "100,1000,10000")]
    sizes: Vec<usize>,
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

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(step) = &args.step {
        println!("{}", serde_json::to_string(&run_step(step)?)?);
        return Ok(());
    }

    let mut table = format!("{NOTES}\n| rules        | workloads | step        | seconds | bundles | memory MiB |\n");
    table += "|--------------|-----------|-------------|---------|---------|------------|\n";

    let mut rows = Vec::new();
    for (rules, size) in RULE_SETS.into_iter().flat_map(|rules| args.sizes.iter().map(move |size| (rules, *size))) {
        eprintln!("measuring {rules} with {size} workloads");
        for (step, cost) in STEPS.into_iter().zip(measure(rules, size)?) {
            let Cost { seconds, bundles, memory_mib } = cost;
            table +=
                &format!("| {rules:12} | {size:9} | {step:11} | {seconds:7.3} | {bundles:7} | {memory_mib:10.1} |\n");
            rows.push(serde_json::json!({ "rules": rules, "workloads": size, "step": step, "cost": cost }));
        }
    }

    print!("{}", if args.json { format!("{}\n", serde_json::json!({ "rows": rows })) } else { table });
    Ok(())
}

fn measure(rule_set: &str, size: usize) -> anyhow::Result<Vec<Cost>> {
    let dir = tempfile::tempdir()?;
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text);
    write("key.pem", &KeyPair::es256()?.private_pem)?;
    fs::set_permissions(dir.path().join("key.pem"), fs::Permissions::from_mode(0o600))?;
    write("approvers.json", "{}")?;
    fs::create_dir(dir.path().join("approvals"))?;
    let rules = rules(rule_set, size);
    let table = table(size);
    write("rules.yaml", &rules)?;
    write("workloads.yaml", &table)?;

    let measure_step = |step| {
        match step {
            "rule change" => write("rules.yaml", &rules.replacen("[GET, POST]", "[GET]", 1))?,
            "pod move" => write("workloads.yaml", &table.replacen("node: node-0,", "node: node-1,", 1))?,
            _ => {}
        }

        let mut command = Command::new(std::env::current_exe()?);
        let output = command.args(["--step", step]).current_dir(&dir).stderr(Stdio::inherit()).output()?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("step {step:?} failed"))
    };
    STEPS.into_iter().map(measure_step).collect()
}

fn run_step(step: &str) -> anyhow::Result<Cost> {
    let now_ms = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    let baseline = if step == "load one" { peak_memory_mib()? } else { 0.0 };
    let started = Instant::now();

    let bundles = match step {
        "build one" => build_one(now_ms).map(|()| 1)?,
        "load one" => {
            let bundle = nova_engine::dangerous_unverified(&fs::read("bundles/node-0/bundle.tar.gz")?)?;
            Policy::load(bundle)?.self_test().map(|_| 1)?
        }
        _ => reconcile(step != "first build", now_ms)?,
    };
    Ok(Cost { seconds: started.elapsed().as_secs_f64(), bundles, memory_mib: peak_memory_mib()? - baseline })
}

/// Runs the controller once, and returns the number of bundles that it wrote.
fn reconcile(is_gated: bool, now_ms: u64) -> anyhow::Result<usize> {
    let gate = is_gated.then(|| ("approvers.json".into(), "approvals".into()));
    let paths =
        InputPaths { rules: "rules.yaml".into(), workloads: "workloads.yaml".into(), key: "key.pem".into(), gate };

    let config = DirectoryConfig {
        state: "state".into(),
        output: "bundles".into(),
        nodes: Vec::new(),
        key_id: "k1".to_owned(),
        lifetime: 24 * 3600,
        engine: EngineKind::Rego,
        lab: false,
    };

    let mut controller = DirectoryController::open(paths, config)?;
    controller.poll(true, now_ms);
    let outcome = controller.reconcile(now_ms)?;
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
    let rules = fs::read_to_string("rules.yaml")?;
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

fn rules(rule_set: &str, size: usize) -> String {
    let http = "http: {methods: [GET, POST], paths: ['/v1/**', '/v2/*/detail']}";
    let rule = |id: &str, from: &str, to: &str, rest: &str| {
        format!("- {{id: {id}, tenant: t, from: {{{from}}}, to: {{{to}}}, {rest}}}\n")
    };
    if rule_set == "prod to prod" {
        return rule("prod", "labels: {env: prod}", "labels: {env: prod}, port: web", http);
    }

    let mut text = String::new();
    for index in 0..size {
        let from = format!("workload: w{index}");
        for offset in [1, 17, 43] {
            let to = format!("workload: w{}, port: web", (index + offset) % size);
            text += &rule(&format!("w{index}-{offset}"), &from, &to, http);
        }
        text += &rule(&format!("w{index}-api"), &from, &format!("external: h{index}.example.com, port: 443"), "");
    }

    for team in 0..size / WORKLOADS_PER_TEAM {
        let labels = format!("labels: {{team: t{team}}}");
        let health = "http: {methods: [GET], paths: ['/health']}";
        text += &rule(&format!("team-{team}"), &labels, &format!("{labels}, port: web"), health);
    }

    text
}
