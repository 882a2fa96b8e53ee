//! Selects the Unix socket that a pod serves on: the one in its annotation, or else in an EndpointPolicy of a Service
//! that selects the pod. Of several policies, the one whose name sorts first applies.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use nova_model::spec::{PodSpec, VolumeSpec};
use nova_proto::uds::{self, ANNOTATION, DRIVER};
use serde_json::json;

use super::info::PodInfo;
use crate::rejection::ValidationError;
use crate::sockets::policy::EndpointPolicy;
use crate::sockets::socket_file;
use crate::writes::{Write, ready_condition};

/// The EndpointPolicies of one namespace, and their effect on its pods.
#[derive(Default)]
pub(crate) struct SocketPolicies {
    /// The valid policies, sorted by name.
    attached: Vec<AttachedPolicy>,
    /// The first problem of each policy that has one, by name.
    problems: BTreeMap<String, Problem>,
}

struct AttachedPolicy {
    name: String,
    /// The selector of the Service. It is not empty.
    selector: BTreeMap<String, String>,
    /// `<volume>/<file>`
    request: String,
}

/// The reason that a policy does not apply to all the pods that it targets.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error(transparent)]
    Invalid(ValidationError),
    #[error("Service {0} does not exist or has no selector; create it, or correct spec.targetRef.name")]
    TargetNotFound(String),
    #[error("EndpointPolicy {winner} also applies to pod {pod}, and takes precedence; remove one of them")]
    Conflicted { winner: String, pod: String },
    #[error("pod {pod} is still served on its TCP ports, because {cause}")]
    VolumeMismatch { pod: String, cause: ValidationError },
}

impl SocketPolicies {
    /// Attaches `policies`, which must be sorted by name, to their Services.
    pub(crate) fn new<'a>(policies: impl Iterator<Item = &'a EndpointPolicy>, services: &[&Service]) -> Self {
        let mut result = Self::default();
        for policy in policies {
            match AttachedPolicy::new(policy, services) {
                Ok(attached) => result.attached.push(attached),
                Err(problem) => _ = result.problems.insert(policy.name_any(), problem),
            }
        }
        result
    }

    /// Adds the pod's socket volume to `spec`, and points all ports at its socket, if it has one.
    ///
    /// # Errors
    /// Fails if the annotation is invalid. A policy that does not fit the pod only gets a problem in its status.
    pub(super) fn apply(&mut self, pod: &PodInfo, spec: &mut PodSpec) -> Result<(), ValidationError> {
        let file = match pod.annotations.get(ANNOTATION) {
            Some(request) => Some(socket_file(&format!("annotation {ANNOTATION}"), request, &pod.volumes, DRIVER)?),
            None => self.select(pod),
        };
        for port in &mut spec.ports {
            port.target_unix.clone_from(&file);
        }

        // The driver refuses a second volume, so such a pod never starts.
        if let Some(uds::Volume { name, .. }) = pod.volumes.iter().find(|volume| volume.is_csi) {
            spec.volumes = vec![VolumeSpec { name: name.clone(), csi: true }];
        }
        Ok(())
    }

    /// Returns the file name of the socket that the policies give to `pod`, and records their problems.
    fn select(&mut self, pod: &PodInfo) -> Option<String> {
        let mut candidates = self.attached.iter().filter(|policy| policy.selects(pod));
        let winner = candidates.next()?;

        for loser in candidates.filter(|policy| policy.request != winner.request) {
            let problem = Problem::Conflicted { winner: winner.name.clone(), pod: pod.name.clone() };
            self.problems.entry(loser.name.clone()).or_insert(problem);
        }

        match socket_file("spec.udsSocket", &winner.request, &pod.volumes, DRIVER) {
            Ok(file) => Some(file),
            Err(cause) => {
                let problem = Problem::VolumeMismatch { pod: pod.name.clone(), cause };
                self.problems.entry(winner.name.clone()).or_insert(problem);
                None
            }
        }
    }

    /// Returns the update of the policy's status, unless it is current.
    pub(crate) fn status_update(&self, policy: &EndpointPolicy) -> Option<Write> {
        let problem = self.problems.get(&policy.name_any());
        let (reason, message) = match problem {
            Some(problem) => (problem.reason(), problem.to_string()),
            None => ("Active", format!("applies to the Service's nova pods without the annotation {ANNOTATION}")),
        };

        let previous = &policy.status.conditions;
        let ready = ready_condition(&policy.metadata, previous, problem.is_none(), reason, &message);
        if previous.contains(&ready) {
            return None;
        }
        Some(Write::status(policy, &json!({"conditions": [ready]}), &ready, previous))
    }
}

