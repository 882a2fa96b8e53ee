//! Describes containers in Docker's terms.

use std::collections::HashMap;

use bollard_stubs::models::{
    ContainerConfig, ContainerInspectResponse, ContainerState, ContainerSummary, ContainerSummaryHostConfig,
    ContainerSummaryNetworkSettings, Health, HealthStatusEnum, HostConfig, MountPoint, NetworkSettings, PortBinding,
    PortMap, PortSummary, PortSummaryTypeEnum,
};
use nova_agent::console::ContainerStatus;
use nova_local_api::State;
use nova_proto::spec::MountSpec;

use crate::server::Server;
use crate::state::Container;
use crate::time;

/// The exit code that Docker reports for a container that it has lost.
pub(crate) const EXIT_LOST: u8 = 255;
/// Exit code of a process that was killed by `SIGKILL`.
pub(crate) const EXIT_KILLED: u8 = 137;

pub(crate) fn inspect(server: &Server, container: &Container) -> ContainerInspectResponse {
    let Container { record, workload, status } = container;
    let mut command = command(&record.config).into_iter();
    let network_settings = NetworkSettings {
        ports: Some(port_map(container)),
        networks: Some(record.networks.clone()),
        ..NetworkSettings::default()
    };

    ContainerInspectResponse {
        id: Some(record.id.clone()),
        name: Some(format!("/{}", record.name)),
        created: Some(time::rfc3339(workload.created_at)),
        path: command.next(),
        args: Some(command.collect()),
        state: Some(state(server, container)),
        image: Some(record.image.to_string()),
        restart_count: Some(status.restart_count.into()),
        platform: Some("linux".to_owned()),
        config: Some(record.config.clone()),
        host_config: Some(host_config(container)),
        mounts: Some(mounts(server, container)),
        network_settings: Some(network_settings),
        ..ContainerInspectResponse::default()
    }
}

pub(crate) fn summary(server: &Server, container: &Container) -> ContainerSummary {
    let Container { record, workload, status } = container;
    let ports = workload.published.iter().map(|port| PortSummary {
        ip: Some(port.listen.ip().to_string()),
        private_port: port.target,
        public_port: Some(port.listen.port()),
        typ: Some(PortSummaryTypeEnum::TCP),
    });

    ContainerSummary {
        id: Some(record.id.clone()),
        names: Some(vec![format!("/{}", record.name)]),
        image: record.config.image.clone(),
        image_id: Some(record.image.to_string()),
        command: Some(command(&record.config).join(" ")),
        created: Some(time::unix_seconds(workload.created_at)),
        ports: Some(ports.collect()),
        labels: Some(record.labels()),
        state: state_name(&status.state).parse().ok(),
        status: Some(describe(container)),
        host_config: Some(ContainerSummaryHostConfig {
            network_mode: record.host.network_mode.clone(),
            annotations: None,
        }),
        network_settings: Some(ContainerSummaryNetworkSettings { networks: Some(record.networks.clone()) }),
        mounts: Some(mounts(server, container)),
        ..ContainerSummary::default()
    }
}

pub(crate) fn state_name(state: &State) -> &'static str {
    match state {
        State::Created => "created",
        State::Starting | State::Running { .. } => "running",
        State::Restarting { .. } => "restarting",
        State::Exited { .. } | State::Stopped | State::Failed { .. } => "exited",
    }
}

/// Returns the exit code of the latest boot, if that has ended.
pub(crate) fn exit_code(state: &State) -> Option<u8> {
    match state {
        State::Created | State::Starting | State::Running { .. } => None,
        State::Restarting { exit_code } => Some(exit_code.unwrap_or(EXIT_LOST)),
        State::Exited { exit_code, .. } => Some(*exit_code),
        State::Stopped => Some(EXIT_KILLED),
        State::Failed { .. } => Some(EXIT_LOST),
    }
}

/// Returns `None` if the container has no health check.
pub(crate) fn health(container: &Container) -> Option<HealthStatusEnum> {
    let test = container.record.config.healthcheck.as_ref()?.test.as_ref()?;
    if test.first()? == "NONE" {
        return None;
    }

    Some(match container.status.state {
        State::Created | State::Starting | State::Running { is_healthy: None, .. } => HealthStatusEnum::STARTING,
        State::Running { is_healthy: Some(true), .. } => HealthStatusEnum::HEALTHY,
        _ => HealthStatusEnum::UNHEALTHY,
    })
}

