//! The embedded defaults: configuration files, command lines and placements for the production daemons.

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use nova_agent::launch::Role;
use nova_model::spec::{HealthSpec, PodSpec, PortSpec};
use nova_proto::local::{Forward, TENANT, Workload};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::home::{Home, give_to_supervisors, write_private};
use crate::host::{self, MicrovmTools};

pub const NODE_ID: &str = "local";
/// ID of the key that signs bundles and profiles.
pub const KEY_ID: &str = "local";
pub const TRUST_DOMAIN: &str = "nova.local";
/// The workloads' nominal addresses. They are never routed.
pub const SUBNET: ipnet::Ipv4Net = ipnet::Ipv4Net::new_assert(Ipv4Addr::new(10, 77, 0, 0), 16);
/// The VMMs of a root node run as users from a random block of this size, above those that distributions assign.
const VMM_USERS: u32 = 256;
const FIRST_VMM_USER: u32 = 1_900_000_000;

/// Total size of the rotated files of each audit log, in bytes.
const AUDIT_RETAIN_BYTES: u64 = 256 << 20;
/// Records are kept at least this long, however much any workload logs.
const AUDIT_RETAIN_MIN_HOURS: u32 = 24;

/// Values that are chosen once per node, so that two nodes on one host do not collide.
#[derive(Serialize, Deserialize)]
struct Allocation {
    /// The loopback port of calls between workloads.
    port: u16,
    first_vmm_user: u32,
}

impl Allocation {
    fn load(home: &Home) -> anyhow::Result<Self> {
        let path = home.join("node/allocation.json");
        if let Ok(text) = fs::read(&path) {
            return Ok(serde_json::from_slice(&text)?);
        }
        let port = loop {
            // Below the ephemeral range, where outbound connections cannot occupy it.
            let port = u16::try_from(10_000 + getrandom::u32().map_err(anyhow::Error::msg)? % 20_000)?;
            if TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok() {
                break port;
            }
        };
        let allocation = Self {
            port,
            first_vmm_user: FIRST_VMM_USER + getrandom::u32().map_err(anyhow::Error::msg)? % 500_000 * VMM_USERS,
        };
        write_private(&path, &serde_json::to_vec(&allocation)?)?;
        Ok(allocation)
    }
}

/// Returns the directory of the SVIDs and credentials that only `workload`'s supervisor may read, or the shared one's.
pub fn secrets_dir(home: &Home, dedicated: Option<&str>) -> PathBuf {
    home.join("node/secrets").join(dedicated.unwrap_or("_shared"))
}

pub fn host_name(workload: &str) -> String {
    format!("{workload}.{TENANT}.nova")
}

pub fn address(host_number: u16) -> Ipv4Addr {
    let [a, b, c, _] = SUBNET.addr().octets();
    Ipv4Addr::new(a, b, c, host_number as u8)
}

/// Returns the address on which a supervisor with `routes.mode = "loopback"` serves a port of the workload.
pub fn loopback_addr(home: &Home, workload: &Workload, port: u16) -> anyhow::Result<SocketAddr> {
    let [high, low] = port.to_be_bytes();
    Ok(SocketAddr::from(([127, workload.host_number as u8, high, low], Allocation::load(home)?.port)))
}

/// Writes the daemons' configuration files. Returns whether the supervisors' changed, as it does with the host's DNS
/// servers.
pub fn write(home: &Home) -> anyhow::Result<bool> {
    write_toml(&home.join("node/syscalls.toml"), &syscall_supervisor(home))?;
    write_toml(&home.join("node/dedicated.toml"), &supervisor(home, Some("{workload}"))?)?;
    write_toml(&home.join("node/supervisor.toml"), &supervisor(home, None)?)
}

fn write_toml(path: &Path, config: &Value) -> anyhow::Result<bool> {
    let has_changed = write_private(path, toml::to_string(config)?.as_bytes())?;
    give_to_supervisors(path)?;
    Ok(has_changed)
}

