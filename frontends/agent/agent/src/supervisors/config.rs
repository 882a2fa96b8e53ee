//! Renders a dedicated supervisor's configuration from the operator's template and per-instance settings.
//!
//! It is deliberately not derived from the shared supervisor's configuration, which references the certificates,
//! credentials and CAs of other workloads. A supervisor for third-party code gets only the settings that the operator
//! wrote for it.

use std::net::Ipv4Addr;
use std::path::Path;

use nova_proto::ids::WorkloadKey;
use nova_supervisor_config::file::{ConfigFile, IdentitySourceKind, RouteMode, SectionName};
use nova_supervisor_config::{DnsSource, PartialConfig, PartialConfigError};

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
    Invalid(#[from] PartialConfigError),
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
    let mut config: PartialConfig = expanded.parse()?;

    if config.route_mode() == Some(RouteMode::Managed) && params.address.is_none() {
        // Instances with different run directories would remove each other's routes as stale.
        return Err(TemplateError::ManagedRoutes);
    }

    // The other keys of these sections would conflict with those of the instance.
    config.remove(SectionName::Endpoints);
    if params.secrets.is_some() {
        config.remove(SectionName::Credentials);
    }

    let mut settings = instance_settings(params, config.identity_source());
    if let Some(address) = params.address
        && let Some(listen) = config.metrics_listen()
        && !listen.ip().is_loopback()
    {
        // No other address exists in the instance's namespace.
        settings.metrics.listen = Some((address, listen.port()).into());
    }

    Ok(config.with_overrides(&settings)?.to_string())
}

/// Returns the keys that the agent sets, whatever the template says.
fn instance_settings(params: &InstanceParams<'_>, source: Option<IdentitySourceKind>) -> ConfigFile {
    let InstanceParams { instance, private_dir, .. } = params;
    let agent_uid = nix::unistd::geteuid().as_raw();
    let mut config = ConfigFile::default();

    config.node.dedicated = Some(instance.workload.to_string());
    config.node.instance = Some(instance.workload.name.to_string());
    config.node.slot = Some(0);
    if let Some((uid, gid)) = params.runs_as {
        config.node.uid = Some(uid);
        config.node.gid = Some(gid);
    }

    config.node.run_dir = Some(private_dir.join("run"));
    config.policy.store = Some(private_dir.join("store"));
    config.audit.file = Some(private_dir.join("audit.jsonl"));
    config.admin.socket = Some(private_dir.join("admin.sock"));

    config.endpoints.control = Some(instance.socket.clone());
    config.endpoints.novalet_uid = Some(agent_uid);
    if source == Some(IdentitySourceKind::Spire) {
        // Use the node agent's socket. A direct SPIRE delegate could fetch every workload's keys.
        config.identity.socket = Some(instance.socket.clone());
        config.identity.agent_uid = Some(agent_uid);
    }

    if let Some(dir) = params.secrets {
        config.credentials.dir = Some(dir.join(secrets::CREDENTIALS));
        if source == Some(IdentitySourceKind::Files) {
            config.identity.dir = Some(dir.join(secrets::SVIDS));
        }
    }

    config.guests.root = Some(params.guest_root.to_owned());
    config.guests.host_port = Some(params.ports.host);
    config.guests.guest_port = Some(params.ports.guest);

    // Override any bind address copied from the shared configuration.
    config.resolver.bind = params.address.map(|address| DnsSource::Address(address.into()));
    config
}

#[cfg(test)]
mod tests {
    use toml::Table;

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
    fn serves_metrics_on_own_address() {
        for (listen, expected) in [("10.64.99.2:9464", "10.64.99.130:9464"), ("127.0.0.1:9464", "127.0.0.1:9464")] {
            let table = render_table(&format!("metrics.listen = '{listen}'")).unwrap();
            assert_eq!(table["metrics"]["listen"].as_str(), Some(expected));
        }
    }

    #[test]
    fn detects_path_without_tenant() {
        assert!(!ignores_tenant(TEMPLATE) && ignores_tenant(&format!("{TEMPLATE}dir = '/secrets/{{workload}}'")));
    }

    #[test]
    fn rejects_invalid_template() {
        assert!(render_table("[node").is_err());
        let error = render_table("node = 1").unwrap_err();
        assert!(matches!(error, TemplateError::Invalid(PartialConfigError::NotATable(name)) if name == "node"));
    }
}
