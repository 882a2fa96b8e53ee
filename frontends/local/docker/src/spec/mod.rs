//! Translates the body of `POST /containers/create`, without access to files, variables or the node.

pub(crate) mod json;
mod labels;
mod mounts;
mod support;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use bollard_stubs::models::{
    ContainerConfig, EndpointSettings, HealthConfig, HostConfig, NetworkingConfig, RestartPolicyNameEnum,
};
use nova_local::compat::{self, Ignored, SettingError};
use nova_local_api::{PublishedPort, WorkloadSpec};
use nova_model::RestartPolicy;
use nova_proto::container::ContainerOptions;
use nova_proto::spec::{GuestSpec, HealthcheckSpec};
use serde::Deserialize;
use serde_json::{Value, json};

pub(crate) use self::labels::NovaLabels;
pub(crate) use self::mounts::check_volume_driver;
use crate::error::{ApiError, FieldContext, Result};

/// The kernel's default for `CpuPeriod`, in microseconds.
const DEFAULT_CPU_PERIOD: u64 = 100_000;
const NANOS_PER_MILLI: u64 = 1_000_000;

/// A request to create a container.
pub struct ContainerRequest {
    /// The requested settings, without names, access or networks. Mounts and addresses have not been checked.
    pub workload: WorkloadSpec,
    /// The settings that have no effect.
    pub warnings: Vec<String>,
    pub(crate) config: ContainerConfig,
    pub(crate) host: HostConfig,
    pub(crate) nova_labels: NovaLabels,
    /// The networks to join, by name or ID.
    pub(crate) endpoints: BTreeMap<String, EndpointSettings>,
}

impl ContainerRequest {
    /// Parses a JSON body.
    ///
    /// # Errors
    /// Fails if it is malformed, or has a setting that nova refuses or does not know.
    pub fn parse(body: &[u8]) -> Result<Self> {
        let body: Value = json::parse(body)?;
        let config = ContainerConfig::deserialize(&body).field("invalid request")?;

        let mut warnings = Vec::new();
        let host = host_config(&body["HostConfig"], &mut warnings)?;
        let endpoints = endpoints(&body, &host, &mut warnings)?;

        let mut workload = WorkloadSpec {
            image_name: config.image.clone().unwrap_or_default(),
            labels: config.labels.clone().into_iter().flatten().collect(),
            guest: guest(&config, &host, &mut warnings)?,
            published: published_ports(&host, &mut warnings).field("PortBindings")?,
            auto_remove: host.auto_remove == Some(true),
            is_offline: config.network_disabled == Some(true),
            ..WorkloadSpec::default()
        };

        // Like an image's `EXPOSE`, this is only a declaration unless the port is published.
        for ports in config.exposed_ports.iter().flatten().filter(|ports| !compat::is_udp(ports)) {
            for port in compat::parse_exposed(ports).field("ExposedPorts")? {
                workload.expose(port);
            }
            compat::check(&workload).map_err(ApiError::invalid)?;
        }

        let nova_labels = NovaLabels::parse(&workload.labels)?;
        Ok(Self { workload, warnings, config, host, nova_labels, endpoints })
    }
}

fn host_config(sent: &Value, warnings: &mut Vec<String>) -> Result<HostConfig> {
    support::check(sent, warnings)?;

    let host = Option::<HostConfig>::deserialize(sent).field("HostConfig")?.unwrap_or_default();
    match json::find_dropped(sent, &json!(host)) {
        Some(key) => Err(ApiError::field(key, support::UNKNOWN)),
        None => Ok(host),
    }
}

