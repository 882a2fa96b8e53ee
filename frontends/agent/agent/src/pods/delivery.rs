//! Selects the container Unix socket that supervisors deliver to, and reports why a requested one is unusable. The
//! rules are in `nova_proto::uds`.
//!
//! - A container with a usable socket gets the `uds` backend at `<root>/<pod uid>/<file>`.
//! - Any other container is reached on its ports, through a relay in the pod that is started externally.
//! - A guest ignores socket policies, since its sockets live in its own kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use nova_proto::uds::{self, UdsRejectReason};
use serde::{Deserialize, Serialize};

use crate::lock;
use crate::placement::Placement;

/// The outcome of a socket request made by a pod or by its workload's policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketStatus {
    /// The requested socket, as `<volume>/<file>`.
    pub requested: String,
    /// Name of the requesting policy, or empty if the pod made the request.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub policy: String,
    /// Path of the socket, if supervisors deliver to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathBuf>,
    /// Reason code, if the request was rejected.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Remedy for a rejected request.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub remedy: String,
}

/// Resolves socket requests on this node and counts rejections.
#[derive(Debug, Default)]
pub struct SocketDelivery {
    /// Parent of the per-pod socket directories, or `None` if socket delivery is disabled.
    root: Option<PathBuf>,
    rejections: Mutex<Rejections>,
}

/// Rejection counters. A pod counts once per reason, however often its endpoint is rebuilt.
#[derive(Debug, Default)]
struct Rejections {
    counted: BTreeSet<(String, UdsRejectReason)>,
    counts: BTreeMap<UdsRejectReason, u64>,
}

impl SocketStatus {
    /// Returns the file name of the socket that supervisors deliver to.
    pub fn file(&self) -> Option<String> {
        self.path.as_deref().and_then(Path::file_name).map(|name| name.to_string_lossy().into_owned())
    }

    /// Returns a human-readable explanation if the request was rejected.
    pub(crate) fn rejection_message(&self) -> Option<String> {
        let Self { requested, path, reason, remedy, .. } = self;
        if path.is_some() {
            return None;
        }
        Some(format!("not delivering to socket {requested}: {reason}; {remedy}"))
    }
}

impl SocketDelivery {
    /// Creates a resolver for sockets under `root`.
    pub fn new(root: Option<PathBuf>) -> Self {
        Self { root, rejections: Mutex::default() }
    }

    /// Resolves the placement's socket request, if it has one. A rejection is counted and logged once.
    pub(crate) fn resolve(&self, placement: &Placement) -> Option<SocketStatus> {
        let (policy, requested) = placement.requested_socket()?;
        let status = SocketStatus { requested, policy, path: None, reason: String::new(), remedy: String::new() };
        Some(match self.socket_path(placement, &status.requested) {
            Ok(path) => SocketStatus { path: Some(path), ..status },
            Err(reason) => {
                self.record_rejection(placement.pod_uid(), reason, &status.requested);
                SocketStatus { reason: reason.to_string(), remedy: remedy(reason).to_owned(), ..status }
            }
        })
    }

    fn socket_path(&self, placement: &Placement, requested: &str) -> Result<PathBuf, UdsRejectReason> {
        if !placement.uses_host_sockets() {
            return Err(UdsRejectReason::RuntimeMismatch);
        }
        let root = self.root.as_deref().ok_or(UdsRejectReason::Disabled)?;
        uds::resolve(root, Some(&placement.endpoint.pod_uid), &placement.socket.volumes, requested)
    }

    fn record_rejection(&self, pod_uid: &str, reason: UdsRejectReason, requested: &str) {
        let mut rejections = lock(&self.rejections);
        if rejections.counted.insert((pod_uid.to_owned(), reason)) {
            *rejections.counts.entry(reason).or_default() += 1;
            tracing::warn!(pod = pod_uid, %reason, requested, "rejected socket request: {}", remedy(reason));
        }
    }

    /// Forgets a removed pod, so that a later pod with the same UID is counted again.
    pub(crate) fn forget(&self, pod_uid: &str) {
        lock(&self.rejections).counted.retain(|(uid, _)| uid != pod_uid);
    }

    /// Returns the number of pods rejected so far for each reason, including zeros.
    pub(crate) fn rejection_counts(&self) -> BTreeMap<String, u64> {
        let rejections = lock(&self.rejections);
        let mut counts = BTreeMap::new();
        for reason in UdsRejectReason::ALL {
            let count = rejections.counts.get(&reason).copied().unwrap_or(0);
            counts.insert(reason.to_string(), count);
        }
        counts
    }
}

