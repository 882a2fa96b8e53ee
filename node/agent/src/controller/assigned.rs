//! What the controller has assigned to this node, and which of it can be placed now.

use std::collections::BTreeMap;

use nova_proto::ids::WorkloadId;
use nova_proto::node::assignments::Op;
use nova_proto::node::{Assignments, PodAssignment, PodKey, Snapshot, SocketPolicy};

use super::spec::{self, Mistaken};
use crate::capability::Lack;
use crate::failure::Failure;
use crate::placement::Placement;

/// What breaks a stream. What is placed stays, and the controller is called again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum BadStream {
    /// The first message is not a snapshot.
    #[error("the stream does not start with a snapshot")]
    NoSnapshot,
    /// The revision does not grow.
    #[error("revision {got} follows {last}; revisions must grow within a stream")]
    Revision {
        /// The revision before.
        last: u64,
        /// The revision that came.
        got: u64,
    },
    /// No operation, or one that this build does not know: going on would lose it silently.
    #[error("revision {0} holds no operation that this version knows; update the agent")]
    NoOperation(u64),
}

/// Why an assigned pod is not placed, or not as it is assigned now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refused {
    pub(super) pod_uid: String,
    pub(super) failure: Failure,
    pub(super) message: String,
}

/// What this node has for pods.
pub(super) struct Offer<'a> {
    pub(super) lacks: &'a [Lack],
    /// Whether a dedicated workload gets a supervisor here.
    pub(super) has_supervisor_for: &'a dyn Fn(&WorkloadId) -> bool,
    pub(super) has_syscalls: bool,
}

/// The assigned pods, in the order in which they came.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    pods: Vec<PodAssignment>,
    trust_domain: String,
    policies: Vec<SocketPolicy>,
    /// Of this stream.
    revision: Option<u64>,
    /// What was placed last. It stays through a mistake in a later assignment, and when the node loses a part.
    placed: BTreeMap<String, Placement>,
}

impl Assigned {
    /// Nothing is assigned yet, and these pods are here.
    pub(super) fn new(placed: Vec<Placement>) -> Self {
        let placed = placed.into_iter().map(|placement| (placement.pod_uid().to_owned(), placement)).collect();
        Self { placed, ..Self::default() }
    }

    /// Another stream has begun.
    pub(super) fn begin(&mut self) {
        self.revision = None;
    }

    /// The newest revision of this stream.
    pub(super) fn revision(&self) -> Option<u64> {
        self.revision
    }

    /// Takes a message of the stream.
    ///
    /// # Errors
    /// When the stream must end.
    pub(super) fn apply(&mut self, message: Assignments) -> Result<(), BadStream> {
        let Assignments { op, revision } = message;
        match self.revision {
            None if !matches!(op, Some(Op::Snapshot(_))) => return Err(BadStream::NoSnapshot),
            Some(last) if revision <= last => return Err(BadStream::Revision { last, got: revision }),
            _ => {}
        }
        match op {
            Some(Op::Snapshot(Snapshot { pods, trust_domain, policies })) => {
                self.pods = pods;
                self.policies = policies;
                self.trust_domain = trust_domain;
            }
            Some(Op::Assign(pod)) => match self.pods.iter_mut().find(|known| known.pod_uid == pod.pod_uid) {
                Some(known) => *known = pod,
                None => self.pods.push(pod),
            },
            Some(Op::Remove(PodKey { pod_uid })) => self.pods.retain(|pod| pod.pod_uid != pod_uid),
            None => return Err(BadStream::NoOperation(revision)),
        }
        self.revision = Some(revision);
        Ok(())
    }

    /// What can be placed now, and why the rest cannot.
    pub(super) fn sort(&mut self, offer: &Offer<'_>) -> (Vec<Placement>, Vec<Refused>) {
        let (good, mistaken) = spec::check(&self.trust_domain, &self.policies, &self.pods);
        let mut before = std::mem::take(&mut self.placed);
        let mut refused = Vec::new();
        for Mistaken { pod_uid, mistakes: message } in mistaken {
            self.placed.extend(before.remove_entry(&pod_uid));
            refused.push(Refused { pod_uid, failure: Failure::InvalidSpec, message });
        }
        for placement in good {
            let pod_uid = placement.pod_uid().to_owned();
            let of_node = || offer.lacks.first().filter(|_| !before.contains_key(&pod_uid)).cloned();
            match offer.missing(&placement).or_else(of_node) {
                None => drop(self.placed.insert(pod_uid, placement)),
                Some(Lack { failure, what: message }) => {
                    self.placed.extend(before.remove_entry(&pod_uid));
                    refused.push(Refused { pod_uid, failure, message });
                }
            }
        }
        (self.placed.values().cloned().collect(), refused)
    }
}

