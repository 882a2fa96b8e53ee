//! `cargo xtask demo local`: runs Redis, nginx and an agent in microVMs, and shows each command with its output.
//!
//! Everything happens in private namespaces with a simulated internet. The images are built from installed programs.

#![allow(clippy::panic, clippy::unwrap_used, reason = "the demo checks each step as a test does")]

#[allow(dead_code, reason = "shared with the tests")]
#[path = "../tests/common.rs"]
mod common;

use std::sync::atomic::{AtomicBool, Ordering};

use common::{Host, TIMEOUT};
use nova_testkit::oci::{Layer, busybox};
use nova_testkit::wait_until_within;
use serde_json::{Value, json};

const API_KEY: &str = "sk-demo-4f9c2a";

fn main() {
    let host = &Host::enter_program();
    build_images(host);

    println!("# The demo sets NOVA_ALLOW_EMULATION=1, so that it also runs without KVM");
    println!("# Three services, each in a microVM without a network device");
    show(host, "nova run -d --name db --record oci:./redis", "db");
    show(host, "nova run -d --name web -p 8080:80 oci:./nginx", "web");
    show(
        host,
        "nova run -d --name agent --allow db --secret API_KEY@api.example.com \\\n    \
         --allow 'POST https://api.example.com/v1/chat' oci:./agent",
        "agent",
    );
    wait_for_success(host, "curl -sf localhost:8080");
    show(host, "curl -s localhost:8080", "hello from nginx");

    println!("# Calls between workloads use mutual TLS");
    wait_for_success(host, "nova exec agent redis-cli -h db ping");
    show(host, "nova exec agent redis-cli -h db incr visits", "1");

    println!("# The agent holds only a placeholder for its API key");
    show(host, "nova exec agent printenv API_KEY", "nova_credential_");
    show(host, "nova exec agent api POST /v1/chat", "200");
    let received = host.requests()[0]["headers"]["authorization"].clone();
    assert_eq!(received, format!("Bearer {API_KEY}"));
    println!("# The server received: authorization: {}", received.as_str().unwrap());

    println!("# Anything else is denied, explained, and can be granted");
    show(host, "nova exec agent api GET /v1/models", "403");
    let id = wait_for_denial(host, "agent");
    show(host, &format!("nova why {id}"), "/v1/models");
    show(host, &format!("nova allow --yes {id}"), "/v1/models");
    show(host, "nova exec agent api GET /v1/models", "200");

    println!("# Redis may now do only what it was recorded doing");
    show(host, "nova profile approve --yes db 2>&1 | tail -n 1", "Approved");
    show(host, "nova restart db", "db");
    show(host, "nova exec db sh", "not permitted");
    wait_for_denial(host, "db");
    show(host, "nova observe --denied", "/bin/busybox");
    host.nova("rm --force agent web db");
    host.nova("node stop");
}

fn build_images(host: &Host) {
    let config = "user nobody nogroup; daemon off; pid /tmp/nginx.pid; events {}
                  http { access_log off; server { listen 80; return 200 'hello from nginx\n'; } }";
    let nginx = Layer::new().program("nginx").file("etc/nginx/nginx.conf", 0o644, config);
    // Each distribution builds nginx with its own paths.
    let nginx = nginx.dir("var/lib/nginx", 0o755).dir("var/lib/nginx/tmp", 0o755).dir("var/log/nginx", 0o755);

    let api = "#!/bin/sh\nexec curl -s -o /dev/null -w '%{http_code}\\n' -H \"Authorization: Bearer $API_KEY\" \
               -X \"$1\" \"https://api.example.com$2\"";
    let agent = Layer::new().program("curl").program("redis-cli").file("bin/api", 0o755, api);
    let redis = Layer::new().program("redis-check-rdb").symlink("usr/bin/redis-server", "redis-check-rdb");
    for (name, layer, command, ports) in [
        ("redis", redis, json!(["redis-server", "--protected-mode", "no", "--save", ""]), json!({"6379/tcp": {}})),
        ("nginx", nginx, json!(["nginx"]), json!({})),
        ("agent", agent.file("bin/printenv", 0o755, "#!/bin/sh\neval echo \\$$1"), json!(["sleep", "1d"]), json!({})),
    ] {
        let image = busybox().layer(layer).config("Cmd", command).config("ExposedPorts", ports);
        host.nova(&format!("pull {}", image.write(&host.dir().join(name))));
    }
}

/// Runs a shell command, with standard error merged into its output.
fn shell(host: &Host, line: &str) -> common::Output {
    host.output(host.program("/bin/sh").args(["-c", &format!("exec 2>&1; {line}")]).env("API_KEY", API_KEY))
}

/// Prints a command and its output, which must contain `expected`.
fn show(host: &Host, line: &str, expected: &str) {
    println!("$ {line}");
    let output = shell(host, line).stdout;
    for line in output.lines().filter(|line| !is_repeated_warning(line)) {
        println!("{line}");
    }
    assert!(output.contains(expected) && !output.contains("nova: failed"), "expected {expected:?}");
}

/// Without KVM, every command that boots a VM prints the same warning.
fn is_repeated_warning(line: &str) -> bool {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    line.starts_with("nova: warning: no KVM") && HAS_WARNED.swap(true, Ordering::Relaxed)
}

fn wait_for_success(host: &Host, line: &str) {
    wait_until_within(TIMEOUT, line, || shell(host, line).code == Some(0));
}

/// Returns the ID of the workload's latest denial.
fn wait_for_denial(host: &Host, workload: &str) -> String {
    nova_testkit::wait_for("the denial is logged", || {
        let denial: Value = host.nova(&format!("observe --denied --json {workload}")).lines().last()?.parse().ok()?;
        Some(denial["short_id"].as_str()?.to_owned())
    })
}
