//! Acquires a pod's route, and releases its endpoint, route and address in the right order.

use std::sync::Arc;

use nova_proto::control::{self, State};
use tokio::time::Instant;

use super::{PodActor, PodResources};
use crate::history::Step;
use crate::net::routes::RouteError;
use crate::pods::{DesiredState, Goal, Phase};

/// Phases from `SVID_READY` onwards.
pub(super) const PHASES_WITH_SVID: [control::Phase; 5] = [
    control::Phase::SvidReady,
    control::Phase::Listening,
    control::Phase::Healthy,
    control::Phase::Serving,
    control::Phase::Unhealthy,
];

impl PodActor {
    /// Adds the route once a supervisor holds the SVID, after which the pod may make outbound calls.
    pub(super) async fn ensure_route(&mut self) {
        let Some(resources) = self.resources else { return };
        if resources.routed || self.instance.is_none() {
            return;
        }
        if !self.node.table.any_reached(&self.uid(), resources.generation, &PHASES_WITH_SVID) {
            return;
        }

        let network = self.node.supervisors.network_of_pod(&self.uid());
        match self.node.routes.add(resources.address, network).await {
            Ok(false) => {}
            Ok(true) => self.record_address(resources, Step::RouteAdded),
            Err(error) => return self.record_route_error(resources, &error),
        }

        self.resources = Some(PodResources { routed: true, ..resources });
        if let Some(instance) = &self.instance {
            self.node.persist_instance(instance, true);
        }
    }

    /// Records an event whose detail is the pod's address.
    pub(super) fn record_address(&self, resources: PodResources, step: Step) {
        self.node.history.record(&self.uid(), resources.generation, step, resources.address.to_string());
    }

    fn record_route_error(&self, resources: PodResources, error: &RouteError) {
        let cause = std::error::Error::source(error).map(ToString::to_string).unwrap_or_default();
        self.node.history.record(&self.uid(), resources.generation, Step::Failed, format!("{error}: {cause}"));
    }

    pub(super) async fn reconcile_down(&mut self, goal: Goal) {
        if self.instance.is_some() {
            self.stop_instance(goal, true).await;
        }

        self.unregister().await;
        self.release_address();
        self.dirs.remove(goal != Goal::Removed);

        let uid = self.uid();
        self.node.children.users.release(&uid).await;
        self.node.children.cids.release(&uid);

        let _cannot_fail = self.node.supervisors.assign(&uid, None).await;
        self.node.supervisors.stop_orphans().await;

        let generation = self.status.borrow().generation;
        self.set_status(Phase::Stopped, generation, "");
    }

    /// Drains the endpoint, shuts down the app and stops the guest. If `release_resources` is set, also removes the
    /// endpoint and releases the address.
    pub(super) async fn stop_instance(&mut self, goal: Goal, release_resources: bool) {
        if goal != Goal::Killed {
            self.drain().await;
            self.shutdown_app().await;
        }

        if release_resources {
            self.unregister().await;
        }
        if let Some(instance) = &mut self.instance {
            instance.guest.stop().await;
        }

        self.on_guest_stopped(goal);
        let Some(instance) = self.instance.take() else { return };
        self.node.children.on_guest_exit(instance.placement.pod_uid());
        self.node.history.record(instance.placement.pod_uid(), instance.generation, Step::GuestStopped, "");
        self.status.send_modify(|status| status.pids.clear());

        if release_resources {
            self.release_address();
        }
    }

    /// Removes the endpoint, then its flows and route. Removing the route first would black-hole live connections.
    pub(super) async fn unregister(&mut self) {
        let Some(resources) = self.resources else { return };
        let uid = self.uid();
        if let Some(syscalls) = &self.node.syscalls {
            syscalls.unregister(&uid);
        }
        if self.node.table.remove(&uid, resources.generation) {
            self.node.history.record(&uid, resources.generation, Step::Removed, "");
        }

        let resources = self.remove_flows(resources).await;
        if !resources.routed {
            return;
        }

        self.resources = Some(PodResources { routed: false, ..resources });
        let network = self.node.supervisors.network_of_pod(&uid);
        match self.node.routes.remove(resources.address, network).await {
            Ok(false) => {}
            Ok(true) => self.record_address(resources, Step::RouteRemoved),
            Err(error) => self.record_route_error(resources, &error),
        }
    }

    pub(super) fn release_address(&mut self) {
        let Some(resources) = self.resources.take() else { return };
        if self.node.ipam.release(resources.address, &self.uid()) {
            self.record_address(resources, Step::IpCooling);
        }
    }

    pub(super) fn uid(&self) -> String {
        self.status.borrow().pod_uid.clone()
    }

    async fn drain(&mut self) {
        let Some(instance) = &mut self.instance else { return };
        if let Some(timeout) = self.node.guests.kind_of(&instance.placement).drain_timeout() {
            instance.placement.endpoint.drain_timeout = timeout;
        }

        let uid = instance.placement.pod_uid().to_owned();
        let generation = instance.generation;
        let drain_start = instance.reconnect_deadline.max(Instant::now());
        let deadline = drain_start + instance.placement.endpoint.drain_timeout + self.node.drain_margin;

        self.set_status(Phase::Draining, generation, "");
        self.publish(State::Draining, Step::Draining);
        self.block_new_connections().await;

        let node = Arc::clone(&self.node);
        let step = loop {
            self.acks.mark_unchanged();
            if node.table.is_drained(&uid, generation) {
                break Step::Drained;
            }

            tokio::select! {
                _ = self.acks.changed() => {}
                _ = self.desired_rx.wait_for(DesiredState::skips_grace_period) => break Step::DrainTimedOut,
                () = tokio::time::sleep_until(deadline) => break Step::DrainTimedOut,
            }
        };

        // The main loop must still see any change that `wait_for` consumed.
        self.desired_rx.mark_changed();
        node.history.record(&uid, generation, step, "");
    }
}
