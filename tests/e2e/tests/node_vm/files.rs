//! Configuration files for the node inside the VM.

use std::fs;
use std::path::Path;

use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::lab::external::STRIPE_HOST;
use nova_e2e::lab::files::{A, Workload, X, build_bundle, write_signing_key};
use nova_e2e::lab::pki::Ca;
use nova_e2e::node_vm;

/// Files that the node reads.
pub(crate) const FILE_NAMES: [&str; 5] =
    ["placements.yaml", "supervisor.toml", "bundle.tar.gz", "keys.json", node_vm::STRIPE_IDENTITY];

/// The subset of the demo's rules that these two workloads need.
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

const SUPERVISOR: &str = r#"[node]
id = "node-1"
mode = "dev"
workers = 1

[endpoints]
control = "/run/node/novalet.sock"
novalet_uid = 0

[policy]
bundle = "/nova/node/bundle.tar.gz"
keys = "/nova/node/keys.json"
store = "/run/node/store"

[identity]
source = "dev"

[guests]
root = "/run/node/guests"
vsock = true

[credentials]
dir = "/run/node/credentials"

[resolver]
servers = ["10.64.99.53:53"]
bind = "10.64.99.2"

[routes]
mode = "external"

[audit]
file = "/run/node/audit.jsonl"

[admin]
socket = "/run/node/admin.sock"
"#;

/// Writes the files into `dir`, including the signed policy bundle.
pub(crate) fn write_all(stage: &Artifacts, dir: &Path) -> anyhow::Result<()> {
    fs::write(dir.join("placements.yaml"), placements())?;
    fs::write(dir.join("supervisor.toml"), SUPERVISOR)?;
    fs::write(dir.join("rules.yaml"), RULES)?;
    let stripe = Ca::new("stripe", None)?;
    fs::write(dir.join("stripe-ca.pem"), stripe.certificate())?;
    fs::write(dir.join(node_vm::STRIPE_IDENTITY), stripe.leaf(None, Some(STRIPE_HOST))?)?;
    write_signing_key(dir)?;
    build_bundle(&stage.bins, dir, "placements.yaml")
}

/// Infrequent, lenient health checks. Under nested emulation a response takes seconds, and each check slows down the
/// test.
const HEALTH: &str = "health: { interval_ms: 20000, timeout_ms: 20000 }";

/// Returns placements for two workloads that run the lab's apps.
fn placements() -> String {
    let rows = [X, A].map(|Workload { id, pod, ip }| {
        let credentials = if id == A.id { "    credentials: [stripe]\n" } else { "" };
        format!(
            "  - workload_id: {id}\n    tenant: t\n    pod_uid: {pod}\n    workload_ip: {ip}\n    ports:\n      \
             - {{ name: https, port: 443, target_port: 8080, mode: mtls, protocol: http, {HEALTH} }}\n      \
             - {{ name: raw, port: 5432, target_port: 5432, mode: tcp, protocol: tcp, {HEALTH} }}\n{credentials}    guest:\n      \
             memory_mib: 192\n      command: [/nova/nova-lab, agent, --listen, \"vsock:any:16000\", --name, {id}, \
             --app, \"http:8080\", --app, \"tcp-first:5432\"]\n"
        )
    });
    format!("endpoints:\n{}", rows.concat())
}