/// Builds the shared supervisor's configuration, or the template in which the agent fills in a dedicated one's paths.
fn supervisor(home: &Home, dedicated: Option<&str>) -> anyhow::Result<Value> {
    let node = |name: &str| home.join("node").join(name);
    let secrets = secrets_dir(home, dedicated);
    let mut config = json!({
        "node": node_section(),
        "endpoints": {"control": node("control/agent.sock")},
        "policy": {"bundle": node("policy/bundle.tar.gz"), "keys": node("policy/keys.json"), "store": node("shared/store")},
        "identity": {"source": "files", "trust_domain": TRUST_DOMAIN, "dir": secrets.join("svids")},
        "credentials": {"dir": secrets.join("credentials")},
        "guests": {"root": home.join("guests")},
        "routes": {"mode": "loopback", "subnet": format!("{}/24", address(0)), "port": Allocation::load(home)?.port},
        "resolver": {"hosts_file": node("policy/hosts")},
        "audit": audit(&node("shared/audit.jsonl")),
        "admin": {"socket": node("shared/admin.sock")},
        "sandbox": sandbox(),
    });
    config["node"]["run_dir"] = json!(node("shared/run"));

    let servers = dns_servers(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    if !servers.is_empty() {
        config["resolver"]["servers"] = json!(servers);
    }
    Ok(config)
}

fn audit(file: &Path) -> Value {
    json!({"file": file, "retain_bytes": AUDIT_RETAIN_BYTES, "retain_min_hours": AUDIT_RETAIN_MIN_HOURS})
}

fn syscall_supervisor(home: &Home) -> Value {
    let node = |name: &str| home.join("node").join(name);
    json!({
        "node": node_section(),
        "endpoints": {"file": node("syscall-inputs/endpoints.yaml")},
        "profiles": {"dir": node("syscall-inputs/profiles"), "keys": node("policy/keys.json")},
        "recording": {"dir": node("recordings")},
        "guests": {"root": home.join("guests")},
        "audit": audit(&node("syscalls/audit.jsonl")),
        "admin": {"socket": node("syscalls/admin.sock")},
        "sandbox": sandbox(),
    })
}

fn node_section() -> Value {
    match Role::Supervisor.default_user() {
        Some(user) => json!({"id": NODE_ID, "mode": "production", "uid": user, "gid": user}),
        None => json!({"id": NODE_ID, "mode": "production"}),
    }
}

/// Without root, the daemons keep the user's ID, which is 0 in their user namespace. Their jails need no Landlock.
fn sandbox() -> Value {
    json!({"allow_root": true, "allow_no_landlock": true})
}

pub fn dns_servers(resolv_conf: &str) -> Vec<IpAddr> {
    let server = |line: &str| line.trim_start().strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    resolv_conf.lines().filter_map(server).collect()
}

/// Copies the host's root certificates for the supervisors, whose jails have neither `/etc` nor the user's files.
fn write_system_roots(home: &Home) -> anyhow::Result<PathBuf> {
    let mut text = String::new();
    for certificate in rustls_native_certs::load_native_certs().certs {
        let encoded = BASE64_STANDARD.encode(certificate);
        writeln!(text, "-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----")?;
    }

    let path = home.join("node/policy/system-roots.pem");
    write_private(&path, text.as_bytes())?;
    Ok(path)
}

pub fn agent_command(home: &Home) -> anyhow::Result<Command> {
    let mut command = host::as_root(host::require("nova-agent")?)?;
    command.args(["run", "--keep", "--node", NODE_ID, "--syscalls-optional", "--ip-cooldown-ms", "0"]);
    command.args(["--allow-root-images", "--allow-containers", "--allow-host-mounts"]);
    command.arg("--jail-supervisors").env("SSL_CERT_FILE", write_system_roots(home)?);
    if let Some(user) = Role::Supervisor.default_user() {
        command.arg(format!("--supervisor-uid={user}")).arg(format!("--supervisor-gid={user}"));
    }

    for (flag, path) in [
        ("--placements", "node/placements.yaml"),
        ("--control-socket", "node/control/agent.sock"),
        ("--supervisor", "node/supervisor.toml"),
        ("--syscalls", "node/syscalls.toml"),
        ("--syscall-supervisor", "node/syscalls.toml"),
        ("--dedicated-config", "node/dedicated.toml"),
        ("--dedicated-dir", "node/dedicated"),
        ("--guest-root", "guests"),
        ("--run-dir", "run"),
    ] {
        command.arg(flag).arg(home.join(path));
    }
    command.arg("--state-dir").arg(home.dir()).arg("--hide").arg(home.dir());
    command.arg("--guest-bin-dir").arg(host::install_dir()?).arg("--crun").arg(host::require("crun")?);
    for path in host::protected_paths()? {
        command.arg("--protect").arg(path);
    }
    if let Some(virtiofsd) = host::find("virtiofsd") {
        command.arg("--virtiofsd").arg(virtiofsd);
    }
    let Ok(MicrovmTools { qemu, vhost_device_vsock, kernel }) = MicrovmTools::find() else {
        command.args(["--guests", "process"]);
        return Ok(command);
    };
    command.arg("--qemu").arg(qemu).arg("--vhost-device-vsock").arg(vhost_device_vsock);
    command.args(["--accel", "per-pod"]);
    command.arg("--kernel").arg(kernel.image).arg("--modules").arg(kernel.modules);
    if Role::Vmm.default_user().is_some() {
        let first = Allocation::load(home)?.first_vmm_user;
        command.arg("--vmm-users").arg(format!("{first}-{}", first + VMM_USERS - 1));
    }
    Ok(command)
}

/// Renders the supervisors' hosts file: the workloads, then the host's own entries.
pub fn hosts(workloads: &[Workload]) -> String {
    let mut text = String::new();
    for workload in workloads {
        let _ = writeln!(text, "{} {}", address(workload.host_number), host_name(&workload.name));
    }
    text + &fs::read_to_string("/etc/hosts").unwrap_or_default()
}

/// Renders the placements file, as JSON.
pub fn placements(workloads: &[Workload]) -> anyhow::Result<String> {
    let placed = workloads.iter().filter(|workload| workload.damage.is_none());
    let mut pods = serde_json::to_value(placed.map(pod).collect::<Vec<_>>())?;
    remove_defaults(&mut pods);
    Ok(serde_json::to_string_pretty(&json!({"trust_domain": TRUST_DOMAIN, "endpoints": pods}))? + "\n")
}

pub fn pod(workload: &Workload) -> PodSpec {
    let port = |name, port: u16, mode: &str, protocol: &str| PortSpec {
        name,
        port: port.into(),
        mode: mode.to_owned(),
        protocol: Some(protocol.to_owned()),
        // As under Docker, a port forwards whether or not the app listens on it.
        health: Some(HealthSpec { disabled: true, ..HealthSpec::default() }),
        ..PortSpec::default()
    };
    let exposed = workload.exposed.iter().map(|exposed| port(exposed.name(), exposed.port, "mtls", &exposed.protocol));
    // A published port listens on its host address, so its number only has to be unique.
    let numbers = (1..=u16::MAX).rev().filter(|number| workload.exposed.iter().all(|exposed| exposed.port != *number));
    let published = workload.named_published().zip(numbers).map(|((name, published), number)| PortSpec {
        target_port: Some(published.target.into()),
        listen: Some(published.listen.to_string()),
        ..port(name, number, "tcp", "tcp")
    });
    let forwarded = workload.forwards.iter().flat_map(Forward::named_ports).map(|(name, forwarded)| PortSpec {
        target_port: Some(forwarded.target.into()),
        ..port(name, forwarded.number, "mtls", "tcp")
    });
    PodSpec {
        workload_id: workload.name.clone(),
        tenant: TENANT.to_owned(),
        pod_uid: workload.pod_uid.clone(),
        workload_ip: address(workload.host_number).to_string(),
        ports: exposed.chain(published).chain(forwarded).collect(),
        // Docker signals the app without waiting for its connections.
        drain_timeout_ms: Some(0),
        credentials: workload.secrets.iter().map(|secret| secret.credential.clone()).collect(),
        isolation: workload.is_dedicated.then(|| "dedicated".to_owned()),
        image_digest: workload.guest.image.clone().filter(|_| workload.is_supervised),
        guest: Some(workload.guest.clone()),
        ..PodSpec::default()
    }
}

/// Removes absent and default keys, since the placements file rejects a key without a value.
fn remove_defaults(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_defaults),
        Value::Object(map) => map.retain(|key, value| {
            remove_defaults(value);
            // An empty entrypoint clears the image's.
            let is_empty = (*value == json!([]) && key != "entrypoint") || *value == json!({});
            !(is_empty || matches!(value, Value::Null | Value::Bool(false)))
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nova_proto::local::{ExposedPort, PublishedPort};

    #[test]
    fn reads_only_usable_name_servers() {
        let text =
            "# nameserver 1.1.1.1\nnameserver 127.0.0.53 # stub\nnameserver fe80::1%eth0\nsearch a\nnameserver\t::1";
        assert_eq!(dns_servers(text), ["127.0.0.53".parse::<IpAddr>().unwrap(), "::1".parse().unwrap()]);
    }

    #[test]
    fn placements_preserve_arguments_and_ports() {
        let mut workload = Workload { name: "web".into(), pod_uid: "p1".into(), host_number: 2, ..Workload::default() };
        workload.exposed.push(ExposedPort { port: u16::MAX, protocol: "tcp".into() });
        workload.published.push(PublishedPort { listen: "127.0.0.1:8080".parse().unwrap(), target: u16::MAX });
        workload.guest.image = Some("busybox".into());
        workload.guest.entrypoint = Some(Vec::new());
        workload.guest.command =
            ["", "null", "a\n\t\"\\ # \u{1b}\u{7f}\u{85}\u{2028}\u{1f600}"].map(String::from).into();
        workload.guest.env = [("EMPTY", ""), ("NUMBER", "010")].map(|(name, value)| (name.into(), value.into())).into();
        let table = nova_model::parse("placements", &placements(&[workload.clone()]).unwrap()).unwrap();
        assert!(table.endpoints[0].spec == pod(&workload));
    }
}
