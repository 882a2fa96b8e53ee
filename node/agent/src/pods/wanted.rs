//! What should become of a pod, and how the next agent learns it.

use nova_model::State;

use super::Node;
use crate::children::DesiredPlacement;
use crate::load;
use crate::placement::Placement;

/// What should become of a pod.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DesiredState {
    pub(super) placement: Placement,
    pub(super) goal: Goal,
    pub(super) restarts: u64,
    /// What the container runtime has started for it, where guests are somebody else's.
    pub(super) sandbox: Option<SandboxAssignment>,
}

/// A sandbox that a pod was told to enter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SandboxAssignment {
    pub(super) sandbox: String,
    /// Each order to enter one has another number, and is good for one boot.
    pub(super) sequence: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// As the placement says.
    AsPlaced,
    /// Drained by the operator.
    Stopped,
    /// Drained and forgotten.
    Removed,
    /// Stopped and forgotten at once: the agent ends.
    Killed,
}

impl DesiredState {
    pub(super) fn new(placement: Placement) -> Self {
        Self { placement, goal: Goal::AsPlaced, restarts: 0, sandbox: None }
    }

    pub(super) fn is_up(&self) -> bool {
        self.goal == Goal::AsPlaced && self.placement.endpoint.state != State::Draining
    }

    /// What an agent before us has written down; none: the pod was to go, or nobody can read it.
    pub(super) fn from_record(pod_uid: &str, placed: Option<&DesiredPlacement>) -> Option<Self> {
        let DesiredPlacement { placement, is_drained } = placed?;
        match load::from_stored(placement) {
            Ok(placement) if *is_drained => Some(Self { goal: Goal::Stopped, ..Self::new(placement) }),
            Ok(placement) => Some(Self::new(placement)),
            Err(error) => {
                tracing::warn!(pod = pod_uid, error, "is not known any more until somebody places it again");
                None
            }
        }
    }

    fn to_record(&self) -> Option<DesiredPlacement> {
        let placed = || DesiredPlacement { placement: self.placement.to_json(), is_drained: self.goal == Goal::Stopped };
        matches!(self.goal, Goal::AsPlaced | Goal::Stopped).then(placed)
    }
}

impl Node {
    /// Writes down what somebody wants of a pod, which holds for the next agent too.
    pub(super) fn persist_desired(&self, desired: &DesiredState) {
        self.children.pods.update(desired.placement.pod_uid(), |pod| pod.placed = desired.to_record());
    }
}
