//! Tracks the controller's assignments and decides which of them can be placed.

use std::collections::BTreeMap;

use nova_proto::node::assignments::Op;
use nova_proto::node::{Assignments, PodAssignment, PodKey, Snapshot, SocketPolicy};

use super::spec;
use crate::capability::MissingCapability;
use crate::placement::Placement;
use crate::pods::FailureReason;

/// A protocol violation by the controller. The agent reconnects and leaves its pods running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProtocolError {
    #[error("the stream does not start with a snapshot")]
    NoSnapshot,
    #[error("revision {received} follows {last}; revisions must increase within a stream")]
    Revision { last: u64, received: u64 },
    /// The operation is missing or unknown to this version. Continuing would silently drop it.
    #[error("revision {0} has no operation known to this version; upgrade the agent")]
    NoOperation(u64),
}

/// An assignment that could not be applied. An earlier placement of the pod stays in effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RejectedPod {
    pub(super) pod_uid: String,
    pub(super) failure: FailureReason,
    pub(super) message: String,
}

/// The capabilities that this node offers to pods.
pub(super) struct NodeCapabilities<'a> {
    pub(super) missing: &'a [MissingCapability],
    /// Whether a dedicated workload can get a supervisor on this node.
    pub(super) has_dedicated: bool,
    pub(super) has_syscalls: bool,
}

/// The assigned pods, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct AssignmentState {
    pods: Vec<PodAssignment>,
    trust_domain: String,
    policies: Vec<SocketPolicy>,
    /// Last revision received on the current stream.
    revision: Option<u64>,
    /// The current placements. They survive an invalid later assignment and the loss of a node capability.
    placed: BTreeMap<String, Placement>,
}

impl AssignmentState {
    /// Creates an empty set of assignments on a node that already runs `placed`.
    pub(super) fn new(placed: Vec<Placement>) -> Self {
        let placed = placed.into_iter().map(|placement| (placement.pod_uid().to_owned(), placement)).collect();
        Self { placed, ..Self::default() }
    }

    pub(super) fn reset_stream(&mut self) {
        self.revision = None;
    }

    /// Returns the last revision received on the current stream.
    pub(super) fn revision(&self) -> Option<u64> {
        self.revision
    }

    /// Applies a message from the controller. On error the stream must be closed.
    pub(super) fn apply(&mut self, message: Assignments) -> Result<(), ProtocolError> {
        let Assignments { op, revision } = message;
        match self.revision {
            None if !matches!(op, Some(Op::Snapshot(_))) => return Err(ProtocolError::NoSnapshot),
            Some(last) if revision <= last => return Err(ProtocolError::Revision { last, received: revision }),
            _ => {}
        }

        match op {
            Some(Op::Snapshot(Snapshot { pods, trust_domain, policies })) => {
                self.pods = pods;
                self.policies = policies;
                self.trust_domain = trust_domain;
            }
            Some(Op::Assign(pod)) => match self.pods.iter_mut().find(|existing| existing.pod_uid == pod.pod_uid) {
                Some(existing) => *existing = pod,
                None => self.pods.push(pod),
            },
            Some(Op::Remove(PodKey { pod_uid })) => self.pods.retain(|pod| pod.pod_uid != pod_uid),
            None => return Err(ProtocolError::NoOperation(revision)),
        }

        self.revision = Some(revision);
        Ok(())
    }

    /// Splits the assignments into those that can be placed now and those that are rejected.
    pub(super) fn partition(&mut self, capabilities: &NodeCapabilities<'_>) -> (Vec<Placement>, Vec<RejectedPod>) {
        let (valid, invalid) = spec::check(&self.trust_domain, &self.policies, &self.pods);
        let mut previous = std::mem::take(&mut self.placed);
        let mut rejected = Vec::new();
        for (pod_uid, error) in invalid {
            if let Some(placement) = previous.remove(&pod_uid) {
                self.placed.insert(pod_uid.clone(), placement);
            }
            rejected.push(RejectedPod { pod_uid, failure: FailureReason::InvalidSpec, message: error.to_string() });
        }

        for placement in valid {
            let pod_uid = placement.pod_uid().to_owned();
            let mut missing = capabilities.missing_for(&placement);
            if missing.is_none() && !previous.contains_key(&pod_uid) {
                missing = capabilities.missing.first().cloned();
            }
            let Some(MissingCapability { failure, message }) = missing else {
                self.placed.insert(pod_uid, placement);
                continue;
            };

            if let Some(placement) = previous.remove(&pod_uid) {
                self.placed.insert(pod_uid.clone(), placement);
            }
            rejected.push(RejectedPod { pod_uid, failure, message });
        }

        (self.placed.values().cloned().collect(), rejected)
    }
}

impl NodeCapabilities<'_> {
    /// Returns a capability specific to `placement` that this node lacks.
    fn missing_for(&self, placement: &Placement) -> Option<MissingCapability> {
        if let Some(workload) = placement.dedicated_workload()
            && !self.has_dedicated
        {
            let remedy = "start the agent with --dedicated-config";
            let detail = format!("workload {workload} has no dedicated supervisor on this node: {remedy}");
            return Some(MissingCapability { failure: FailureReason::SupervisorUnavailable, message: detail });
        }

        if placement.endpoint.image_digest.is_some() && !self.has_syscalls {
            let detail = "the pod requires a syscall profile, but this node has no syscall supervisor: start one, and \
                 pass its configuration with --syscalls";
            return Some(MissingCapability { failure: FailureReason::SyscallProfileMissing, message: detail.into() });
        }

        None
    }
}