fn endpoints(
    body: &Value,
    host: &HostConfig,
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<String, EndpointSettings>> {
    let config: NetworkingConfig = json::parse(body["NetworkingConfig"].to_string().as_bytes())?;
    let mut endpoints: BTreeMap<_, _> = config.endpoints_config.into_iter().flatten().collect();

    match host.network_mode.as_deref() {
        None | Some("" | "default") if !endpoints.is_empty() => {}
        None | Some("") => _ = endpoints.insert("default".to_owned(), EndpointSettings::default()),
        Some(network) => _ = endpoints.entry(network.to_owned()).or_default(),
    }

    let addresses: Vec<_> = endpoints.values().map(|it| json!([it.ipam_config, it.mac_address])).collect();
    if addresses.iter().chain([&body["MacAddress"]]).any(json::is_set) {
        warnings.push("IP and MAC addresses have no effect: containers reach each other by name".to_owned());
    }

    Ok(endpoints)
}

fn guest(config: &ContainerConfig, host: &HostConfig, warnings: &mut Vec<String>) -> Result<GuestSpec> {
    // In the API, unlike on a command line, `NAME` without a value copies nothing.
    let variables = config.env.iter().flatten().filter_map(|entry| entry.split_once('='));

    Ok(GuestSpec {
        command: config.cmd.clone().unwrap_or_default(),
        entrypoint: config.entrypoint.clone().map(|words| if words == [""] { Vec::new() } else { words }),
        env: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        workdir: non_empty(&config.working_dir),
        user: non_empty(&config.user),
        tty: config.tty == Some(true),
        stdin: config.open_stdin == Some(true),
        stop_signal: non_empty(&config.stop_signal),
        healthcheck: config.healthcheck.as_ref().map(healthcheck),
        memory_mib: memory_mib(host.memory),
        restart: restart_policy(host).map(|policy| policy.to_string()),
        mounts: mounts::translate(host, config.volumes.as_deref().unwrap_or_default())?,
        options: options(config, host, warnings)?,
        ..GuestSpec::default()
    })
}

fn options(config: &ContainerConfig, host: &HostConfig, warnings: &mut Vec<String>) -> Result<ContainerOptions> {
    let nano_cpus = positive(host.nano_cpus).map(|nanos| nanos.div_ceil(NANOS_PER_MILLI));
    let mut options = ContainerOptions {
        hostnames: non_empty(&config.hostname).into_iter().collect(),
        read_only: host.readonly_rootfs == Some(true),
        stop_timeout_s: config.stop_timeout.map(u64::try_from).transpose().field("StopTimeout")?,
        millicpus: nano_cpus.into_iter().chain(millicpus(host.cpu_quota, host.cpu_period)).min(),
        pids_limit: positive(host.pids_limit),
        init: host.init == Some(true),
        cap_add: parse_all(&host.cap_add, compat::parse_capability).field("CapAdd")?,
        cap_drop: parse_all(&host.cap_drop, compat::parse_capability).field("CapDrop")?,
        extra_hosts: parse_all(&host.extra_hosts, compat::parse_extra_host).field("ExtraHosts")?,
        group_add: host.group_add.clone().unwrap_or_default(),
        sysctls: host.sysctls.clone().into_iter().flatten().collect(),
        shm_size: positive(host.shm_size),
        ..ContainerOptions::default()
    };

    for limit in host.ulimits.iter().flatten() {
        let name = limit.name.as_deref().unwrap_or_default();
        options.ulimits.push(compat::ulimit(name, limit.soft.unwrap_or(0), limit.hard.unwrap_or(0)).field("Ulimits")?);
    }
    for option in host.security_opt.iter().flatten() {
        if let Some(reason) = compat::apply_security_option(&mut options, option).field("SecurityOpt")? {
            warnings.push(format!("SecurityOpt {option} {reason}"));
        }
    }
    if non_empty(&config.domainname).is_some() {
        warnings.push("Domainname has no effect: make it part of Hostname".to_owned());
    }

    Ok(options)
}

fn published_ports(host: &HostConfig, warnings: &mut Vec<String>) -> Result<Vec<PublishedPort>, SettingError> {
    let mut ports = Vec::new();
    for (port, bindings) in host.port_bindings.iter().flatten() {
        if compat::is_udp(port) {
            warnings.push(format!("PortBindings {port:?} {}", Ignored::InboundUdp));
            continue;
        }

        for binding in bindings.iter().flatten() {
            let [target] = &compat::parse_exposed(port)?[..] else {
                return Err(SettingError::Invalid(format!("{port:?} is not one port: bind each separately")));
            };
            let ip = non_empty(&binding.host_ip).as_deref().map(compat::parse_host_ip).transpose()?;
            let number = compat::parse_host_port(binding.host_port.as_deref().unwrap_or_default())?;

            let listen = SocketAddr::new(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), number);
            ports.push(PublishedPort { listen, target: target.port });
        }
    }

    Ok(ports)
}

fn healthcheck(config: &HealthConfig) -> HealthcheckSpec {
    let millis = |nanos| positive(nanos).map(|nanos| nanos.div_ceil(NANOS_PER_MILLI));
    HealthcheckSpec {
        test: config.test.clone().unwrap_or_default(),
        interval_ms: millis(config.interval),
        timeout_ms: millis(config.timeout),
        start_period_ms: millis(config.start_period),
        retries: positive(config.retries),
    }
}

fn restart_policy(host: &HostConfig) -> Option<RestartPolicy> {
    let policy = host.restart_policy.as_ref()?;
    let retries = positive(policy.maximum_retry_count).map(|count| u32::try_from(count).unwrap_or(u32::MAX));

    match policy.name? {
        RestartPolicyNameEnum::EMPTY | RestartPolicyNameEnum::NO => None,
        RestartPolicyNameEnum::ON_FAILURE => Some(RestartPolicy::OnFailure(retries)),
        RestartPolicyNameEnum::ALWAYS => Some(RestartPolicy::Always),
        RestartPolicyNameEnum::UNLESS_STOPPED => Some(RestartPolicy::UnlessStopped),
    }
}

/// Converts a limit in bytes. Docker's 0 means no limit, which becomes the ceiling's.
pub(crate) fn memory_mib(bytes: Option<i64>) -> Option<u64> {
    Some(positive(bytes)?.div_ceil(1 << 20))
}

/// Converts a CFS quota and period.
pub(crate) fn millicpus(quota: Option<i64>, period: Option<i64>) -> Option<u64> {
    Some(positive(quota)?.saturating_mul(1000).div_ceil(positive(period).unwrap_or(DEFAULT_CPU_PERIOD)))
}

pub(crate) fn non_empty(text: &Option<String>) -> Option<String> {
    text.clone().filter(|text| !text.is_empty())
}

fn positive(number: Option<i64>) -> Option<u64> {
    number.filter(|number| *number > 0).map(i64::unsigned_abs)
}

fn parse_all<T>(
    list: &Option<Vec<String>>,
    parse: fn(&str) -> Result<T, SettingError>,
) -> Result<Vec<T>, SettingError> {
    list.iter().flatten().map(|text| parse(text)).collect()
}
