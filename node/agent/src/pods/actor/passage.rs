//! What comes in to a pod through the switch, where there is one: nothing, replies, everybody, open connections, nothing.

use std::sync::Arc;
use std::time::Duration;

use nova_proto::control::{Phase, State};
use tokio::sync::watch;

use super::hold::HAVE_SVID;
use super::{Actor, Held};
use crate::history::Step;
use crate::net::flows::Passage;
use crate::placement::Placement;

/// What was refused is tried again after this time.
const AGAIN: Duration = Duration::from_secs(1);

impl Actor {
    /// Lets in whom the endpoint may have by now. A pod that nobody could call is not told READY: see [`Self::is_open`].
    pub(super) async fn let_in(&mut self, wanted: &Placement) {
        let Some(life) = &self.life else { return };
        let (uid, table) = (self.uid(), Arc::clone(&self.node.table));
        let reached = |phases: &[Phase]| table.any_reached(&uid, life.generation, phases);
        let has_svid = reached(&HAVE_SVID);
        let serves = life.told == State::Ready || reached(&[Phase::Healthy, Phase::Serving]);
        let open = serves && wanted.endpoint.state != nova_model::State::Pending;
        if has_svid && self.held.is_some_and(|held| held.passage.is_none()) {
            self.pass(Passage::Replies).await;
        }
        if self.held.is_some_and(|held| held.passage.is_some()) {
            self.pass(if open { Passage::Everybody } else { Passage::Replies }).await;
        }
    }

    /// Keeps new callers out while the open connections end.
    pub(super) async fn let_nobody_new_in(&mut self) {
        if self.held.is_some_and(|held| held.inherited && held.passage.is_none()) {
            // The switch may have lost what the next step changes.
            self.pass(Passage::Replies).await;
        }
        if self.held.is_some_and(|held| held.passage.is_some()) {
            self.pass(Passage::OpenConnections).await;
        }
    }

    /// Whether callers get through to the pod.
    pub(super) fn is_open(&self) -> bool {
        self.node.flows.is_none() || self.held.is_some_and(|held| held.passage == Some(Passage::Everybody))
    }

    /// Removes the pod's flows. What cannot be removed now must go before the address is used again: `boot` sees to it.
    pub(super) async fn shut(&mut self, held: Held) -> Held {
        let node = Arc::clone(&self.node);
        let has_flows = held.passage.is_some() || held.inherited;
        let Some(flows) = node.flows.as_ref().filter(|_| has_flows) else { return held };
        let (step, detail) = match flows.remove(held.address).await {
            Ok(()) => (Step::FlowsRemoved, held.address.to_string()),
            Err(error) => (Step::Failed, error.to_string()),
        };
        node.history.add(&self.uid(), held.generation, step, detail);
        let held = Held { passage: None, inherited: false, refused: false, ..held };
        self.held = Some(held);
        held
    }

    /// Ends when what was refused should be tried again, such as a flow by the switch.
    pub(super) async fn again(refused: bool) {
        if refused { tokio::time::sleep(AGAIN).await } else { std::future::pending().await }
    }

    /// Ends when the switch has lost the pod's flows.
    pub(super) async fn lost(losses: &mut Option<watch::Receiver<()>>) {
        let Some(losses) = losses else { return std::future::pending().await };
        if losses.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// The next step adds the flows again.
    pub(super) fn let_in_anew(&mut self) {
        self.held = self.held.map(|held| Held { passage: None, inherited: true, ..held });
    }

    async fn pass(&mut self, passage: Passage) {
        let node = Arc::clone(&self.node);
        let Some(flows) = &node.flows else { return };
        let Some(held) = self.held.filter(|held| held.passage != Some(passage)) else { return };
        let uid = self.uid();
        let own = node.supervisors.network_of_pod(&uid);
        let result = flows.let_in(held.address, own, passage).await;
        match &result {
            Ok(()) => node.history.add(&uid, held.generation, passage.step(), held.address.to_string()),
            // Once, and not each time that it is tried again.
            Err(error) if !held.refused => {
                node.history.add(&uid, held.generation, Step::Failed, error.to_string());
                self.status.send_modify(|status| status.reason = error.to_string());
            }
            Err(_) => {}
        }
        let passage = if result.is_ok() { Some(passage) } else { held.passage };
        self.held = Some(Held { passage, refused: result.is_err(), ..held });
    }
}
