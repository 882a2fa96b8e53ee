//! The networks of a service. All are local to the project.

use nova_local::compat::Refusal;
use nova_local::names;
use nova_local_api::{NetworkMembership, WorkloadSpec};

use crate::file::document::Node;

const DEFAULT: &str = "default";

/// Applies the `networks` and `network_mode` of a service, whose `ports` have been read.
pub(crate) fn configure(service: &Node<'_>, project: &str, workload: &mut WorkloadSpec) {
    let mode = service.get("network_mode");
    let networks = service.get("networks");
    let entries = networks.entries();

    match mode.non_empty().as_deref() {
        None if entries.is_empty() => join(DEFAULT, &networks.get(DEFAULT), project, workload),
        None => {
            for (key, node) in &entries {
                join(key, node, project, workload);
            }
        }
        Some("host") => mode.report(Refusal::HostNetwork),
        Some(other) if other.contains(':') => mode.report(Refusal::SharedNamespace),
        Some(_) if !entries.is_empty() => mode.report("it conflicts with `networks`; remove one of them"),
        Some("none") => workload.is_offline = true,
        Some(name) => match find_declared(service, project, name) {
            Some(key) => join(&key, &networks.get(&key), project, workload),
            None => _ = workload.networks.insert(name.to_owned(), NetworkMembership::default()),
        },
    }

    if (workload.is_offline || workload.is_internal()) && !workload.published.is_empty() {
        service.get("ports").warn("not published, as under Docker; add a network that is not internal");
        workload.published.clear();
    }
}

/// Returns the key of the top-level network that a `network_mode` names.
fn find_declared(service: &Node<'_>, project: &str, name: &str) -> Option<String> {
    for (key, definition) in service.document.root().get("networks").entries() {
        let full_name = definition.get("name").non_empty().unwrap_or_else(|| format!("{project}_{key}"));
        if name == key || name == full_name {
            return Some(key.to_owned());
        }
    }

    None
}

fn join(key: &str, node: &Node<'_>, project: &str, workload: &mut WorkloadSpec) {
    let section = node.document.root().get("networks");
    if key != DEFAULT && section.value.get(key).is_none() {
        return node.report("declare it in the top-level `networks`");
    }

    let definition = section.get(key);
    let mut membership = read_definition(&definition);
    for (key, field) in node.fields() {
        match key {
            "aliases" => membership.aliases.extend(field.parse_items(names::parse_alias)),
            "ipv4_address" | "ipv6_address" | "link_local_ips" => field.warn("no effect; call the service by name"),
            "priority" | "gw_priority" | "interface_name" | "driver_opts" => {
                field.warn("no effect without a network device")
            }
            _ => field.reject(key),
        }
    }

    let name = definition.get("name").non_empty().or_else(|| definition.get("external").get("name").non_empty());
    let is_builtin = name.is_some() || definition.is_external();
    match name.as_deref().unwrap_or(key) {
        "host" if is_builtin => definition.report(Refusal::HostNetwork),
        "none" if is_builtin => workload.is_offline = true,
        // `docker compose config` spells out the default name.
        name if name == format!("{project}_{key}") => _ = workload.networks.insert(key.to_owned(), membership),
        name => _ = workload.networks.insert(name.to_owned(), membership),
    }
}

fn read_definition(definition: &Node<'_>) -> NetworkMembership {
    if definition.is_external() {
        definition
            .warn("connects only this project; to call another, add SERVICE.PROJECT.local.nova to `x-nova.allow`");
    }

    let mut membership = NetworkMembership::default();
    for (key, field) in definition.fields() {
        match key {
            "name" | "external" | "attachable" | "enable_ipv4" => {}
            "internal" => membership.is_internal |= field.is_true(),
            "ipam" | "enable_ipv6" if !field.is_set() => {}
            "ipam" | "enable_ipv6" => field.warn("no effect; services call each other by name"),
            "driver" => match field.non_empty().as_deref() {
                None | Some("bridge" | "overlay" | "default") => {}
                Some("host" | "macvlan" | "ipvlan") => field.report(Refusal::HostNetwork),
                Some(_) => field.report("network plugins are not supported; use `bridge`"),
            },
            "driver_opts" => read_driver_options(&field, &mut membership),
            _ => field.reject(key),
        }
    }

    membership
}

fn read_driver_options(options: &Node<'_>, membership: &mut NetworkMembership) {
    for (key, option) in options.entries() {
        match key {
            "com.docker.network.bridge.enable_icc" => membership.is_inbound_only = !option.is_true(),
            _ => option.warn("no effect; there is no bridge, and external traffic needs a grant"),
        }
    }
}
