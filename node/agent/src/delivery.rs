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

use nova_proto::uds::{self, Reason};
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
pub struct Delivery {
    /// Folder of the pods' folders; none: nothing is delivered to sockets here.
    root: Option<PathBuf>,
    refused: Mutex<Refused>,
}

/// Every pod counts once for each reason, however often its endpoint is made anew.
#[derive(Debug, Default)]
struct Refused {
    known: BTreeSet<(String, Reason)>,
    counts: BTreeMap<Reason, u64>,
}

impl SocketStatus {
    /// File name of the socket that supervisors deliver to.
    #[must_use]
    pub fn file(&self) -> Option<String> {
        self.path.as_deref().and_then(Path::file_name).map(|name| name.to_string_lossy().into_owned())
    }

    /// Why they do not deliver to it, for people.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let Self { asked, path, reason, remedy, .. } = self;
        path.is_none().then(|| format!("not called on its socket {asked}: {reason}; {remedy}"))
    }
}

impl Delivery {
    /// For sockets below `root`.
    #[must_use]
    pub fn new(root: Option<PathBuf>) -> Self {
        Self { root, refused: Mutex::default() }
    }

    /// What becomes of the socket that is asked for, if one is. What cannot be had is counted, and the log tells of it, once.
    pub(crate) fn decide(&self, placement: &Placement) -> Option<SocketStatus> {
        let (policy, asked) = placement.asked_socket()?;
        let status = SocketStatus { asked, policy, path: None, reason: String::new(), remedy: String::new() };
        Some(match self.find(placement, &status.asked) {
            Ok(path) => SocketStatus { path: Some(path), ..status },
            Err(reason) => {
                self.count(placement.pod_uid(), reason, &status.asked);
                SocketStatus { reason: reason.to_string(), remedy: remedy(reason).to_owned(), ..status }
            }
        })
    }

    fn find(&self, placement: &Placement, asked: &str) -> Result<PathBuf, Reason> {
        if !placement.is_container() {
            return Err(Reason::RuntimeMismatch);
        }
        let root = self.root.as_deref().ok_or(Reason::Disabled)?;
        uds::resolve(root, Some(&placement.endpoint.pod_uid), &placement.socket.volumes, asked)
    }

    fn count(&self, pod_uid: &str, reason: Reason, asked: &str) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        if refused.known.insert((pod_uid.to_owned(), reason)) {
            *refused.counts.entry(reason).or_default() += 1;
            tracing::warn!(pod = pod_uid, %reason, asked, "no delivery to its socket: {}", remedy(reason));
        }
    }

    /// A pod has gone. The next one of its name counts anew.
    pub(crate) fn forget(&self, pod_uid: &str) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        refused.known.retain(|(known, _)| known != pod_uid);
    }

    /// How many pods each reason has kept from their socket so far, also where it is none.
    #[must_use]
    pub fn refused(&self) -> BTreeMap<String, u64> {
        let refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        let count = |reason: Reason| (reason.to_string(), refused.counts.get(&reason).copied().unwrap_or(0));
        Reason::ALL.into_iter().map(count).collect()
    }
}

