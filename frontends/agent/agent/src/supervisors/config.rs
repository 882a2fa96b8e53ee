//! Renders a dedicated supervisor's configuration from the operator's template and per-instance settings.
//!
//! It is deliberately not derived from the shared supervisor's configuration, which references the certificates,
//! credentials and CAs of other workloads. A supervisor for third-party code gets only the settings that the operator
//! wrote for it.

use std::net::Ipv4Addr;
use std::path::Path;

use nova_proto::ids::WorkloadKey;
use toml::{Table, Value};

use super::{SupervisorPorts, secrets};
use crate::control::dedicated::DedicatedInstance;

/// Template placeholders for the workload, for example in the bundle path.
const WORKLOAD_PLACEHOLDER: &str = "{workload}";
const TENANT_PLACEHOLDER: &str = "{tenant}";

/// Per-instance settings.
pub(super) struct InstanceParams<'a> {
    pub(super) instance: &'a DedicatedInstance,
    pub(super) ports: SupervisorPorts,
    /// Management address, if the instance has its own network.
    pub(super) address: Option<Ipv4Addr>,
    /// Directory accessible only to the instance.
    pub(super) private_dir: &'a Path,
    pub(super) guest_root: &'a Path,
    /// UID and GID to switch to.
    pub(super) runs_as: Option<(u32, u32)>,
    /// Directory of the workload's SVID files and credentials, unless the template names them.
    pub(super) secrets: Option<&'a Path>,
}