impl Offer<'_> {
    /// What `placement` needs besides what every pod needs, and this node has not.
    fn missing(&self, placement: &Placement) -> Option<Lack> {
        if let Some(workload) = placement.own_supervisor().filter(|workload| !(self.has_supervisor_for)(workload)) {
            let remedy = "name it with --dedicated, or let the agent start such supervisors with --dedicated-config";
            let what = format!("workload {workload} has no supervisor of its own here: {remedy}");
            return Some(Lack { failure: Failure::SupervisorUnavailable, what });
        }
        if placement.endpoint.image.is_some() && !self.has_syscalls {
            let what = "the pod asks for a syscall profile, and this node has no syscall supervisor: start one, and name its configuration \
                        with --syscalls";
            return Some(Lack { failure: Failure::SyscallProfileMissing, what: what.to_owned() });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use nova_proto::node::ContainerSpec;

    use super::*;

    const ABLE: Offer<'static> = Offer { lacks: &[], has_supervisor_for: &|_| false, has_syscalls: false };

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
    fn a_stream_begins_with_a_snapshot_and_its_revisions_grow() {
        let mut assigned = Assigned::default();
        assert_eq!(assigned.apply(assign(1, pod("a", 1))), Err(BadStream::NoSnapshot));
        assigned.apply(snapshot(vec![pod("a", 1)])).expect("a snapshot");
        assert_eq!(assigned.apply(assign(1, pod("b", 2))), Err(BadStream::Revision { last: 1, got: 1 }));
        assigned.apply(assign(2, pod("b", 2))).expect("it grows");
        assert_eq!(assigned.apply(Assignments { op: None, revision: 3 }), Err(BadStream::NoOperation(3)));
        assert_eq!(uids(&assigned.sort(&ABLE).0), ["a", "b"]);
        let remove = Assignments { op: Some(Op::Remove(PodKey { pod_uid: "a".into() })), revision: 4 };
        assigned.apply(remove).expect("it grows");
        assert_eq!(uids(&assigned.sort(&ABLE).0), ["b"]);
        assigned.begin();
        assigned.apply(snapshot(vec![pod("c", 3)])).expect("another stream counts anew");
        assert_eq!(uids(&assigned.sort(&ABLE).0), ["c"]);
    }

    #[test]
    fn a_pod_that_needs_what_the_node_lacks_is_not_placed_and_one_that_runs_stays() {
        let mut assigned = Assigned::default();
        assigned.apply(snapshot(vec![pod("a", 1)])).expect("a snapshot");
        assert_eq!(uids(&assigned.sort(&ABLE).0), ["a"]);
        assigned.apply(assign(2, pod("b", 2))).expect("taken");
        let lacks = [Lack { failure: Failure::SupervisorUnavailable, what: "it is gone".into() }];
        let (placed, refused) = assigned.sort(&Offer { lacks: &lacks, ..ABLE });
        assert_eq!(uids(&placed), ["a"]);
        assert_eq!((refused[0].pod_uid.as_str(), refused[0].failure), ("b", Failure::SupervisorUnavailable));
        assert_eq!(uids(&assigned.sort(&ABLE).0), ["a", "b"], "it is back");
    }

    #[test]
    fn nobody_runs_without_the_supervisor_or_the_profile_that_it_asks_for() {
        let mut assigned = Assigned::default();
        let (mut alone, mut controlled) = (pod("a", 1), pod("b", 2));
        alone.spec.as_mut().expect("a spec").isolation = "dedicated".into();
        controlled.spec.as_mut().expect("a spec").image_digest = format!("sha256:{}", "1".repeat(64));
        assigned.apply(snapshot(vec![alone, controlled])).expect("a snapshot");
        let (placed, refused) = assigned.sort(&ABLE);
        assert!(placed.is_empty(), "{placed:?}");
        let failures: Vec<Failure> = refused.iter().map(|refused| refused.failure).collect();
        assert_eq!(failures, [Failure::SupervisorUnavailable, Failure::SyscallProfileMissing]);
        let has_supervisor_for = |workload: &WorkloadId| workload.as_str() == "a";
        let able = Offer { has_supervisor_for: &has_supervisor_for, has_syscalls: true, ..ABLE };
        let (placed, _) = assigned.sort(&able);
        assert_eq!(uids(&placed), ["a", "b"]);
    }

    #[test]
    fn a_mistake_in_an_assignment_leaves_the_pod_as_it_was() {
        let mut assigned = Assigned::default();
        assigned.apply(snapshot(vec![pod("a", 1)])).expect("a snapshot");
        let (before, _) = assigned.sort(&ABLE);
        let mut wrong = pod("a", 1);
        wrong.tenant = "T".into();
        assigned.apply(assign(2, wrong)).expect("taken");
        let (after, refused) = assigned.sort(&ABLE);
        assert_eq!(after, before);
        assert_eq!(refused[0].failure, Failure::InvalidSpec);
        // Also when an agent before us has placed it.
        let mut next = Assigned::new(before.clone());
        let mut wrong = pod("a", 1);
        wrong.tenant = "T".into();
        next.apply(snapshot(vec![wrong])).expect("a snapshot");
        assert_eq!(next.sort(&ABLE).0, before);
    }
}
