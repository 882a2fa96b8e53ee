//! Delivery to Unix sockets of containers: which one supervisors are told, and who hears why there is none. `nova_proto::uds` decides.
//!
//! ```text
//! container    a socket that can be had     backend `uds`: <root>/<pod uid>/<file>
//!              none, or one that cannot     as without: through a relay in the pod to its ports, which whoever runs it may start
//! any guest    what a policy asks for       as without: its sockets are in its own kernel
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use nova_proto::uds::{self, UdsRejectReason};
use serde::{Deserialize, Serialize};

use crate::placement::Placement;

/// What became of the socket that a pod, or the policy of its workload, asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketStatus {
    /// `<volume>/<file>`.
    pub asked: String,
    /// The policy that asks for it; empty: the pod itself.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub policy: String,
    /// The socket, if supervisors deliver to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathBuf>,
    /// Why they do not, as a word of the closed set.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// What to do about it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub remedy: String,
}

/// The node's part of delivery to sockets.
#[derive(Debug, Default)]
pub struct SocketDelivery {
    /// Folder of the pods' folders; none: nothing is delivered to sockets here.
    root: Option<PathBuf>,
    rejections: Mutex<Rejections>,
}

/// Every pod counts once for each reason, however often its endpoint is made anew.
#[derive(Debug, Default)]
struct Rejections {
    counted: BTreeSet<(String, UdsRejectReason)>,
    counts: BTreeMap<UdsRejectReason, u64>,
}

impl SocketStatus {
    /// File name of the socket that supervisors deliver to.
    #[must_use]
    pub fn file(&self) -> Option<String> {
        self.path.as_deref().and_then(Path::file_name).map(|name| name.to_string_lossy().into_owned())
    }

    /// Why they do not deliver to it, for people.
    #[must_use]
    pub fn rejection_message(&self) -> Option<String> {
        let Self { asked: requested, path, reason, remedy, .. } = self;
        path.is_none().then(|| format!("not called on its socket {requested}: {reason}; {remedy}"))
    }
}

impl SocketDelivery {
    /// For sockets below `root`.
    #[must_use]
    pub fn new(root: Option<PathBuf>) -> Self {
        Self { root, rejections: Mutex::default() }
    }

    /// What becomes of the socket that is asked for, if one is. What cannot be had is counted, and the log tells of it, once.
    pub(crate) fn resolve(&self, placement: &Placement) -> Option<SocketStatus> {
        let (policy, requested) = placement.requested_socket()?;
        let status = SocketStatus { asked: requested, policy, path: None, reason: String::new(), remedy: String::new() };
        Some(match self.socket_path(placement, &status.asked) {
            Ok(path) => SocketStatus { path: Some(path), ..status },
            Err(reason) => {
                self.record_rejection(placement.pod_uid(), reason, &status.asked);
                SocketStatus { reason: reason.to_string(), remedy: remedy(reason).to_owned(), ..status }
            }
        })
    }

    fn socket_path(&self, placement: &Placement, requested: &str) -> Result<PathBuf, UdsRejectReason> {
        if !placement.is_container() {
            return Err(UdsRejectReason::RuntimeMismatch);
        }
        let root = self.root.as_deref().ok_or(UdsRejectReason::Disabled)?;
        uds::resolve(root, Some(&placement.endpoint.pod_uid), &placement.socket.volumes, requested)
    }

    fn record_rejection(&self, pod_uid: &str, reason: UdsRejectReason, requested: &str) {
        let mut rejections = self.rejections.lock().unwrap_or_else(PoisonError::into_inner);
        if rejections.counted.insert((pod_uid.to_owned(), reason)) {
            *rejections.counts.entry(reason).or_default() += 1;
            tracing::warn!(pod = pod_uid, %reason, requested, "no delivery to its socket: {}", remedy(reason));
        }
    }

    /// A pod has gone. The next one of its name counts anew.
    pub(crate) fn forget(&self, pod_uid: &str) {
        let mut rejections = self.rejections.lock().unwrap_or_else(PoisonError::into_inner);
        rejections.counted.retain(|(uid, _)| uid != pod_uid);
    }

    /// How many pods each reason has kept from their socket so far, also where it is none.
    #[must_use]
    pub fn rejection_counts(&self) -> BTreeMap<String, u64> {
        let rejections = self.rejections.lock().unwrap_or_else(PoisonError::into_inner);
        let count = |reason: UdsRejectReason| (reason.to_string(), rejections.counts.get(&reason).copied().unwrap_or(0));
        UdsRejectReason::ALL.into_iter().map(count).collect()
    }
}

