//! What is wrong with a pod that wants a socket.

use std::collections::BTreeMap;
use std::path::Path;

use nova_proto::ids::PodUid;
use nova_proto::uds::{self, ANNOTATION, MANAGED, ROOT, UID_LEN};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::meta::Metadata;
use crate::refusal::{Reason, Refusal};

/// What a site may call differently.
#[derive(Debug, Clone)]
pub struct Site {
    /// The CSI driver whose volumes have the sockets.
    pub driver: String,
    /// Runtime classes whose pods are virtual machines.
    pub machines: Vec<String>,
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
    pub fn judge(&self, site: &Site) -> Result<(), Refusal> {
        if self.metadata.labels.get(MANAGED).is_none_or(|value| value != "true") {
            return Ok(());
        }
        let request = self.metadata.annotations.get(ANNOTATION).map(String::as_str);
        let carriers: Vec<_> =
            self.spec.volumes.iter().filter_map(|volume| Some((volume, volume.carrier(site)?))).collect();
        if let Some(class) = self.spec.runtime_class_name.as_ref().filter(|class| site.machines.contains(class)) {
            return judge_in_machine(class, request, carriers.first().map(|(volume, _)| *volume), site);
        }
        if let [(first, _), (second, _), ..] = carriers.as_slice() {
            let Site { driver, .. } = site;
            let problem = format!(
                "volumes {:?} and {:?} are both of {driver}, but all sockets of a pod are in one folder; keep one of them",
                first.name, second.name
            );
            return Err(Refusal::new(Reason::Socket(uds::Reason::MultipleVolumes), problem));
        }
        if let Some(request) = request {
            self.judge_request(request, site)?;
        }
        carriers.first().map_or(Ok(()), |(volume, csi)| self.judge_carrier(&volume.name, csi, site))
    }

    /// The rule that the node's agent goes by, with a uid that is as long as any.
    fn judge_request(&self, request: &str, site: &Site) -> Result<(), Refusal> {
        let declared =
            |volume: &Volume| uds::Volume { name: volume.name.clone(), is_carrier: volume.carrier(site).is_some() };
        let volumes: Vec<_> = self.spec.volumes.iter().map(declared).collect();
        let uid = PodUid::new("0".repeat(UID_LEN)).ok();
        uds::resolve(Path::new(ROOT), uid.as_ref(), &volumes, request)
            .map(drop)
            .map_err(|reason| Refusal::of_request(&format!("annotation {ANNOTATION}"), request, reason, &site.driver))
    }

    /// What the driver would refuse when the pod starts.
    fn judge_carrier(&self, name: &str, csi: &Csi, site: &Site) -> Result<(), Refusal> {
        let Site { driver, .. } = site;
        if self.spec.security_context.fs_group.is_none() {
            let problem = format!(
                "volume {name:?} is of {driver}, but the pod has no group for it; set spec.securityContext.fsGroup, and the app \
                 and the mesh can use the socket"
            );
            return Err(Refusal::new(Reason::NoFsGroup, problem));
        }
        if let Some(option) = csi.unknown_option() {
            let problem = format!("volume {name:?} is of {driver}, which has no {option}; remove that");
            return Err(Refusal::new(Reason::VolumeOptions, problem));
        }
        for container in self.spec.init_containers.iter().chain(&self.spec.containers) {
            let is_part = |mount: &Mount| !mount.sub_path.is_empty() || !mount.sub_path_expr.is_empty();
            if container.volume_mounts.iter().any(|mount| mount.name == name && is_part(mount)) {
                let problem = format!(
                    "container {:?} mounts a subPath of volume {name:?}, but a socket must be in the volume itself; mount it whole",
                    container.name
                );
                return Err(Refusal::new(Reason::SubPath, problem));
            }
        }
        Ok(())
    }
}

impl Volume {
    /// Its options, if the driver makes it.
    fn carrier(&self, site: &Site) -> Option<&Csi> {
        self.csi.as_ref().filter(|csi| csi.driver == site.driver)
    }
}

impl Csi {
    fn unknown_option(&self) -> Option<&'static str> {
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
fn judge_in_machine(class: &str, request: Option<&str>, carrier: Option<&Volume>, site: &Site) -> Result<(), Refusal> {
    let what = match (request, carrier) {
        (Some(_), _) => format!("annotation {ANNOTATION}"),
        (None, Some(volume)) => format!("volume {:?} of {}", volume.name, site.driver),
        (None, None) => return Ok(()),
    };
    let problem = format!(
        "a pod of runtime class {class:?} is a machine of its own, and no socket of the node leads into it; remove {what}, and name \
         the socket on the pod's ports: target_unix"
    );
    Err(Refusal::new(Reason::Socket(uds::Reason::RuntimeMismatch), problem))
}
