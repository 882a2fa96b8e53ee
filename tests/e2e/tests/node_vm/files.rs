//! Configuration files for the node inside the VM.

use std::fs;
use std::path::Path;

use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::lab::external::STRIPE_HOST;
use nova_e2e::lab::files::{A, Workload, X, build_bundle, write_signing_key};
use nova_e2e::lab::net::{DNS_IP, MANAGEMENT_IP};
use nova_e2e::node_vm;
use nova_testkit::SupervisorConfig;
use nova_testkit::pki::Ca;

/// Files that the node reads.
pub(crate) const FILE_NAMES: [&str; 5] =
    ["placements.yaml", "supervisor.toml", "bundle.tar.gz", "keys.json", node_vm::STRIPE_IDENTITY];

/// The subset of the lab's rules that these two workloads need.
const RULES: &str = r#"external_cas:
  - { name: stripe-ca, pem_file: stripe-ca.pem }
credentials:
  - { name: stripe, form: bearer, hosts: [api.stripe.com], owner: lab }
rules:
  - id: x-to-a
    tenant: t
    from: { workload: x }
    to: { workload: service-a, port: https }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
  - id: a-to-stripe
    tenant: t
    from: { workload: service-a }
    to: { external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32] }
    http: { methods: [POST], paths: ["/v1/charges"] }
    credential: stripe
  - id: x-to-db
    tenant: t
    from: { workload: x }
    to: { external: db.example.net, port: 5432, addresses: [10.64.99.90/32] }
  - id: outside-to-a-raw
    tenant: t
    from: { cidr: 10.64.98.0/24 }
    to: { workload: service-a, port: raw }
"#;

/// Writes the files into `dir`, including the signed policy bundle.
pub(crate) fn write_all(stage: &Artifacts, dir: &Path) -> anyhow::Result<()> {
    fs::write(dir.join("placements.yaml"), placements())?;
    fs::write(dir.join("supervisor.toml"), supervisor_config().to_string())?;
    fs::write(dir.join("rules.yaml"), RULES)?;
    let stripe = Ca::permanent("stripe", None);
    fs::write(dir.join("stripe-ca.pem"), stripe.pem())?;
    fs::write(dir.join(node_vm::STRIPE_IDENTITY), stripe.issue_pem(None, Some(STRIPE_HOST)).combined())?;
    write_signing_key(dir)?;
    build_bundle(&stage.bins, dir, "placements.yaml")
}

fn supervisor_config() -> SupervisorConfig {
    SupervisorConfig::in_dir("/run/node")
        .control_socket("/run/node/novalet.sock")
        .policy_dir(node_vm::CONFIG_DIR)
        .set("guests.vsock", true)
        .set("credentials.dir", "/run/node/credentials")
        .set("resolver.servers", [format!("{DNS_IP}:53")])
        .set("resolver.bind", MANAGEMENT_IP)
        .set("routes.mode", "external")
}

/// Infrequent, lenient health checks. Under nested emulation a response takes seconds, and each check slows down the
/// test.
const HEALTH: &str = "health: { interval_ms: 20000, timeout_ms: 20000 }";

/// Returns placements for two workloads that run the lab's apps.
fn placements() -> String {
    let rows = [X, A].map(|Workload { id, tenant, pod, ip }| {
        let credentials = if id == A.id { "    credentials: [stripe]\n" } else { "" };
        format!(
            "  - workload_id: {id}\n    tenant: {tenant}\n    pod_uid: {pod}\n    workload_ip: {ip}\n    ports:\n      \
             - {{ name: https, port: 443, target_port: 8080, mode: mtls, protocol: http, {HEALTH} }}\n      \
             - {{ name: raw, port: 5432, target_port: 5432, mode: tcp, protocol: tcp, {HEALTH} }}\n{credentials}    guest:\n      \
             memory_mib: 192\n      command: [/nova/nova-lab, agent, --listen, \"vsock:any:16000\", --name, {id}, \
             --app, \"http:8080\", --app, \"tcp-first:5432\"]\n"
        )
    });
    format!("endpoints:\n{}", rows.concat())
}
