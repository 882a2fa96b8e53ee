//! Workloads with thousands of connections.

use nova_testkit::oci::{self, Layer};
use nova_testkit::{wait_for_within, wait_until};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::common::{Host, TIMEOUT};

const SCRIPT: &str = include_str!("../../../../../tests/clients/python/connections.py");
/// The part of a workload's limit that one client cannot use.
const RESERVED: u64 = 160;
/// More than the muxers of Firecracker and Cloud Hypervisor carry.
const ABOVE_VMM_CAP: u64 = 1100;

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn client_reaches_raised_limit() {
    let Some(host) = Host::enter(&client_reaches_raised_limit).map(Host::rootless) else { return };

    // A login session has this soft limit. Some containers' hard limit is too low for 10,000 connections.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(1024), ..files }).unwrap();
    let count = if files.maximum.is_some_and(|limit| limit < 30_000) { 5000 } else { 10_000 };

    start_server(&host, &format!("--isolation container --max-connections {}", count + RESERVED));
    assert_eq!(hold_published(&host, count + 1), count);

    wait_until("the denial is recorded", || host.nova("observe --denied --json server").contains("limit_connections"));
    let denial = host.json("observe --denied --json --tail 1 server");
    let explanation = host.nova(&format!("why {}", denial["short_id"]));
    assert!(explanation.contains("--max-connections"), "{explanation}");
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn default_limit_applies_between_workloads() {
    let Some(host) = Host::enter(&default_limit_applies_between_workloads).map(Host::rootless) else { return };
    let script = start_server(&host, "--isolation microvm --expose 7000");

    let held =
        host.nova(&format!("run --rm --isolation container --allow server {script} hold server {ABOVE_VMM_CAP}"));
    assert_eq!(held.trim(), ABOVE_VMM_CAP.to_string());
}

#[test]
#[ignore = "needs root and nova tools"]
fn rejects_unreachable_limit() {
    let Some(host) = Host::enter(&rejects_unreachable_limit).map(Host::rootless) else { return };
    setrlimit(Resource::Nofile, Rlimit { current: Some(4096), maximum: Some(4096) }).unwrap();
    let image = oci::Image::new().write(&host.dir().join("image"));

    for (limit, expected) in [(25_001, "from 16 to 25000"), (2000, "raise `ulimit -Hn`")] {
        let error = host.error(&format!("run --isolation container --max-connections {limit} {image} true"));
        assert!(error.contains(expected), "{error}");
    }
}

/// Starts the workload `server`, and returns the arguments of `nova run` that run the script.
fn start_server(host: &Host, flags: &str) -> String {
    // Python comes from the host's `/usr`.
    let layer = Layer::new().symlink("lib", "usr/lib").symlink("lib64", "usr/lib64").file("script", 0o644, SCRIPT);
    let image = oci::Image::new().layer(layer).write(&host.dir().join("image"));
    let script = format!("-v /usr:/usr:ro {image} /usr/bin/python3 /script");

    host.nova(&format!("run -d --name server -p 7000:7000 {flags} {script} serve"));
    wait_for_within(TIMEOUT, "the server listens", || host.nova("logs server").contains("listening").then_some(()));
    script
}

/// Returns how many connections to the published port work at the same time, up to `count`.
fn hold_published(host: &Host, count: u64) -> u64 {
    let output = host.output(host.program("python3").args(["-c", SCRIPT, "hold", "127.0.0.1", &count.to_string()]));
    output.stdout.trim().parse().expect(&output.stderr)
}
