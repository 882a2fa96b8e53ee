//! Measures the CPU and memory usage of a supervisor whose endpoints are healthy and idle.

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

use anyhow::ensure;
use nova_programs::block_on;
use nova_proto::hello::HelloKind;
use serde_json::{Value, json};

use crate::bench::Args;
use crate::bench::case::NOVA;
use crate::bench::client::Client;
use crate::bench::measure::SETTLE_TIME;
use crate::bench::table::{Metric, Table};
use crate::bench::target::{ORDER, Target, Transport, client_config, request_head};
use crate::bench::testbed::{Link, Testbed, endpoint, free_address, mtls_port, spiffe_id};
use crate::bench::upstream::{LINK_HANDSHAKES, Upstream};
use crate::lab::usage::{CpuTimer, memory_kb};

/// The default interval of health checks. They may come in bursts, so the measurement covers whole intervals.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
/// The initial bundle and three reloads.
const BUNDLES: u32 = 4;
/// Enough connections to reach every worker thread, so that each one loads the policy.
const CONNECTIONS: usize = 16;

pub(super) fn measure(args: &Args) -> anyhow::Result<Table> {
    let mut table = Table::default();
    let duration = HEALTH_INTERVAL.mul_f64(args.seconds.div_duration_f64(HEALTH_INTERVAL).ceil());
    for count in [10, 100, 1000].into_iter().filter(|count| args.selects_row(NOVA, Some(*count))) {
        let mut testbed = Testbed::new(args)?;
        let port = free_address("127.0.2.1")?.port();
        let addr = |n: u32| SocketAddr::from(([127, 0, 2 + (n / 250) as u8, 1 + (n % 250) as u8], port));
        let pods: Vec<_> = (0..count).map(|n| (format!("w{n}"), addr(n))).collect();
        let target = prepare(&testbed, &pods)?;

        for round in 1..=args.rounds() {
            let nova = testbed.start_nova("")?;
            eprintln!("  round {round}, {count} endpoints (PID {:?})", nova.pids);
            table.record(NOVA, Some(count), &measure_round(&mut testbed, &nova.pids, &pods, &target, duration)?);
            table.versions.insert(nova.version);
            testbed.reset()?;
        }
    }

    Ok(table)
}

/// Creates the guests, endpoints and bundles. Returns an allowed request.
fn prepare(testbed: &Testbed, pods: &[(String, SocketAddr)]) -> anyhow::Result<Target> {
    let mut upstream = Upstream::new()?;
    let guest = testbed.dir().join("guest.sock");
    upstream.listen_unix(&guest, true)?;
    upstream.serve()?;

    let mut endpoints = Vec::new();
    for (name, addr) in pods {
        fs::hard_link(&guest, testbed.guest_socket(name)?)?;
        endpoints.push(endpoint(name, &addr.ip().to_string(), Link::Unframed, &[mtls_port("http", *addr, 8080)]));
    }

    testbed.write_endpoints(&endpoints)?;
    for serial in 1..=BUNDLES {
        let rules = pods.iter().zip(pods.iter().cycle().skip(1)).map(|((from, _), (to, _))| {
            json!({
                "id": from, "tenant": "t", "from": {"workload": from}, "to": {"workload": to, "port": "http"},
                "http": {"methods": ["GET"], "paths": ["/v1/orders/**", format!("/{to}/{serial}")]},
            })
        });
        testbed.build_bundle(serial, &json!({"rules": rules.collect::<Value>()}))?;
    }

    let identity = testbed.ca.issue_pem(Some(&spiffe_id("w0")), None);
    let client = client_config(&testbed.ca.pem(), Some(&identity.combined()))?;
    let request = request_head(&format!("GET {ORDER}"), "w1.t.nova");
    Ok(Target { tls: Some(("w1.t.nova", client)), ..Target::new(Transport::Tcp(pods[1].1), &request) })
}

fn measure_round(
    testbed: &mut Testbed,
    pids: &[u32],
    pods: &[(String, SocketAddr)],
    target: &Target,
    duration: Duration,
) -> anyhow::Result<[(Metric, f64); 4]> {
    let _presence = block_on(async {
        let mut streams = Vec::new();
        for (name, addr) in pods {
            testbed.wait_for_port(name, *addr)?;
            streams.push(testbed.guest_link(name).open(HelloKind::Presence).await?);
        }
        Ok(streams)
    })?;

    block_on(Client::connect_many(target, CONNECTIONS))?;
    sleep(SETTLE_TIME);
    let cpu = CpuTimer::start(pids)?;
    LINK_HANDSHAKES.store(0, Ordering::Relaxed);
    sleep(duration);
    let cores = cpu.cores()?;
    let checks = LINK_HANDSHAKES.load(Ordering::Relaxed);
    let initial_kb = memory_kb(pids)?;

    for serial in 2..=BUNDLES {
        testbed.publish_bundle(serial)?;
        testbed.wait_for_bundle(serial)?;
        block_on(Client::connect_many(target, CONNECTIONS))?;
    }

    sleep(SETTLE_TIME);
    let reloaded_kb = memory_kb(pids)?;
    let serving = testbed.admin(&["endpoints", "--json"])?.matches("SERVING").count();
    ensure!(serving == pods.len(), "only {serving} of {} endpoints are serving", pods.len());

    Ok([
        (Metric::ChecksPerSecond, f64::from(checks) / duration.as_secs_f64()),
        (Metric::CpuPercent, cores * 100.0),
        (Metric::RssMib, initial_kb / 1024.0),
        (Metric::ReloadedRssMib, reloaded_kb / 1024.0),
    ])
}
