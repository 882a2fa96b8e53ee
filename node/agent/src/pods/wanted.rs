//! What should become of a pod, and how the next agent learns it.

use nova_model::State;

use super::Node;
use crate::children::Placed;
use crate::load;
use crate::placement::Placement;

/// What should become of a pod.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Wanted {
    pub(super) placement: Placement,
    pub(super) goal: Goal,
    pub(super) restarts: u64,
    /// What the container runtime has started for it, where guests are somebody else's.
    pub(super) sandbox: Option<Entry>,
}

/// A sandbox that a pod was told to enter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) sandbox: String,
    /// Each order to enter one has another number, and is good for one boot.
    pub(super) number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// As the placement says.
    AsPlaced,
    /// Drained by the operator.
    Stopped,
    /// Drained and forgotten.
    Gone,
    /// Stopped and forgotten at once: the agent ends.
    Killed,
}

impl Wanted {
    pub(super) fn new(placement: Placement) -> Self {
        Self { placement, goal: Goal::AsPlaced, restarts: 0, sandbox: None }
    }

    pub(super) fn is_up(&self) -> bool {
        self.goal == Goal::AsPlaced && self.placement.endpoint.state != State::Draining
    }

    /// What an agent before us has written down; none: the pod was to go, or nobody can read it.
    pub(super) fn read_back(pod_uid: &str, placed: Option<&Placed>) -> Option<Self> {
        let Placed { placement, is_drained } = placed?;
        match load::read_back(placement) {
            Ok(placement) if *is_drained => Some(Self { goal: Goal::Stopped, ..Self::new(placement) }),
            Ok(placement) => Some(Self::new(placement)),
            Err(why) => {
                tracing::warn!(pod = pod_uid, why, "is not known any more until somebody places it again");
                None
            }
        }
    }

    fn written(&self) -> Option<Placed> {
        let placed = || Placed { placement: self.placement.written(), is_drained: self.goal == Goal::Stopped };
        matches!(self.goal, Goal::AsPlaced | Goal::Stopped).then(placed)
    }
}

impl Node {
    /// Writes down what somebody wants of a pod, which holds for the next agent too.
    pub(super) fn remember(&self, wanted: &Wanted) {
        self.children.pods.change(wanted.placement.pod_uid(), |pod| pod.placed = wanted.written());
    }
}
