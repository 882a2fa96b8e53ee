//! The keys of a service that set its privileges and limits.
//!
//! A restriction is enforced or refused. A privilege that is not given gets a warning, unless nothing works without it.

use nova_local::compat::{self, Ignored, Refusal};
use nova_model::spec::GuestSpec;
use nova_registry::{PlatformError, parse_platform};

use crate::file::document::Node;

/// The kernel's default for `cpu_period`, in microseconds.
const DEFAULT_CPU_PERIOD: f64 = 100_000.0;

/// Applies one key of `service`, or reports it.
pub(crate) fn apply(key: &str, service: &Node<'_>, guest: &mut GuestSpec) {
    let node = &service.get(key);
    let options = &mut guest.options;
    match key {
        "cap_add" => options.cap_add = node.parse_items(compat::parse_capability),
        "cap_drop" => options.cap_drop = node.parse_items(compat::parse_capability),
        "group_add" => options.group_add = node.texts(),
        "extra_hosts" => options.extra_hosts = node.parse_items(compat::parse_extra_host),
        "shm_size" => options.shm_size = node.parse(compat::parse_size),
        "sysctls" => options.sysctls = node.mapping(),
        "security_opt" => security_options(node, guest),
        "ulimits" => ulimits(node, guest),
        "pids_limit" => limit("pids", node, guest),
        "mem_limit" => limit("memory", node, guest),
        "cpus" => limit("cpus", node, guest),
        "cpu_quota" => cpu_quota(node, &service.get("cpu_period"), guest),
        "cpu_period" => {}
        "blkio_config" => block_io(node),
        "pid" | "ipc" | "uts" | "userns_mode" | "cgroup" => _ = node.parse(compat::check_namespace),
        "platform" => _ = node.parse(platform),
        "runtime" => runtime(node),
        _ => unsupported(key, node),
    }
}

/// Applies `deploy`, except for `replicas`.
pub(crate) fn deploy(node: &Node<'_>, guest: &mut GuestSpec) {
    for (key, field) in node.fields().iter().filter(|(_, field)| field.is_set()) {
        match *key {
            "replicas" | "mode" => {}
            "resources" => resources(field, guest),
            "restart_policy" => restart_policy(field, guest),
            "placement" | "update_config" | "rollback_config" | "endpoint_mode" | "labels" => {
                field.warn("no effect outside Docker Swarm");
            }
            _ => field.reject(key),
        }
    }
}

/// Accepts the spellings of the host's platform.
pub(crate) fn platform(text: &str) -> Result<(), PlatformError> {
    let text = text.to_ascii_lowercase().replace("x86_64", "amd64").replace("aarch64", "arm64");
    match text.split('/').collect::<Vec<_>>()[..] {
        ["linux"] => Ok(()),
        [architecture] | ["linux", architecture, ..] => parse_platform(&format!("linux/{architecture}")).map(drop),
        _ => parse_platform(&text).map(drop),
    }
}

fn unsupported(key: &str, node: &Node<'_>) {
    let outcome = match key {
        "privileged" => Err(Refusal::Privileged),
        "devices" | "device_cgroup_rules" | "gpus" => Err(Refusal::Devices),
        "use_api_socket" => Err(Refusal::DockerSocket),
        // Here, 0 is a CPU.
        "cpuset" if node.non_empty().is_some() => return node.report(Refusal::CpuSet),
        "cpuset" => return,
        "storage_opt" => Err(Refusal::StorageLimit),
        "cgroup_parent" => Err(Refusal::CgroupParent),
        "dns" | "dns_search" | "dns_opt" => Ok(Ignored::Dns),
        "cpu_shares" => Ok(Ignored::Weight),
        "mem_reservation" => Ok(Ignored::MemoryReservation),
        "memswap_limit" | "mem_swappiness" => Ok(Ignored::Swap),
        "oom_kill_disable" | "oom_score_adj" => Ok(Ignored::Oom),
        "logging" => Ok(Ignored::Logging),
        _ => return node.reject(key),
    };

    if node.is_set()
        && let Some(ignored) = node.check(outcome)
    {
        node.warn(ignored);
    }
}