/// What somebody can do about it.
fn remedy(reason: Reason) -> &'static str {
    match reason {
        Reason::Disabled => "start the agent with --uds-root, where this node's CSI driver for sockets has its folders",
        Reason::MultipleVolumes => "keep one volume of the CSI driver in the pod",
        Reason::NoUid => "place the pod with its uid",
        Reason::BadRequest | Reason::BadFile => "ask for <volume>/<file>, each one part of a path",
        Reason::VolumeNotDeclared => "place the pod with its volumes, and name one of them",
        Reason::NotCsi => "let the CSI driver for sockets make the volume",
        Reason::PathTooLong => "give the socket a shorter name",
        Reason::RuntimeMismatch => "name the socket in the guest: target_unix on each port",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{parse, read_back};

    const ROOT: &str = "/run/aether/uds";
    const UID: &str = "0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c";
    const POLICY: &str = "socket_policies: [{name: all, workload_id: a, uds_socket: uds/policy.sock}]\n";
    const VOLUMES: &str = "    volumes: [{name: tmp}, {name: uds, csi: true}]\n";

    fn placed(above: &str, class: &str, target: &str, more: &str) -> Placement {
        let text = format!(
            "{above}endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: {UID}\n    workload_ip: 10.64.3.21\n    ports: \
             [{{name: https, port: 443, {target}, mode: mtls, protocol: http}}]\n    guest: {{runtime_class: {class}, command: [x]}}\n{more}"
        );
        parse("p.yaml", &text, None).expect("good").remove(0)
    }

    fn delivered(file: &str) -> (Option<PathBuf>, String) {
        (Some(Path::new(ROOT).join(UID).join(file)), String::new())
    }

    fn outcome(delivery: &Delivery, placement: &Placement) -> Option<(Option<PathBuf>, String)> {
        delivery.decide(placement).map(|status| (status.path, status.reason))
    }

    #[test]
    fn without_its_own_word_a_pod_falls_back_to_its_policy_and_then_to_its_ports() {
        let delivery = Delivery::new(Some(ROOT.into()));
        let own = format!("{VOLUMES}    uds_socket: uds/own.sock\n");
        let container = |above, more: &str| placed(above, "container", "target_port: 8080", more);
        let steps = [container(POLICY, &own), container(POLICY, VOLUMES), container("", VOLUMES)];
        let wanted = [Some(delivered("own.sock")), Some(delivered("policy.sock")), None];
        for (placement, wanted) in steps.iter().zip(wanted) {
            assert_eq!(outcome(&delivery, placement), wanted);
        }
        // Connections to the former socket must end, and they do so with the generation.
        assert!(steps[0].needs_restart(&steps[1]) && steps[1].needs_restart(&steps[2]));
        assert_eq!(delivery.refused().values().sum::<u64>(), 0);
    }

    #[test]
    fn a_pod_moves_from_a_container_to_a_guest_with_its_runtime_class_alone() {
        let delivery = Delivery::new(Some(ROOT.into()));
        let [container, guest] =
            ["container", "nova-runtime"].map(|class| placed("", class, "target_unix: app.sock", VOLUMES));
        assert_eq!(outcome(&delivery, &container), Some(delivered("app.sock")));
        assert_eq!(outcome(&delivery, &guest), None, "the relay delivers to it");
        assert_eq!(guest.ingress(), [nova_model::PortTarget::Socket("app.sock".into())]);
    }

    #[test]
    fn a_guest_that_a_policy_means_too_goes_on_by_its_ports_and_says_what_to_do() {
        let delivery = Delivery::new(Some(ROOT.into()));
        let guest = placed(POLICY, "nova-runtime", "target_port: 8080", "");
        let status = delivery.decide(&guest).expect("asked for");
        assert_eq!((status.reason.as_str(), status.policy.as_str(), status.file()), ("runtime_mismatch", "all", None));
        assert!(status.remedy.contains("target_unix"), "{}", status.remedy);
        let without = placed("", "nova-runtime", "target_port: 8080", "");
        assert!(!guest.needs_restart(&without), "no policy ends a guest");
    }

    #[test]
    fn a_node_without_delivery_says_so_and_counts_each_pod_once() {
        let delivery = Delivery::new(None);
        let pod = placed("", "container", "target_unix: app.sock", VOLUMES);
        for _ in 0..100 {
            assert_eq!(outcome(&delivery, &pod), Some((None, "disabled".to_owned())));
        }
        let counts = delivery.refused();
        assert_eq!((counts["disabled"], counts["not_csi"], counts.len()), (1, 0, Reason::ALL.len()));
        delivery.forget(UID);
        let _another_pod = delivery.decide(&pod);
        assert_eq!(delivery.refused()["disabled"], 2);
    }

    #[test]
    fn what_is_written_down_of_a_pod_is_enough_and_without_volumes_it_gives_no_path() {
        let delivery = Delivery::new(Some(ROOT.into()));
        let pod = placed(POLICY, "container", "target_port: 8080", VOLUMES);
        let mut record = pod.written();
        let again = read_back(&record).expect("readable");
        assert_eq!((&again, outcome(&delivery, &again)), (&pod, Some(delivered("policy.sock"))));
        record["endpoints"][0].as_object_mut().expect("a row").remove("volumes");
        let older = read_back(&record).expect("readable");
        assert_eq!(outcome(&delivery, &older), Some((None, "volume_not_declared".to_owned())));
    }

    #[test]
    fn the_page_on_sockets_has_an_example_that_works_and_every_reason() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/sockets.md");
        let page = std::fs::read_to_string(page).expect("the page is there");
        let mut examples = page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
        let example = examples.find(|text| text.contains("runtime_class: container")).expect("an example");
        let placement = parse("sockets.md", example, None).expect("good").remove(0);
        assert_eq!(outcome(&Delivery::new(Some(ROOT.into())), &placement), Some(delivered("app.sock")));
        // A placement always has a uid.
        for reason in Reason::ALL.into_iter().filter(|reason| *reason != Reason::NoUid) {
            assert!(page.contains(&format!("`{reason}`")), "{reason} is not in docs/sockets.md");
        }
    }
}