/// An error in the configuration template.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    #[error(transparent)]
    Parse(#[from] toml::de::Error),
    #[error(transparent)]
    Serialize(#[from] toml::ser::Error),
    #[error("{0} must be a table: use [{0}]")]
    NotATable(&'static str),
    #[error("managed routes require a dedicated network: set [routes] mode = \"external\"")]
    ManagedRoutes,
}

/// Returns whether the template would give workloads of the same name in different tenants the same private settings.
pub(super) fn ignores_tenant(template: &str) -> bool {
    template.lines().any(|line| line.contains(WORKLOAD_PLACEHOLDER) && !line.contains(TENANT_PLACEHOLDER))
}

/// Renders the instance's `supervisor.toml`.
pub(super) fn render(template: &str, params: &InstanceParams<'_>) -> Result<String, TemplateError> {
    let WorkloadKey { tenant, name } = &params.instance.workload;
    let expanded = template.replace(WORKLOAD_PLACEHOLDER, name.as_str()).replace(TENANT_PLACEHOLDER, tenant.as_str());
    let mut table = expanded.parse::<Table>()?;
    let agent_uid = nix::unistd::geteuid().as_raw();
    let socket = || path_value(&params.instance.socket);
    let private_path = |name: &str| path_value(&params.private_dir.join(name));

    let mut node: Vec<(&str, Value)> = vec![
        ("dedicated", params.instance.workload.to_string().into()),
        ("instance", name.as_str().into()),
        ("slot", 0.into()),
        ("run_dir", private_path("run")),
    ];
    if let Some((uid, gid)) = params.runs_as {
        node.extend([("uid", uid.into()), ("gid", gid.into())]);
    }
    set(&mut table, "node", node)?;

    table.remove("endpoints");
    set(&mut table, "endpoints", vec![("control", socket()), ("novalet_uid", agent_uid.into())])?;
    set(&mut table, "policy", vec![("store", private_path("store"))])?;

    let source = table.get("identity").and_then(|identity| identity.get("source")?.as_str()).map(str::to_owned);
    if source.as_deref() == Some("spire") {
        // Use the node agent's socket. A direct SPIRE delegate could fetch every workload's keys.
        set(&mut table, "identity", vec![("socket", socket()), ("agent_uid", agent_uid.into())])?;
    }

    if let Some(dir) = params.secrets {
        table.remove("credentials");
        set(&mut table, "credentials", vec![("dir", path_value(&dir.join(secrets::CREDENTIALS)))])?;
        if source.as_deref() == Some("files") {
            set(&mut table, "identity", vec![("dir", path_value(&dir.join(secrets::SVIDS)))])?;
        }
    }

    let SupervisorPorts { host, guest } = params.ports;
    let guests =
        vec![("root", path_value(params.guest_root)), ("host_port", host.into()), ("guest_port", guest.into())];
    set(&mut table, "guests", guests)?;

    let has_managed_routes = table.get("routes").and_then(|routes| routes.get("mode")?.as_str()) == Some("managed");
    if has_managed_routes && params.address.is_none() {
        // Instances with different run directories would remove each other's routes as stale.
        return Err(TemplateError::ManagedRoutes);
    }
    if let Some(address) = params.address {
        // Override any bind address copied from the shared configuration.
        set(&mut table, "resolver", vec![("bind", address.to_string().into())])?;
    }

    set(&mut table, "audit", vec![("file", private_path("audit.jsonl"))])?;
    set(&mut table, "admin", vec![("socket", private_path("admin.sock"))])?;
    Ok(toml::to_string(&table)?)
}

/// Sets keys in a section, creating the section if necessary.
fn set(table: &mut Table, section: &'static str, values: Vec<(&str, Value)>) -> Result<(), TemplateError> {
    let entry = table.entry(section).or_insert_with(|| Table::new().into());
    let keys = entry.as_table_mut().ok_or(TemplateError::NotATable(section))?;
    keys.extend(values.into_iter().map(|(key, value)| (key.to_owned(), value)));
    Ok(())
}

fn path_value(path: &Path) -> Value {
    path.display().to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEMPLATE: &str = "
[node]
id = \"node-1\"
[endpoints]
file = \"not this one\"
[policy]
bundle = \"/etc/nova/{tenant}/{workload}.tar.gz\"
keys = \"/etc/nova/keys.json\"
[identity]
source = \"spire\"
trust_domain = \"prod.example\"
socket = \"/run/spire/admin.sock\"
[credentials]
dir = \"/etc/nova/credentials\"
[routes]
mode = \"external\"
[resolver]
servers = [\"10.64.99.53\"]
bind = \"10.64.99.2\"
";

    fn render_table(template: &str) -> Result<Table, TemplateError> {
        let workload = "t/service-a".parse().unwrap();
        let instance =
            DedicatedInstance { workload, uid: 1002, gid: 1002, socket: "/run/own/service-a/agent.sock".into() };
        let params = InstanceParams {
            instance: &instance,
            ports: SupervisorPorts { host: 15_100, guest: 15_101 },
            address: Some(Ipv4Addr::new(10, 64, 99, 130)),
            private_dir: Path::new("/run/own/service-a/own"),
            guest_root: Path::new("/run/guests"),
            runs_as: Some((1002, 1002)),
            secrets: Some(Path::new("/run/secrets/a")),
        };
        render(template, &params).map(|text| text.parse::<Table>().unwrap())
    }

    #[test]
    fn overrides_per_instance_settings() {
        let table = render_table(TEMPLATE).unwrap();
        let expected: Table = "
node = {id = \"node-1\", dedicated = \"t/service-a\", instance = \"service-a\", slot = 0, run_dir = \"/run/own/service-a/own/run\", uid = 1002, gid = 1002}
endpoints = {control = \"/run/own/service-a/agent.sock\", novalet_uid = AGENT}
policy = {bundle = \"/etc/nova/t/service-a.tar.gz\", keys = \"/etc/nova/keys.json\", store = \"/run/own/service-a/own/store\"}
identity = {source = \"spire\", trust_domain = \"prod.example\", socket = \"/run/own/service-a/agent.sock\", agent_uid = AGENT}
credentials = {dir = \"/run/secrets/a/credentials\"}
routes = {mode = \"external\"}
resolver = {servers = [\"10.64.99.53\"], bind = \"10.64.99.130\"}
guests = {root = \"/run/guests\", host_port = 15100, guest_port = 15101}
audit = {file = \"/run/own/service-a/own/audit.jsonl\"}
admin = {socket = \"/run/own/service-a/own/admin.sock\"}
"
        .replace("AGENT", &nix::unistd::geteuid().to_string())
        .parse()
        .unwrap();
        assert_eq!(table, expected);
    }

    #[test]
    fn points_files_source_at_private_dir() {
        let table = render_table("identity = {source = 'files', dir = '/shared'}").unwrap();
        assert_eq!(table["identity"]["dir"].as_str(), Some("/run/secrets/a/svids"));
    }

    #[test]
    fn detects_path_without_tenant() {
        assert!(!ignores_tenant(TEMPLATE) && ignores_tenant(&format!("{TEMPLATE}dir = '/secrets/{{workload}}'")));
    }

    #[test]
    fn rejects_invalid_template() {
        assert!(render_table("[node").is_err());
        assert!(matches!(render_table("node = 1"), Err(TemplateError::NotATable("node"))));
    }
}
