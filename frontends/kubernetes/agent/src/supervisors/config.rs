//! Generates the supervisors' configuration files.

use std::path::{Path, PathBuf};

use toml::{Table, toml};

use crate::context::{ClusterDns, HostService, Options};
use crate::files;
use crate::paths::{self, INSTANCES, SUPERVISOR_UID};
use crate::tables::merge;

/// Selects a pod's registration entry in SPIRE.
const POD_SELECTOR: &str = "k8s:pod-uid:{pod_uid}";
/// Sections of the extra configuration that hold keys for other workloads, or a port that instances cannot share.
const SHARED_ONLY: [&str; 3] = ["certificates", "interception", "metrics"];

/// Returns the configuration file of a shared supervisor, or the template of dedicated ones.
pub(crate) fn path(instance: Option<&str>) -> PathBuf {
    Path::new(paths::CONFIG).join(format!("supervisor-{}.toml", instance.unwrap_or("dedicated")))
}

/// Writes the configuration files, and creates the directories that the supervisors' sandboxes need at startup.
pub(crate) fn write_all(options: &Options, dns: &ClusterDns) -> anyhow::Result<()> {
    for (slot, instance) in (0..).zip(INSTANCES) {
        files::create_dir(&Path::new(paths::RUN).join(instance), 0o700, Some(SUPERVISOR_UID))?;
        files::create_dir(&paths::instance_state(instance), 0o700, Some(SUPERVISOR_UID))?;
        write(Some(instance), &shared(options, dns, slot, instance))?;
    }

    files::create_dir(nova_daemon::files::parent_dir(&paths::bundle(None)), 0o755, None)?;
    write(None, &dedicated(options, dns))
}

fn write(instance: Option<&str>, table: &Table) -> anyhow::Result<()> {
    files::write(&path(instance), table.to_string().as_bytes(), 0o644, None)?;
    Ok(())
}

fn shared(options: &Options, dns: &ClusterDns, slot: u32, instance: &str) -> Table {
    let state = paths::instance_state(instance);
    let identity = match &options.spire_socket {
        Some(_) => toml! { source = "spire" socket = (secret("identity.sock")) selectors = (POD_SELECTOR) },
        None => toml! { source = "files" dir = (secret("svids")) },
    };

    let mut table = toml! {
        node = { slot = (slot), uid = (SUPERVISOR_UID), gid = (SUPERVISOR_UID) }
        endpoints = { control = (paths::CONTROL_SOCKET) }
        policy = { bundle = (text(&paths::bundle(None))), store = (text(&state.join("store"))) }
        identity = (identity)
        credentials = { dir = (secret("credentials")) }
        audit = { file = (text(&state.join("audit.jsonl"))) }
        admin = { socket = (text(&paths::admin_socket(instance))) }
    };

    merge(&mut table, common(options, dns));
    merge(&mut table, options.extra_config.clone());
    table
}

/// Builds the template that `nova_agent` completes for each workload, with the paths of its SVIDs and credentials.
fn dedicated(options: &Options, dns: &ClusterDns) -> Table {
    let bundle = text(&paths::bundle(Some(&paths::dedicated_name("{tenant}", "{workload}"))));
    let identity = match options.spire_socket {
        Some(_) => toml! { source = "spire" selectors = (POD_SELECTOR) },
        None => toml! { source = "files" },
    };

    let mut table = toml! {
        policy = { bundle = (bundle) }
        identity = (identity)
    };

    let mut extra = options.extra_config.clone();
    extra.retain(|section, _| !SHARED_ONLY.contains(&section));
    merge(&mut table, common(options, dns));
    merge(&mut table, extra);
    table
}

fn common(options: &Options, dns: &ClusterDns) -> Table {
    let servers: Vec<String> = dns.servers.iter().map(ToString::to_string).collect();
    let host_services: Vec<Table> = options.host_services.iter().map(host_service).collect();
    toml! {
        host_services = (host_services)
        node = { id = (options.node.as_str()), mode = "production" }
        policy = { keys = (secret("keys.json")) }
        identity = { trust_domain = (options.trust_domain.as_str()) }
        guests = { root = (paths::GUESTS), vsock = (options.kata) }
        audit = { retain_bytes = (crate::logs::AUDIT_RETAIN_BYTES) }
        // nova-cni adds the routes.
        routes = { mode = "none" }
        // The supervisors' network namespace has no address of its own.
        resolver = { servers = (servers), bind = "workload" }
    }
}

fn host_service(HostService { name, address }: &HostService) -> Table {
    toml! { name = (name.as_str()) address = (address.to_string()) }
}

fn secret(name: &str) -> String {
    text(&Path::new(paths::SECRETS).join(name))
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    #[test]
    fn extra_config_reaches_dedicated_supervisors_without_keys() {
        let extra = "--extra-config=[node]\nworkers = 3\n[interception]\nkey = '/etc/ca.key'";
        let args = ["run", "--node=node-1", "--namespace=nova", "--trust-domain=prod.example", extra];
        let matches = Options::augment_args(clap::Command::new("run")).get_matches_from(args);
        let options = Options::from_arg_matches(&matches).unwrap();

        let dns = ClusterDns { servers: Vec::new(), domain: "cluster.local".to_owned() };
        let shared = shared(&options, &dns, 1, "b");
        let dedicated = dedicated(&options, &dns);
        for table in [&shared, &dedicated] {
            assert_eq!((&table["node"]["workers"], &table["node"]["id"]), (&3.into(), &"node-1".into()));
        }

        assert!(shared.contains_key("interception") && !dedicated.contains_key("interception"));
    }
}
