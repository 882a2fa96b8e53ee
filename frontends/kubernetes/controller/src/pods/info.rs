//! The fields of a pod that the controller needs. Status updates change none of them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use kube::api::ObjectMeta;
use nova_kube_api::names;
use nova_proto::uds;

use super::probes;

const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// A pod that has not finished. A terminating pod counts until it is gone, because it still serves and calls out.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PodInfo {
    pub(crate) uid: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Empty until the pod is scheduled.
    pub(crate) node: String,
    pub(crate) service_account: String,
    pub(crate) runtime_class: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// The `nova.io/` annotations, and the request for a Unix socket.
    pub(crate) annotations: BTreeMap<String, String>,
    /// Init containers, then regular and ephemeral ones.
    pub(crate) containers: Vec<ContainerInfo>,
    pub(crate) volumes: Vec<uds::Volume>,
    /// Whether the pod has been deleted, and is in its grace period.
    pub(crate) is_terminating: bool,
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct ContainerInfo {
    pub(crate) name: String,
    pub(crate) image: String,
    /// The number and name of each TCP port.
    pub(crate) ports: Vec<(u16, Option<String>)>,
    /// Whether a probe or hook would escape a syscall profile.
    pub(crate) has_unconfined_command: bool,
    /// The probes that the supervisors run.
    pub(crate) probes: Vec<String>,
}

impl PodInfo {
    /// Returns `None` for a mirror pod, which any kubelet can create in any namespace.
    pub(crate) fn trim(Pod { metadata, spec, .. }: Pod) -> Option<Self> {
        let spec = spec?;
        if Self::is_mirror(&metadata) {
            return None;
        }

        let mut annotations = metadata.annotations.unwrap_or_default();
        annotations.retain(|key, _| key.starts_with("nova.io/") || key == uds::ANNOTATION);

        let containers = spec.init_containers.into_iter().flatten().chain(spec.containers);
        // They can have neither ports nor probes and hooks.
        let ephemeral = spec.ephemeral_containers.into_iter().flatten();
        let containers =
            containers.chain(ephemeral.map(|it| Container { name: it.name, image: it.image, ..Default::default() }));

        let pod = Self {
            uid: metadata.uid?,
            namespace: metadata.namespace?,
            name: metadata.name?,
            node: spec.node_name.unwrap_or_default(),
            service_account: spec.service_account_name.filter(|name| !name.is_empty())?,
            runtime_class: spec.runtime_class_name.unwrap_or_default(),
            labels: metadata.labels.unwrap_or_default(),
            annotations,
            containers: containers.map(ContainerInfo::new).collect(),
            volumes: spec.volumes.into_iter().flatten().map(trim_volume).collect(),
            is_terminating: metadata.deletion_timestamp.is_some(),
        };

        Some(if pod.is_nova() { pod } else { pod.into_ordinary() })
    }

    /// Keeps only what decides which Services select the pod, and the workload and ports that it would have in nova.
    fn into_ordinary(self) -> Self {
        let ports = self.containers.into_iter().flat_map(|container| container.ports).collect();
        let containers = vec![ContainerInfo { ports, ..ContainerInfo::default() }];
        Self { labels: self.labels, service_account: self.service_account, containers, ..Self::default() }
    }

    pub(crate) fn is_mirror(metadata: &ObjectMeta) -> bool {
        metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(MIRROR_ANNOTATION))
    }

    pub(crate) fn is_nova(&self) -> bool {
        names::is_nova_class(&self.runtime_class)
    }
}

impl ContainerInfo {
    fn new(container: Container) -> Self {
        let declared = probes::declared(&container);
        let Container { name, image, ports, startup_probe, readiness_probe, liveness_probe, lifecycle, .. } = container;

        let probes = [startup_probe, readiness_probe, liveness_probe].into_iter().flatten().map(|probe| probe.exec);
        let hooks = lifecycle.into_iter().flat_map(|hooks| [hooks.post_start, hooks.pre_stop]).flatten();
        let mut commands = probes.chain(hooks.map(|hook| hook.exec)).filter_map(|exec| exec?.command);
        let has_unconfined_command = commands.any(|command| !names::is_confined_command(&command));

        let tcp = ports.into_iter().flatten().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
        let ports = tcp.filter_map(|port| Some((port.container_port.try_into().ok()?, port.name))).collect();

        Self { name, image: image.unwrap_or_default(), ports, has_unconfined_command, probes: declared }
    }
}

fn trim_volume(Volume { name, csi, .. }: Volume) -> uds::Volume {
    uds::Volume { name, is_csi: csi.is_some_and(|csi| csi.driver == uds::DRIVER) }
}