#[cfg(test)]
mod tests {
    use nova_proto::node::ContainerSpec;

    use super::*;

    const HEALTHY_NODE: NodeCapabilities<'static> =
        NodeCapabilities { missing: &[], has_dedicated: false, has_syscalls: false };

    fn pod(uid: &str, ip: u8) -> PodAssignment {
        let spec = ContainerSpec { runtime_class: "nova-runtime".into(), ..ContainerSpec::default() };
        PodAssignment {
            pod_uid: uid.into(),
            workload_id: uid.into(),
            tenant: "t".into(),
            workload_ip: format!("10.64.3.{ip}"),
            spec: Some(spec),
            ..PodAssignment::default()
        }
    }

    fn snapshot(pods: Vec<PodAssignment>) -> Assignments {
        Assignments { op: Some(Op::Snapshot(Snapshot { pods, ..Snapshot::default() })), revision: 1 }
    }

    fn assign(revision: u64, pod: PodAssignment) -> Assignments {
        Assignments { op: Some(Op::Assign(pod)), revision }
    }

    fn uids(placements: &[Placement]) -> Vec<&str> {
        placements.iter().map(Placement::pod_uid).collect()
    }

    #[test]
    fn enforces_snapshot_and_revision_order() {
        let mut assigned = AssignmentState::default();
        assert_eq!(assigned.apply(assign(1, pod("a", 1))), Err(ProtocolError::NoSnapshot));

        assigned.apply(snapshot(vec![pod("a", 1)])).unwrap();
        assert_eq!(assigned.apply(assign(1, pod("b", 2))), Err(ProtocolError::Revision { last: 1, received: 1 }));

        assigned.apply(assign(2, pod("b", 2))).unwrap();
        assert_eq!(assigned.apply(Assignments { op: None, revision: 3 }), Err(ProtocolError::NoOperation(3)));
        assert_eq!(uids(&assigned.partition(&HEALTHY_NODE).0), ["a", "b"]);

        let remove = Assignments { op: Some(Op::Remove(PodKey { pod_uid: "a".into() })), revision: 4 };
        assigned.apply(remove).unwrap();
        assert_eq!(uids(&assigned.partition(&HEALTHY_NODE).0), ["b"]);

        assigned.reset_stream();
        assigned.apply(snapshot(vec![pod("c", 3)])).unwrap();
        assert_eq!(uids(&assigned.partition(&HEALTHY_NODE).0), ["c"]);
    }

    #[test]
    fn rejects_only_new_pods_when_degraded() {
        let mut assigned = AssignmentState::default();
        assigned.apply(snapshot(vec![pod("a", 1)])).unwrap();
        assert_eq!(uids(&assigned.partition(&HEALTHY_NODE).0), ["a"]);

        assigned.apply(assign(2, pod("b", 2))).unwrap();
        let missing =
            [MissingCapability { failure: FailureReason::SupervisorUnavailable, message: "disconnected".into() }];
        let (placed, rejected) = assigned.partition(&NodeCapabilities { missing: &missing, ..HEALTHY_NODE });
        assert_eq!(uids(&placed), ["a"]);
        assert_eq!((rejected[0].pod_uid.as_str(), rejected[0].failure), ("b", FailureReason::SupervisorUnavailable));
        assert_eq!(uids(&assigned.partition(&HEALTHY_NODE).0), ["a", "b"], "the capability is back");
    }

    #[test]
    fn rejects_pod_without_required_supervisor() {
        let mut assigned = AssignmentState::default();
        let mut dedicated = pod("a", 1);
        let mut supervised = pod("b", 2);
        dedicated.spec.as_mut().unwrap().isolation = "dedicated".into();
        supervised.spec.as_mut().unwrap().image_digest = format!("sha256:{}", "1".repeat(64));
        assigned.apply(snapshot(vec![dedicated, supervised])).unwrap();
        let (placed, rejected) = assigned.partition(&HEALTHY_NODE);
        assert!(placed.is_empty(), "{placed:?}");

        let failures: Vec<FailureReason> = rejected.iter().map(|rejected| rejected.failure).collect();
        assert_eq!(failures, [FailureReason::SupervisorUnavailable, FailureReason::SyscallProfileMissing]);

        let capable = NodeCapabilities { has_dedicated: true, has_syscalls: true, ..HEALTHY_NODE };
        let (placed, _) = assigned.partition(&capable);
        assert_eq!(uids(&placed), ["a", "b"]);
    }

    #[test]
    fn keeps_pod_on_invalid_assignment() {
        let mut assigned = AssignmentState::default();
        assigned.apply(snapshot(vec![pod("a", 1)])).unwrap();
        let (before, _) = assigned.partition(&HEALTHY_NODE);
        let invalid = PodAssignment { tenant: "T".into(), ..pod("a", 1) };
        assigned.apply(assign(2, invalid.clone())).unwrap();
        let (after, rejected) = assigned.partition(&HEALTHY_NODE);
        assert_eq!(after, before);
        assert_eq!(rejected[0].failure, FailureReason::InvalidSpec);

        // The same holds for a pod placed by a previous agent.
        let mut next = AssignmentState::new(before.clone());
        next.apply(snapshot(vec![invalid])).unwrap();
        assert_eq!(next.partition(&HEALTHY_NODE).0, before);
    }
}
