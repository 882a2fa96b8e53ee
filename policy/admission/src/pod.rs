//! What is wrong with a pod that wants a socket.

use std::collections::BTreeMap;
use std::path::Path;

use nova_proto::ids::PodUid;
use nova_proto::uds::{self, ANNOTATION, MANAGED_LABEL, ROOT, UID_LEN};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::meta::Metadata;
use crate::refusal::{RejectReason, Rejection};

/// What a site may call differently.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// The CSI driver whose volumes have the sockets.
    pub driver: String,
    /// Runtime classes whose pods are virtual machines.
    pub vm_runtime_classes: Vec<String>,
}

/// A pod, as far as it is judged.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    /// Its metadata.
    pub metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    volumes: Vec<Volume>,
    security_context: SecurityContext,
    runtime_class_name: Option<String>,
    init_containers: Vec<Container>,
    containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SecurityContext {
    fs_group: Option<i64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Volume {
    name: String,
    csi: Option<Csi>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Csi {
    driver: String,
    read_only: Option<bool>,
    fs_type: Option<String>,
    volume_attributes: BTreeMap<String, IgnoredAny>,
    node_publish_secret_ref: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    name: String,
    volume_mounts: Vec<Mount>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Mount {
    name: String,
    sub_path: String,
    sub_path_expr: String,
}

impl Pod {
    /// Says whether a node could deliver to the socket that this pod wants. A pod outside of the mesh is not looked at.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn validate(&self, cluster: &ClusterConfig) -> Result<(), Rejection> {
        if self.metadata.labels.get(MANAGED_LABEL).is_none_or(|value| value != "true") {
            return Ok(());
        }
        let request = self.metadata.annotations.get(ANNOTATION).map(String::as_str);
        let socket_volumes: Vec<_> =
            self.spec.volumes.iter().filter_map(|volume| Some((volume, volume.socket_csi(cluster)?))).collect();
        if let Some(class) = self.spec.runtime_class_name.as_ref().filter(|class| cluster.vm_runtime_classes.contains(class)) {
            return validate_vm_pod(class, request, socket_volumes.first().map(|(volume, _)| *volume), cluster);
        }
        if let [(first, _), (second, _), ..] = socket_volumes.as_slice() {
            let ClusterConfig { driver, .. } = cluster;
            let message = format!(
                "volumes {:?} and {:?} are both of {driver}, but all sockets of a pod are in one folder; keep one of them",
                first.name, second.name
            );
            return Err(Rejection::new(RejectReason::Socket(uds::UdsRejectReason::MultipleVolumes), message));
        }
        if let Some(request) = request {
            self.validate_request(request, cluster)?;
        }
        socket_volumes.first().map_or(Ok(()), |(volume, csi)| self.validate_volume(&volume.name, csi, cluster))
    }

    /// The rule that the node's agent goes by, with a uid that is as long as any.
    fn validate_request(&self, request: &str, cluster: &ClusterConfig) -> Result<(), Rejection> {
        let to_uds_volume =
            |volume: &Volume| uds::Volume { name: volume.name.clone(), is_csi: volume.socket_csi(cluster).is_some() };
        let volumes: Vec<_> = self.spec.volumes.iter().map(to_uds_volume).collect();
        let uid = PodUid::new("0".repeat(UID_LEN)).ok();
        uds::resolve(Path::new(ROOT), uid.as_ref(), &volumes, request)
            .map(drop)
            .map_err(|reason| Rejection::for_request(&format!("annotation {ANNOTATION}"), request, reason, &cluster.driver))
    }

    /// What the driver would refuse when the pod starts.
    fn validate_volume(&self, name: &str, csi: &Csi, cluster: &ClusterConfig) -> Result<(), Rejection> {
        let ClusterConfig { driver, .. } = cluster;
        if self.spec.security_context.fs_group.is_none() {
            let message = format!(
                "volume {name:?} is of {driver}, but the pod has no group for it; set spec.securityContext.fsGroup, and the app \
                 and the mesh can use the socket"
            );
            return Err(Rejection::new(RejectReason::NoFsGroup, message));
        }
        if let Some(option) = csi.unsupported_option() {
            let message = format!("volume {name:?} is of {driver}, which has no {option}; remove that");
            return Err(Rejection::new(RejectReason::VolumeOptions, message));
        }
        for container in self.spec.init_containers.iter().chain(&self.spec.containers) {
            let has_sub_path = |mount: &Mount| !mount.sub_path.is_empty() || !mount.sub_path_expr.is_empty();
            if container.volume_mounts.iter().any(|mount| mount.name == name && has_sub_path(mount)) {
                let message = format!(
                    "container {:?} mounts a subPath of volume {name:?}, but a socket must be in the volume itself; mount it whole",
                    container.name
                );
                return Err(Rejection::new(RejectReason::SubPath, message));
            }
        }
        Ok(())
    }
}

impl Volume {
    /// Its options, if the driver makes it.
    fn socket_csi(&self, cluster: &ClusterConfig) -> Option<&Csi> {
        self.csi.as_ref().filter(|csi| csi.driver == cluster.driver)
    }
}

impl Csi {
    fn unsupported_option(&self) -> Option<&'static str> {
        let is_set = [
            ("readOnly", self.read_only == Some(true)),
            ("fsType", self.fs_type.as_ref().is_some_and(|kind| !kind.is_empty())),
            ("volumeAttributes", !self.volume_attributes.is_empty()),
            ("nodePublishSecretRef", self.node_publish_secret_ref.is_some()),
        ];
        is_set.into_iter().find_map(|(option, is_set)| is_set.then_some(option))
    }
}

/// The sockets of a machine are in its own kernel, so whatever asks for one of the node is refused.
fn validate_vm_pod(class: &str, request: Option<&str>, socket_volume: Option<&Volume>, cluster: &ClusterConfig) -> Result<(), Rejection> {
    let culprit = match (request, socket_volume) {
        (Some(_), _) => format!("annotation {ANNOTATION}"),
        (None, Some(volume)) => format!("volume {:?} of {}", volume.name, cluster.driver),
        (None, None) => return Ok(()),
    };
    let message = format!(
        "a pod of runtime class {class:?} is a machine of its own, and no socket of the node leads into it; remove {culprit}, and name \
         the socket on the pod's ports: target_unix"
    );
    Err(Rejection::new(RejectReason::Socket(uds::UdsRejectReason::RuntimeMismatch), message))
}
