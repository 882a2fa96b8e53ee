//! Measures decision latency for each engine, with 1,000 workloads of 20 rules each on one node.
//!
//! Run with `cargo run --release -p nova-policy --features wasm --example decision_speed [-- PATH-TO-OPA]`. Prints one
//! table row per engine.

#[path = "../tests/opa/client.rs"]
#[allow(dead_code, reason = "shared with the tests, which use the rest of it")]
mod client;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use nova_bundle::{KeyPair, SigningKey, VerifyKeys, VerifyOptions};
use nova_engine::data::NodeData;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::Input;
use nova_engine::path::CanonicalPath;
use nova_engine::verify;
use nova_model::host::Host;
use nova_policy::publish::{EngineKind, PublishOptions, build_bundle_with_engine};
use serde_json::{Map, Value, json};

use self::client::{OpaClient, RemoteEngine};

const WORKLOADS: usize = 1_000;
/// Workload-to-workload rules per workload. Its other 8 rules are 5 external hosts, 1 wildcard and 2 CIDR ranges.
const PEERS: usize = 12;
const INPUTS: usize = 10_000;
const ROUNDS: usize = 3;
const NOW: u64 = 1_800_000_000;

fn main() -> anyhow::Result<()> {
    let data = data()?;
    let inputs = inputs()?;
    let pair = KeyPair::eddsa()?;
    let key = SigningKey::from_pem(pair.private_pem.as_bytes())?;
    let publish = PublishOptions { key: &key, key_id: "k", serial: 1, now: NOW, expires_in: 60 };
    let sign = |engine| build_bundle_with_engine(&data, engine, &publish);
    let mut keys = VerifyKeys::default();
    keys.insert("k", pair.algorithm, &pair.public_pem);
    let options =
        VerifyOptions { keys: &keys, key_id: None, scope: &data.node, now: NOW, stale_grace: 0, newer_than: None };
    let load = |bundle: &[u8]| anyhow::Ok(Policy::load(verify(bundle, &options)?)?);
    println!("| engine | p50 | p99 | mean | load | per-thread instance |\n|---|---:|---:|---:|---:|---:|");

    for engine in [EngineKind::Rego, EngineKind::Wasm] {
        let bundle = sign(engine)?;
        let before = resident_mb()?;
        let start = Instant::now();
        let policy = load(&bundle)?;
        let loaded = start.elapsed();
        let between = resident_mb()?;
        let start = Instant::now();
        policy.warm(2)?;
        let warmed = start.elapsed();
        let after = resident_mb()?;
        let times = measure(&policy, &inputs, INPUTS);
        print_row(policy.engine_name(), &times, loaded, warmed, (between - before, after - between));
    }

    if let Some(program) = std::env::args().nth(1) {
        let policy = load(&sign(EngineKind::Rego)?)?;
        let dir = std::env::temp_dir().join(format!("nova-decision-speed-{}", std::process::id()));
        std::fs::create_dir_all(&dir)?;
        let result = with_server(&program, &dir, &data, &policy, &inputs);
        std::fs::remove_dir_all(&dir)?;
        result?;
    }

    Ok(())
}

fn measure(policy: &Policy, inputs: &[Input], count: usize) -> Vec<Duration> {
    let mut evaluator = Evaluator::new();
    let mut times = Vec::new();
    let mut allowed = 0;
    for _ in 0..ROUNDS {
        for input in inputs.iter().take(count) {
            let start = Instant::now();
            let decision = evaluator.decide(policy, input);
            times.push(start.elapsed());
            allowed += usize::from(decision.allow);
        }
    }

    eprintln!("{}: {:.0} % allowed", policy.engine_name(), 100.0 * allowed as f64 / times.len() as f64);
    times.sort();
    times
}

fn print_row(name: &str, times: &[Duration], loaded: Duration, warmed: Duration, memory: (i64, i64)) {
    let micros = |time: Duration| time.as_nanos() as f64 / 1000.0;
    let percentile = |quantile: f64| micros(times[((times.len() - 1) as f64 * quantile) as usize]);
    let mean = micros(times.iter().sum::<Duration>()) / times.len() as f64;
    println!(
        "| {name} | {:.1} us | {:.1} us | {mean:.1} us | {} ms, {} MB | {:.1} ms, {} MB |",
        percentile(0.5),
        percentile(0.99),
        loaded.as_millis(),
        memory.0,
        warmed.as_nanos() as f64 / 1e6,
        memory.1
    );
}

fn with_server(program: &str, dir: &Path, data: &NodeData, policy: &Policy, inputs: &[Input]) -> anyhow::Result<()> {
    let socket = dir.join("opa.sock");
    let rego = dir.join("authz.rego");
    std::fs::write(&rego, nova_engine::REGO)?;

    let mut server = Command::new(program)
        .args(["run", "--server", "--skip-version-check", "--log-level", "error", "--addr"])
        .arg(format!("unix://{}", socket.display()))
        .arg(&rego)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context(program.to_owned())?;

    let measured = measure_server(&socket, data, policy, inputs);
    server.kill()?;
    server.wait()?;
    let times = measured?;
    print_row("OPA server, Unix socket", &times, Duration::ZERO, Duration::ZERO, (0, 0));
    Ok(())
}

