//! Validates the Unix socket settings of a pod.

use std::collections::BTreeMap;

use nova_kube_api::names::is_nova_class;
use nova_proto::uds::{self, ANNOTATION, MANAGED_LABEL};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::meta::Metadata;
use crate::rejection::{RejectReason, ValidationError};
use crate::sockets::socket_file;

/// Cluster-specific names used in validation.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// Name of the CSI driver that provides socket volumes.
    pub driver: String,
    /// Runtime classes of VMs that another node agent serves. Only the chart's agent gives a VM a socket volume.
    pub vm_runtime_classes: Vec<String>,
}

/// The fields of a pod that are validated.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    /// Name, labels and annotations.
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
    /// Checks that a node could deliver to the pod's requested socket. Pods outside the mesh always pass.
    pub fn validate(&self, cluster: &ClusterConfig) -> Result<(), ValidationError> {
        let is_nova = self.spec.runtime_class_name.as_deref().is_some_and(is_nova_class);
        let is_labelled = self.metadata.labels.get(MANAGED_LABEL).is_some_and(|value| value == "true");
        if !is_nova && !is_labelled {
            return Ok(());
        }

        let request = self.metadata.annotations.get(ANNOTATION).map(String::as_str);
        let socket_volumes: Vec<_> =
            self.spec.volumes.iter().filter_map(|volume| Some((volume, volume.socket_csi(cluster)?))).collect();

        if let Some(class) = &self.spec.runtime_class_name
            && cluster.vm_runtime_classes.contains(class)
        {
            return validate_vm_pod(class, request, socket_volumes.first().map(|(volume, _)| *volume), cluster);
        }

        if let [(first, _), (second, _), ..] = socket_volumes.as_slice() {
            let ClusterConfig { driver, .. } = cluster;
            let message = format!(
                "volumes {:?} and {:?} both use {driver}, but a pod has only one socket directory; remove \
                 one of them",
                first.name, second.name
            );
            return Err(ValidationError::new(RejectReason::Socket(uds::UdsRejectReason::MultipleVolumes), message));
        }

        if let Some(request) = request {
            self.validate_request(request, cluster)?;
        }
        if let Some((volume, csi)) = socket_volumes.first() {
            self.validate_volume(&volume.name, csi, cluster)?;
        }
        Ok(())
    }

    fn validate_request(&self, request: &str, cluster: &ClusterConfig) -> Result<(), ValidationError> {
        let to_uds_volume =
            |volume: &Volume| uds::Volume { name: volume.name.clone(), is_csi: volume.socket_csi(cluster).is_some() };
        let volumes: Vec<_> = self.spec.volumes.iter().map(to_uds_volume).collect();
        socket_file(&format!("annotation {ANNOTATION}"), request, &volumes, &cluster.driver).map(drop)
    }

    /// Checks for settings that the CSI driver would reject at pod start.
    fn validate_volume(&self, name: &str, csi: &Csi, cluster: &ClusterConfig) -> Result<(), ValidationError> {
        let ClusterConfig { driver, .. } = cluster;
        if self.spec.security_context.fs_group.is_none() {
            let message = format!(
                "volume {name:?} uses {driver}, but the pod has no group for it; set \
                 spec.securityContext.fsGroup so that the app and the mesh can use the socket"
            );
            return Err(ValidationError::new(RejectReason::NoFsGroup, message));
        }

        if let Some(option) = csi.unsupported_option() {
            let message = format!("volume {name:?} uses {driver}, which does not support {option}; remove it");
            return Err(ValidationError::new(RejectReason::VolumeOptions, message));
        }

        for container in self.spec.init_containers.iter().chain(&self.spec.containers) {
            let has_sub_path = |mount: &Mount| !mount.sub_path.is_empty() || !mount.sub_path_expr.is_empty();
            if container.volume_mounts.iter().any(|mount| mount.name == name && has_sub_path(mount)) {
                let message = format!(
                    "container {:?} mounts a subPath of volume {name:?}, but the socket must be at the \
                     volume root; mount the whole volume",
                    container.name
                );
                return Err(ValidationError::new(RejectReason::SubPath, message));
            }
        }

        Ok(())
    }
}

impl Volume {
    /// Returns the volume's CSI options if it uses the socket driver.
    fn socket_csi(&self, cluster: &ClusterConfig) -> Option<&Csi> {
        self.csi.as_ref().filter(|csi| csi.driver == cluster.driver)
    }
}

impl Csi {
    fn unsupported_option(&self) -> Option<&'static str> {
        if self.read_only == Some(true) {
            Some("readOnly")
        } else if self.fs_type.as_ref().is_some_and(|kind| !kind.is_empty()) {
            Some("fsType")
        } else if !self.volume_attributes.is_empty() {
            Some("volumeAttributes")
        } else if self.node_publish_secret_ref.is_some() {
            Some("nodePublishSecretRef")
        } else {
            None
        }
    }
}

/// Rejects any request for a host socket, since a VM's sockets are in its own kernel.
fn validate_vm_pod(
    class: &str,
    request: Option<&str>,
    socket_volume: Option<&Volume>,
    cluster: &ClusterConfig,
) -> Result<(), ValidationError> {
    let culprit = match (request, socket_volume) {
        (Some(_), _) => format!("annotation {ANNOTATION}"),
        (None, Some(volume)) => format!("volume {:?} of {}", volume.name, cluster.driver),
        (None, None) => return Ok(()),
    };

    let message = format!(
        "a pod of runtime class {class:?} is a virtual machine and cannot use a host socket; remove \
         {culprit}, and set target_unix on the pod's ports instead"
    );
    Err(ValidationError::new(RejectReason::Socket(uds::UdsRejectReason::RuntimeMismatch), message))
}