impl AttachedPolicy {
    fn new(policy: &EndpointPolicy, services: &[&Service]) -> Result<Self, Problem> {
        let delivery = policy.validate().map_err(Problem::Invalid)?;

        let service = services.iter().find(|service| service.metadata.name.as_deref() == Some(delivery.service));
        let selector = service.and_then(|service| service.spec.as_ref()?.selector.clone()).unwrap_or_default();
        if selector.is_empty() {
            return Err(Problem::TargetNotFound(delivery.service.to_owned()));
        }

        Ok(Self { name: policy.name_any(), selector, request: delivery.socket.to_owned() })
    }

    fn selects(&self, pod: &PodInfo) -> bool {
        self.selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
    }
}

impl Problem {
    /// Returns the reason of the `Ready` condition.
    fn reason(&self) -> &'static str {
        match self {
            Self::Invalid(_) => "Invalid",
            Self::TargetNotFound(_) => "TargetNotFound",
            Self::Conflicted { .. } => "Conflicted",
            Self::VolumeMismatch { .. } => "VolumeMismatch",
        }
    }
}

#[cfg(test)]
mod tests {
    use nova_model::spec::PortSpec;

    use super::*;

    /// Attaches policies, given as name, Service and socket, in a namespace with the Service `web`.
    fn attach(rows: &[[&str; 3]]) -> SocketPolicies {
        let mut policies = Vec::new();
        for [name, service, socket] in rows {
            let spec = json!({"targetRef": {"kind": "Service", "name": service}, "udsSocket": socket});
            policies.push(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap());
        }

        let service = json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}}});
        SocketPolicies::new(policies.iter(), &[&serde_json::from_value(service).unwrap()])
    }

    fn target(policies: &mut SocketPolicies, app: &str, annotation: Option<&str>) -> Result<String, ValidationError> {
        let volumes = [("tmp", false), ("uds", true)].map(|(name, is_csi)| uds::Volume { name: name.into(), is_csi });
        let pod = PodInfo {
            labels: [("app".to_owned(), app.to_owned())].into(),
            annotations: annotation.map(|request| (ANNOTATION.to_owned(), request.to_owned())).into_iter().collect(),
            volumes: volumes.into(),
            ..PodInfo::default()
        };

        let mut spec = PodSpec { ports: vec![PortSpec::default(); 2], ..PodSpec::default() };
        policies.apply(&pod, &mut spec)?;
        assert_eq!(json!(spec.volumes), json!([{"name": "uds", "csi": true}]));
        assert_eq!(spec.ports[0].target_unix, spec.ports[1].target_unix);
        Ok(spec.ports.remove(0).target_unix.unwrap_or("TCP".to_owned()))
    }

    fn reasons(policies: &SocketPolicies) -> Vec<[&str; 2]> {
        policies.problems.iter().map(|(name, problem)| [name.as_str(), problem.reason()]).collect()
    }

    #[test]
    fn annotation_precedes_first_policy() {
        let mut policies = attach(&[["a", "web", "uds/a"], ["b", "web", "uds/b"], ["c", "web", "uds/a"]]);
        assert_eq!(target(&mut policies, "web", Some("uds/own")).unwrap(), "own");
        assert_eq!(target(&mut policies, "web", None).unwrap(), "a");
        assert_eq!(target(&mut policies, "db", None).unwrap(), "TCP");
        assert_eq!(reasons(&policies), [["b", "Conflicted"]]);
    }

    #[test]
    fn unusable_policy_leaves_tcp() {
        let mut policies = attach(&[["a", "web", "uds/mesh.sock"], ["b", "db", "uds/b"], ["c", "web", "tmp/c"]]);
        assert_eq!(target(&mut policies, "web", None).unwrap(), "TCP");
        assert_eq!(reasons(&policies), [["a", "Invalid"], ["b", "TargetNotFound"], ["c", "VolumeMismatch"]]);
    }

    #[test]
    fn unusable_annotation_rejects_pod() {
        for request in ["app.sock", "tmp/app.sock", "none/app.sock", "uds/mesh.sock", "uds/a b", "uds/../x"] {
            assert!(target(&mut attach(&[]), "web", Some(request)).is_err(), "{request}");
        }
    }
}