/// What somebody can do about it.
fn remedy(reason: UdsRejectReason) -> &'static str {
    match reason {
        UdsRejectReason::Disabled => "start the agent with --uds-root, where this node's CSI driver for sockets has its folders",
        UdsRejectReason::MultipleVolumes => "keep one volume of the CSI driver in the pod",
        UdsRejectReason::NoUid => "place the pod with its uid",
        UdsRejectReason::BadRequest | UdsRejectReason::BadFile => "ask for <volume>/<file>, each one part of a path",
        UdsRejectReason::VolumeNotDeclared => "place the pod with its volumes, and name one of them",
        UdsRejectReason::NotCsi => "let the CSI driver for sockets make the volume",
        UdsRejectReason::PathTooLong => "give the socket a shorter name",
        UdsRejectReason::RuntimeMismatch => "name the socket in the guest: target_unix on each port",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{parse, from_stored};

    const ROOT: &str = "/run/aether/uds";
    const UID: &str = "0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c";
    const POLICY: &str = "socket_policies: [{name: all, workload_id: a, uds_socket: uds/policy.sock}]\n";
    const VOLUMES: &str = "    volumes: [{name: tmp}, {name: uds, csi: true}]\n";

    fn make_placement(header: &str, class: &str, target: &str, extra: &str) -> Placement {
        let text = format!(
            "{header}endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: {UID}\n    workload_ip: 10.64.3.21\n    ports: \
             [{{name: https, port: 443, {target}, mode: mtls, protocol: http}}]\n    guest: {{runtime_class: {class}, command: [x]}}\n{extra}"
        );
        parse("p.yaml", &text, None).expect("good").remove(0)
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
        let container = |header, extra: &str| make_placement(header, "container", "target_port: 8080", extra);
        let steps = [container(POLICY, &explicit), container(POLICY, VOLUMES), container("", VOLUMES)];
        let expected = [Some(delivered("own.sock")), Some(delivered("policy.sock")), None];
        for (placement, expected) in steps.iter().zip(expected) {
            assert_eq!(outcome(&delivery, placement), expected);
        }
        // Connections to the former socket must end, and they do so with the generation.
        assert!(steps[0].needs_restart(&steps[1]) && steps[1].needs_restart(&steps[2]));
        assert_eq!(delivery.rejection_counts().values().sum::<u64>(), 0);
    }

    #[test]
    fn runtime_class_selects_delivery() {
        let delivery = SocketDelivery::new(Some(ROOT.into()));
        let [container, guest] =
            ["container", "nova-runtime"].map(|class| make_placement("", class, "target_unix: app.sock", VOLUMES));
        assert_eq!(outcome(&delivery, &container), Some(delivered("app.sock")));
        assert_eq!(outcome(&delivery, &guest), None, "the relay delivers to it");
        assert_eq!(guest.ingress_targets(), [nova_model::PortTarget::Socket("app.sock".into())]);
    }

    #[test]
    fn rejects_socket_policy_for_guest() {
        let delivery = SocketDelivery::new(Some(ROOT.into()));
        let guest = make_placement(POLICY, "nova-runtime", "target_port: 8080", "");
        let status = delivery.resolve(&guest).expect("asked for");
        assert_eq!((status.reason.as_str(), status.policy.as_str(), status.file()), ("runtime_mismatch", "all", None));
        assert!(status.remedy.contains("target_unix"), "{}", status.remedy);
        let without = make_placement("", "nova-runtime", "target_port: 8080", "");
        assert!(!guest.needs_restart(&without), "no policy ends a guest");
    }

    #[test]
    fn counts_each_rejected_pod_once() {
        let delivery = SocketDelivery::new(None);
        let pod = make_placement("", "container", "target_unix: app.sock", VOLUMES);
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
        let pod = make_placement(POLICY, "container", "target_port: 8080", VOLUMES);
        let mut record = pod.to_json();
        let restored = from_stored(&record).expect("readable");
        assert_eq!((&restored, outcome(&delivery, &restored)), (&pod, Some(delivered("policy.sock"))));
        record["endpoints"][0].as_object_mut().expect("a row").remove("volumes");
        let older = from_stored(&record).expect("readable");
        assert_eq!(outcome(&delivery, &older), Some((None, "volume_not_declared".to_owned())));
    }

    #[test]
    fn docs_have_valid_example_and_reasons() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/sockets.md");
        let page = std::fs::read_to_string(page).expect("the page is there");
        let mut examples = page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
        let example = examples.find(|text| text.contains("runtime_class: container")).expect("an example");
        let placement = parse("sockets.md", example, None).expect("good").remove(0);
        assert_eq!(outcome(&SocketDelivery::new(Some(ROOT.into())), &placement), Some(delivered("app.sock")));
        // A placement always has a uid.
        for reason in UdsRejectReason::ALL.into_iter().filter(|reason| *reason != UdsRejectReason::NoUid) {
            assert!(page.contains(&format!("`{reason}`")), "{reason} is not in docs/sockets.md");
        }
    }
}