/// Applies a resource limit. Of two for one resource, the lower holds.
fn limit(resource: &str, node: &Node<'_>, guest: &mut GuestSpec) {
    match resource {
        "pids" => lower(&mut guest.options.pids_limit, node.parse(compat::parse_pids_limit)),
        _ if !node.is_set() => {}
        "memory" => lower(&mut guest.memory_mib, node.parse(compat::parse_memory)),
        "cpus" => lower(&mut guest.options.millicpus, node.parse(compat::parse_cpus)),
        _ => node.reject(resource),
    }
}

/// 0 stands for no limit.
fn lower(limit: &mut Option<u64>, other: Option<u64>) {
    *limit = limit.iter().copied().chain(other).min_by_key(|value| (*value == 0, *value));
}

fn cpu_quota(node: &Node<'_>, period: &Node<'_>, guest: &mut GuestSpec) {
    let Some(quota) = node.parse(str::parse::<f64>).filter(|quota| *quota > 0.0) else { return };
    let period = period.parse(str::parse::<f64>).filter(|period| *period > 0.0).unwrap_or(DEFAULT_CPU_PERIOD);
    lower(&mut guest.options.millicpus, node.check(compat::parse_cpus(&(quota / period).to_string())));
}

fn resources(node: &Node<'_>, guest: &mut GuestSpec) {
    let [limits, reservations] = node.only(["limits", "reservations"]);
    for (resource, field) in limits.fields() {
        limit(resource, &field, guest);
    }

    for (resource, field) in reservations.fields().iter().filter(|(_, field)| field.is_set()) {
        match *resource {
            "devices" | "generic_resources" => field.report(Refusal::Devices),
            _ => reservations.warn("no effect; nothing is reserved"),
        }
    }
}

fn restart_policy(node: &Node<'_>, guest: &mut GuestSpec) {
    let [condition, attempts, delay, window] = node.only(["condition", "max_attempts", "delay", "window"]);
    if delay.is_set() || window.is_set() {
        node.warn("`delay` and `window` have no effect outside Docker Swarm");
    }

    let attempts = attempts.parse(str::parse::<u32>).filter(|count| *count > 0);
    guest.restart = match (condition.non_empty().as_deref(), attempts) {
        (Some("none" | "no"), _) => None,
        (_, Some(attempts)) => Some(format!("on-failure:{attempts}")),
        (None | Some("any"), None) => Some("always".to_owned()),
        (Some(policy), None) => Some(policy.to_owned()),
    };
}

fn security_options(node: &Node<'_>, guest: &mut GuestSpec) {
    for item in node.items() {
        if let Some(Some(ignored)) = item.parse(|text| compat::apply_security_option(&mut guest.options, text)) {
            item.warn(ignored);
        }
    }
}

fn ulimits(node: &Node<'_>, guest: &mut GuestSpec) {
    for (name, entry) in node.fields() {
        // `docker compose config` prints a limit of 0 as an empty mapping.
        let bounds =
            if entry.value.is_object() { entry.only(["soft", "hard"]) } else { [entry.clone(), entry.clone()] };
        let [soft, hard] = bounds.map(|bound| bound.parse(str::parse).unwrap_or(0));
        guest.options.ulimits.extend(entry.check(compat::ulimit(name, soft, hard)));
    }
}

fn block_io(node: &Node<'_>) {
    for (key, field) in node.fields() {
        match key {
            "weight" | "weight_device" => field.warn(Ignored::Weight),
            _ => field.report(Refusal::IoLimit),
        }
    }
}

fn runtime(node: &Node<'_>) {
    match node.non_empty().as_deref() {
        None | Some("runc" | "crun") => {}
        Some("nvidia") => node.report(Refusal::Devices),
        Some(_) => node.report("other runtimes are not supported; remove it, or use `x-nova.isolation`"),
    }
}
