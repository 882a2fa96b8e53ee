//! Generates the supervisors' configuration files.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use nova_supervisor_config::file::{ConfigFile, HostServiceEntry, IdentitySourceKind, RouteMode, SectionName};
use nova_supervisor_config::{Deployment, DnsSource, Mode, PartialConfig};

use crate::context::{ClusterDns, HostService, Options};
use crate::files;
use crate::paths::{self, INSTANCES, SUPERVISOR_UID};

/// Selects a pod's registration entry in SPIRE.
const POD_SELECTOR: &str = "k8s:pod-uid:{pod_uid}";
/// Sections of the extra configuration that hold keys for other workloads, or a port that instances cannot share.
const SHARED_ONLY: [SectionName; 3] = [SectionName::Certificates, SectionName::Interception, SectionName::Metrics];
const DNS_PORT: u16 = 53;

/// Returns the configuration file of a shared supervisor, or the template of dedicated ones.
pub(crate) fn path(instance: Option<&str>) -> PathBuf {
    Path::new(paths::CONFIG).join(format!("supervisor-{}.toml", instance.unwrap_or("dedicated")))
}

/// Writes the configuration files, and creates the directories that the supervisors' sandboxes need at startup.
pub(crate) fn write_all(options: &Options, dns: &ClusterDns) -> anyhow::Result<()> {
    for (slot, instance) in (0..).zip(INSTANCES) {
        files::create_dir(&Path::new(paths::RUN).join(instance), 0o700, Some(SUPERVISOR_UID))?;
        files::create_state_dir(&paths::instance_state(instance), SUPERVISOR_UID)?;
        write(Some(instance), &shared(options, dns, slot, instance)?)?;
    }

    files::create_dir(nova_daemon::files::parent_dir(&paths::bundle(None)), 0o755, None)?;
    write(None, &dedicated(options, dns)?)
}

fn write(instance: Option<&str>, config: &PartialConfig) -> anyhow::Result<()> {
    files::write(&path(instance), config.to_string().as_bytes(), 0o644, None)?;
    Ok(())
}

fn shared(options: &Options, dns: &ClusterDns, slot: u8, instance: &str) -> anyhow::Result<PartialConfig> {
    let mut config = common(options, dns);
    config.node.slot = Some(slot);
    config.node.uid = Some(SUPERVISOR_UID);
    config.node.gid = Some(SUPERVISOR_UID);

    config.endpoints.control = Some(paths::CONTROL_SOCKET.into());
    config.policy.bundle = Some(paths::bundle(None));
    config.credentials.dir = Some(secret("credentials"));
    match options.spire_socket {
        Some(_) => config.identity.socket = Some(secret("identity.sock")),
        None => config.identity.dir = Some(secret("svids")),
    }

    let state = paths::instance_state(instance);
    config.policy.store = Some(state.join("store"));
    config.audit.file = Some(state.join("audit.jsonl"));
    config.admin.socket = Some(paths::admin_socket(instance));

    Ok(options.extra_config.clone().with_defaults(&config)?)
}

/// Builds the template that `nova_agent` completes for each workload, with the paths of its SVIDs and credentials.
fn dedicated(options: &Options, dns: &ClusterDns) -> anyhow::Result<PartialConfig> {
    let mut config = common(options, dns);
    config.policy.bundle = Some(paths::bundle(Some(&paths::dedicated_name("{tenant}", "{workload}"))));

    let mut extra = options.extra_config.clone();
    for section in SHARED_ONLY {
        extra.remove(section);
    }

    Ok(extra.with_defaults(&config)?)
}

fn common(options: &Options, dns: &ClusterDns) -> ConfigFile {
    let mut config = ConfigFile::default();
    config.node.id = Some(options.node.clone());
    config.node.mode = Some(Mode::Production);
    config.node.deployment = Some(Deployment::Kubernetes);
    config.policy.keys = Some(secret("keys.json"));
    config.guests.root = Some(paths::GUESTS.into());
    config.guests.vsock = Some(options.kata);
    config.audit.retain_bytes = Some(crate::logs::AUDIT_RETAIN_BYTES.into());
    config.host_services.extend(options.host_services.iter().map(host_service));

    config.identity.trust_domain = Some(options.trust_domain.clone());
    if options.spire_socket.is_some() {
        config.identity.source = Some(IdentitySourceKind::Spire);
        config.identity.selectors = Some(vec![POD_SELECTOR.to_owned()]);
    } else {
        config.identity.source = Some(IdentitySourceKind::Files);
    }

    // nova-cni adds the routes.
    config.routes.mode = Some(RouteMode::None);

    config.resolver.servers = Some(dns.servers.iter().map(|ip| SocketAddr::new(*ip, DNS_PORT)).collect());
    // The supervisors' network namespace has no address of its own.
    config.resolver.bind = Some(DnsSource::Workload);
    config
}

fn host_service(service: &HostService) -> HostServiceEntry {
    HostServiceEntry { name: service.name.clone(), address: service.address }
}

fn secret(name: &str) -> PathBuf {
    Path::new(paths::SECRETS).join(name)
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};
    use nova_supervisor_config::Config;
    use toml::Table;

    use super::*;

    fn options(flag: &str) -> Options {
        let args = ["run", "--node=node-1", "--namespace=nova", "--trust-domain=prod.example", flag];
        let matches = Options::augment_args(clap::Command::new("run")).get_matches_from(args);
        Options::from_arg_matches(&matches).unwrap()
    }

    #[test]
    fn generates_valid_config() {
        let dns = ClusterDns { servers: vec![[10, 96, 0, 10].into()], domains: Default::default() };
        for flag in ["--spire-socket=/run/spire.sock", "--host-service=dns=169.254.20.10:53"] {
            let config = shared(&options(flag), &dns, 1, "b").unwrap();
            Config::parse(&config.to_string(), &path(Some("b"))).unwrap();
        }
    }

    #[test]
    fn extra_config_sets_audit_budget() {
        let options = options("--extra-config=audit.bytes_per_hour = 20_000_000_000");
        let dns = ClusterDns { servers: Vec::new(), domains: Default::default() };

        for config in [shared(&options, &dns, 1, "b"), dedicated(&options, &dns)] {
            let table: Table = config.unwrap().to_string().parse().unwrap();
            assert_eq!(table["audit"]["bytes_per_hour"].as_integer(), Some(20_000_000_000));
            assert!(table["audit"].get("retain_bytes").is_some());
        }
    }

    #[test]
    fn extra_config_reaches_dedicated_supervisors_without_keys() {
        let options = options("--extra-config=[node]\nworkers = 3\n[interception]\nkey = '/etc/ca.key'");

        let dns = ClusterDns { servers: Vec::new(), domains: Default::default() };
        let shared: Table = shared(&options, &dns, 1, "b").unwrap().to_string().parse().unwrap();
        let dedicated: Table = dedicated(&options, &dns).unwrap().to_string().parse().unwrap();
        for table in [&shared, &dedicated] {
            assert_eq!((&table["node"]["workers"], &table["node"]["id"]), (&3.into(), &"node-1".into()));
        }

        assert!(shared.contains_key("interception") && !dedicated.contains_key("interception"));
    }
}