fn measure_server(socket: &Path, data: &NodeData, policy: &Policy, inputs: &[Input]) -> anyhow::Result<Vec<Duration>> {
    let deadline = Instant::now() + Duration::from_secs(10);
    let mut client = loop {
        match OpaClient::connect(socket) {
            Ok(client) => break client,
            Err(error) if Instant::now() > deadline => return Err(error.into()),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    };

    client.put_data("nova", data)?;
    Ok(measure(&policy.with_engine(RemoteEngine::new(socket)), inputs, INPUTS / 10))
}

/// Returns the resident set size in MB.
fn resident_mb() -> anyhow::Result<i64> {
    let text = std::fs::read_to_string("/proc/self/status")?;
    let mut words = text.split_whitespace().skip_while(|word| *word != "VmRSS:");
    let kib: i64 = words.nth(1).context("no VmRSS")?.parse()?;
    Ok(kib * 1024 / 1_000_000)
}

fn spiffe_id(workload: usize) -> String {
    format!("spiffe://n/t/t/w/w{workload}")
}

/// Returns the destination of the given rule of `workload`.
fn callee(workload: usize, rule: usize) -> usize {
    (workload * 7 + rule * 83 + 1) % WORKLOADS
}

fn rule(workload: usize, rule: usize) -> Value {
    json!({
        "id": format!("w{workload}-{rule}"),
        "rank": workload * 20 + rule,
        "methods": {"GET": true, "POST": true},
        "exact": {"/healthz": true},
        "prefix": ["/v1/orders/", "/v1/items/"],
        "segs": [["v1", "*", "detail"]],
    })
}

/// Builds the data for a node that hosts all workloads, as the compiler would.
fn data() -> anyhow::Result<NodeData> {
    let mut egress = Map::new();
    let mut workloads = Map::new();
    let mut peers: Vec<Map<String, Value>> = vec![Map::new(); WORKLOADS];
    for workload in 0..WORKLOADS {
        let mut exact = Map::new();
        for number in 0..PEERS {
            let to = callee(workload, number);
            exact.insert(format!("w{to}.t.nova:443"), json!([rule(workload, number)]));
            peers[to].insert(spiffe_id(workload), json!([rule(workload, number)]));
        }

        for number in PEERS..17 {
            exact.insert(format!("api{number}.example.com:443"), json!([rule(workload, number)]));
        }

        let suffix = json!([{"suffix": ".wild.example.com", "port": 443, "rules": [rule(workload, 17)]}]);
        let cidr = json!([
            {"cidr": "10.1.0.0/16", "port": 5432, "rules": [rule(workload, 18)]},
            {"cidr": "10.2.0.0/16", "port": 5432, "rules": [rule(workload, 19)]},
        ]);

        egress.insert(format!("w{workload}"), json!({"exact": exact, "suffix": suffix, "cidr": cidr}));
        workloads.insert(format!("w{workload}"), json!({"tenant": "t", "spiffe_id": spiffe_id(workload)}));
    }

    let ingress: Map<String, Value> =
        peers.into_iter().enumerate().map(|(to, peer)| (format!("w{to}"), json!({"https": {"peer": peer}}))).collect();
    Ok(serde_json::from_value(json!({
        "schema": nova_engine::data::SCHEMA, "node": "node-1", "trust_domain": "n", "egress": egress, "ingress": ingress,
        "targets": {}, "workloads": workloads, "external_cas": {},
    }))?)
}

/// Builds ingress and egress requests, 70% of them allowed, in a cache-unfriendly order.
fn inputs() -> anyhow::Result<Vec<Input>> {
    let path = |text: &str| CanonicalPath::parse(text.as_bytes()).context("invalid path");
    let good = path("/v1/orders/42")?;
    let segments = path("/v1/77/detail")?;

    let bad = path("/v2/orders/42")?;
    let mut inputs = Vec::new();
    for number in 0..INPUTS {
        let workload = number * 7_919 % WORKLOADS;
        let to = callee(workload, number % PEERS);
        let source = format!("w{workload}");
        let path = if number % 3 == 0 { &segments } else { &good };

        let peer = nova_engine::input::Peer::Local(nova_proto::ids::SpiffeId::new(spiffe_id(workload))?);
        let ingress = Input::ingress_connect(format!("w{to}"), "https", &peer, [10, 0, 0, 1].into());
        inputs.push(match number % 10 {
            0..3 => Input::egress_request(source, &Host::parse(&format!("w{to}.t.nova"))?, 443, "GET", path),
            3 => Input::egress_request(source, &Host::parse("api13.example.com")?, 443, "POST", path),
            4 => Input::egress_request(source, &Host::parse("a.wild.example.com")?, 443, "GET", path),
            5..7 => ingress.request("GET", path),
            7 => ingress.request("GET", &bad),
            8 => Input::egress_request(source, &Host::parse("w0.u.nova")?, 443, "GET", path),
            _ => Input::egress_request(source, &Host::parse(&format!("w{to}.t.nova"))?, 443, "DELETE", path),
        });
    }

    Ok(inputs)
}