fn remedy(reason: UdsRejectReason) -> &'static str {
    match reason {
        UdsRejectReason::Disabled => {
            "start the agent with --uds-root set to the root directory of the socket CSI driver"
        }
        UdsRejectReason::MultipleVolumes => "give the pod only one volume of the CSI driver",
        UdsRejectReason::NoUid => "include the pod's uid in its placement",
        UdsRejectReason::BadRequest | UdsRejectReason::BadFile => "use <volume>/<file>, each a single path component",
        UdsRejectReason::VolumeNotDeclared => "list the pod's volumes in its placement, and name one of them",
        UdsRejectReason::NotCsi => "provision the volume with the socket CSI driver",
        UdsRejectReason::PathTooLong => "give the socket a shorter name",
        UdsRejectReason::RuntimeMismatch => "use a socket inside the guest: set target_unix on each port",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::placement::load::parse;

    const ROOT: &str = "/run/aether/uds";
    const UID: &str = "0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c";
    const POLICY: &str = "socket_policies: [{name: all, workload_id: a, uds_socket: uds/policy.sock}]\n";
    const VOLUMES: &str = "    volumes: [{name: tmp}, {name: uds, csi: true}]\n";

    fn make_placement(header: &str, class: &str, target: &str, extra: &str) -> Placement {
        let text = format!(
            "{header}endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: {UID}\n    workload_ip: 10.64.3.21\n    ports: \
             [{{name: https, port: 443, {target}, mode: mtls, protocol: http}}]\n    guest: {{runtime_class: {class}, command: [x]}}\n{extra}"
        );
        parse("p.yaml", &text, None, None).unwrap().remove(0)
    }

    fn delivered(file: &str) -> (Option<PathBuf>, String) {
        (Some(Path::new(ROOT).join(UID).join(file)), String::new())
    }

    fn outcome(delivery: &SocketDelivery, placement: &Placement) -> Option<(Option<PathBuf>, String)> {
        delivery.resolve(placement).map(|status| (status.path, status.reason))
    }

    #[test]
    fn falls_back_to_policy_then_ports() {
        let delivery = SocketDelivery::new(Some(ROOT.into()));
        let explicit = format!("{VOLUMES}    uds_socket: uds/own.sock\n");

        let container = |header, extra: &str| make_placement(header, "external", "target_port: 8080", extra);
        let steps = [container(POLICY, &explicit), container(POLICY, VOLUMES), container("", VOLUMES)];
        let expected = [Some(delivered("own.sock")), Some(delivered("policy.sock")), None];
        for (placement, expected) in steps.iter().zip(expected) {
            assert_eq!(outcome(&delivery, placement), expected);
        }

        // A new generation is needed to close connections to the old socket.
        assert!(steps[0].needs_restart(&steps[1]) && steps[1].needs_restart(&steps[2]));
        assert_eq!(delivery.rejection_counts().values().sum::<u64>(), 0);
    }

    #[test]
    fn runtime_class_selects_delivery() {
        let delivery = SocketDelivery::new(Some(ROOT.into()));
        let [container, guest] =
            ["external", "nova-runtime"].map(|class| make_placement("", class, "target_unix: app.sock", VOLUMES));
        assert_eq!(outcome(&delivery, &container), Some(delivered("app.sock")));
        assert_eq!(outcome(&delivery, &guest), None, "the relay delivers to it");
        assert_eq!(guest.ingress_targets(), [nova_model::PortTarget::Socket("app.sock".into())]);
    }

    #[test]
    fn rejects_socket_policy_for_guest() {
        let delivery = SocketDelivery::new(Some(ROOT.into()));
        let guest = make_placement(POLICY, "nova-runtime", "target_port: 8080", "");
        let status = delivery.resolve(&guest).unwrap();
        assert_eq!((status.reason.as_str(), status.policy.as_str(), status.file()), ("runtime_mismatch", "all", None));
        assert!(status.remedy.contains("target_unix"), "{}", status.remedy);
        let without = make_placement("", "nova-runtime", "target_port: 8080", "");
        assert!(!guest.needs_restart(&without), "a socket policy must not restart a guest");
    }

    #[test]
    fn counts_each_rejected_pod_once() {
        let delivery = SocketDelivery::new(None);
        let pod = make_placement("", "external", "target_unix: app.sock", VOLUMES);
        for _ in 0..100 {
            assert_eq!(outcome(&delivery, &pod), Some((None, "disabled".to_owned())));
        }

        let counts = delivery.rejection_counts();
        assert_eq!((counts["disabled"], counts["not_csi"], counts.len()), (1, 0, UdsRejectReason::ALL.len()));

        delivery.forget(UID);
        let _another_pod = delivery.resolve(&pod);
        assert_eq!(delivery.rejection_counts()["disabled"], 2);
    }

    #[test]
    fn resolves_socket_from_stored_placement() {
        let delivery = SocketDelivery::new(Some(ROOT.into()));
        let pod = make_placement(POLICY, "external", "target_port: 8080", VOLUMES);
        let mut record = json!(pod);
        let restored = Placement::deserialize(&record).unwrap();
        assert_eq!((&restored, outcome(&delivery, &restored)), (&pod, Some(delivered("policy.sock"))));

        record["pod"].as_object_mut().unwrap().remove("volumes");
        let older = Placement::deserialize(&record).unwrap();
        assert_eq!(outcome(&delivery, &older), Some((None, "volume_not_declared".to_owned())));
    }

    #[test]
    fn docs_have_valid_example_and_reasons() {
        let guide = include_str!("../../../../../docs/node/host-apps.md");
        let mut examples = guide.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
        let example = examples.find(|text| text.contains("runtime_class: external")).unwrap();
        let placement = parse("host-apps.md", example, None, None).unwrap().remove(0);
        assert_eq!(outcome(&SocketDelivery::new(Some(ROOT.into())), &placement), Some(delivered("app.sock")));

        let page = include_str!("../../../../../docs/reference/sockets.md");

        // A placement always has a uid.
        for reason in UdsRejectReason::ALL.into_iter().filter(|reason| *reason != UdsRejectReason::NoUid) {
            assert!(page.contains(&format!("`{reason}`")), "{reason} is not in docs/reference/sockets.md");
        }
    }
}