pub(crate) fn command(config: &ContainerConfig) -> Vec<String> {
    config.entrypoint.iter().chain(&config.cmd).flatten().cloned().collect()
}

pub(crate) fn mounts(server: &Server, container: &Container) -> Vec<MountPoint> {
    container.workload.guest.mounts.iter().map(|mount| mount_point(server, mount)).collect()
}

/// Returns the clients' name for one of the node's volumes.
pub(crate) fn volume_name<'a>(server: &Server, name: &'a str) -> &'a str {
    name.strip_prefix(&format!("{}.", server.project)).unwrap_or(name)
}

fn mount_point(server: &Server, mount: &MountSpec) -> MountPoint {
    let volume = mount.volume.as_deref().map(|name| volume_name(server, name));
    let (kind, propagation) = match (volume, &mount.host_path) {
        (Some(_), _) => ("volume", ""),
        (_, Some(_)) => ("bind", "rprivate"),
        _ => ("tmpfs", ""),
    };

    MountPoint {
        typ: Some(kind.to_owned()),
        name: volume.map(str::to_owned),
        source: Some(mount.host_path.clone().unwrap_or_default()),
        destination: Some(mount.target.clone()),
        driver: volume.map(|_| "local".to_owned()),
        mode: Some(if mount.read_only { "ro" } else { "rw" }.to_owned()),
        rw: Some(!mount.read_only),
        propagation: Some(propagation.to_owned()),
    }
}

fn state(server: &Server, container: &Container) -> ContainerState {
    let status = &container.status;
    let boot = ContainerStatus::read_or_explain(&server.dir(&container.record));
    let error = match &status.state {
        State::Failed { error } => Some(error.clone()),
        _ => status.problem.clone().or(boot.error),
    };

    ContainerState {
        status: state_name(&status.state).parse().ok(),
        running: Some(status.state.is_active()),
        paused: Some(false),
        restarting: Some(matches!(status.state, State::Restarting { .. })),
        oom_killed: Some(status.is_oom_killed),
        dead: Some(false),
        // A process in a microVM has no PID on the host.
        pid: Some(0),
        exit_code: Some(exit_code(&status.state).unwrap_or(0).into()),
        error: Some(error.unwrap_or_default()),
        started_at: Some(time::rfc3339_or_never(boot.started_at)),
        finished_at: Some(time::rfc3339_or_never(boot.finished_at)),
        health: health(container).map(|it| Health { status: Some(it), failing_streak: None, log: Some(Vec::new()) }),
    }
}

fn describe(container: &Container) -> String {
    let state = &container.status.state;
    let code = exit_code(state).unwrap_or(0);
    match (state, health(container)) {
        (State::Created, _) => "Created".to_owned(),
        (State::Starting, _) => "Starting".to_owned(),
        (State::Running { started_at, .. }, None) => format!("Up {}", time::age(*started_at)),
        (State::Running { started_at, .. }, Some(health)) => format!("Up {} ({health})", time::age(*started_at)),
        (State::Restarting { .. }, _) => format!("Restarting ({code})"),
        _ => format!("Exited ({code})"),
    }
}

/// Returns the requested settings, with the limits that are in force.
fn host_config(Container { record, workload, .. }: &Container) -> HostConfig {
    let guest = &workload.guest;
    let mut host = record.host.clone();
    host.memory = Some((guest.memory_mib.unwrap_or(0) << 20).cast_signed());
    host.nano_cpus = Some((guest.options.millicpus.unwrap_or(0) * 1_000_000).cast_signed());
    host.pids_limit = guest.options.pids_limit.map(u64::cast_signed);
    host.runtime = Some("crun".to_owned());

    // docker-py reads logs only with this driver.
    let log = host.log_config.get_or_insert_default();
    log.typ = Some("json-file".to_owned());
    log.config.get_or_insert_default();

    host
}

fn port_map(container: &Container) -> PortMap {
    let declared = container.record.config.exposed_ports.iter().flatten();
    let mut ports: HashMap<_, Option<Vec<_>>> = declared.map(|port| (port.clone(), None)).collect();

    for port in &container.workload.published {
        let binding = PortBinding {
            host_ip: Some(port.listen.ip().to_string()),
            host_port: Some(port.listen.port().to_string()),
        };
        ports.entry(format!("{}/tcp", port.target)).or_default().get_or_insert_default().push(binding);
    }

    ports
}
