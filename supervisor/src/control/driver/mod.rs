//! The per-endpoint task that executes the actions of [`EndpointStateMachine`] and feeds it events. It makes no
//! decisions of its own.

mod health;
mod inputs;
mod ports;
mod report;

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_identity::{IdentityRequest, Subscription, SvidState};
use nova_model::Port;
use nova_proto::phase::PhaseReason;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

pub(super) use self::health::CheckScheduler;
use self::inputs::EventSources;
use self::ports::Ports;
pub(crate) use self::report::StatusReporter;
use super::plane::Services;
use super::presence::PresenceChanges;
use super::state_machine::{Action, Conditions, DesiredState, EndpointStateMachine, Event, OpenError, SvidStatus};
use super::update::EndpointKey;
use crate::endpoint::Endpoint;
use crate::endpoint::port::listening_ports;
use crate::net::routes::RouteError;

pub(super) struct EndpointTask {
    pub endpoint: Arc<Endpoint>,
    pub services: Services,
    pub desired: watch::Receiver<DesiredState>,
    /// Reports the endpoint's phase to the node agent and the admin socket.
    pub reporter: Arc<StatusReporter>,
    /// Notifies the control service when the guest is lost.
    pub presence: Arc<PresenceChanges>,
    pub checks: Arc<CheckScheduler>,
}

#[derive(Default)]
struct Sockets {
    ports: Ports,
    acceptor: Option<Box<dyn Send>>,
}

impl EndpointTask {
    /// Runs until the endpoint has terminated and released its resources.
    pub(super) async fn run(self) -> EndpointKey {
        let mut desired_rx = self.desired.clone();
        let desired = desired_rx.borrow_and_update().clone();
        let mut sockets = Sockets::default();
        let mut inputs = EventSources::new(desired_rx, self.services.policy.watch());
        let endpoint = Arc::clone(&self.endpoint);
        let first_contact = async move { endpoint.first_contact.wait().await };
        inputs.first_contact = Some(first_contact.map(|()| Event::GuestConnected).boxed());
        let mut reconciled = self.now();
        let (mut machine, actions) = EndpointStateMachine::new(desired, self.services.timing, &reconciled);
        self.execute_all(actions, &mut machine, &mut sockets, &mut inputs);

        while !machine.is_terminated() {
            let event = inputs.next(machine.next_timeout(), |svids| self.install_svid(svids)).await;
            let now = self.now();
            if matches!(event, Event::Policy) {
                // Most bundles concern other workloads, and must not cost every endpoint a health check.
                if now.has_same_policy(&reconciled) {
                    continue;
                }
                reconciled = now;
            }

            let actions = machine.handle(event, &now);
            self.execute_all(actions, &mut machine, &mut sockets, &mut inputs);
        }

        self.reporter.key().clone()
    }

    fn now(&self) -> Conditions {
        Conditions {
            time: Instant::now(),
            epoch: self.checks.epoch,
            has_svid: self.endpoint.svid.current().is_some(),
            is_in_policy: self.services.policy.has_workload(&self.endpoint.spec()),
            can_authorize: self.services.policy.can_authorize(),
            lags_peer: self.services.policy.lags_peer(),
            open_connections: self.endpoint.open_connections(),
            is_idle: self.endpoint.is_idle(),
        }
    }

    /// Executes `actions`, followed by any that their synchronous results trigger.
    fn execute_all(
        &self,
        actions: Vec<Action>,
        machine: &mut EndpointStateMachine,
        sockets: &mut Sockets,
        inputs: &mut EventSources,
    ) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            if let Some(event) = self.step(action, sockets, inputs) {
                actions.extend(machine.handle(event, &self.now()));
            }
        }
    }

    /// Executes one action and returns its result if it is synchronous.
    fn step(&self, action: Action, sockets: &mut Sockets, inputs: &mut EventSources) -> Option<Event> {
        match action {
            Action::Stage(stage) => self.endpoint.advance(stage),
            Action::Report(phase, reason, message) => self.reporter.report(phase, reason, &message),
            Action::Open { spec, listen } => {
                return Some(Event::Opened(self.open(&listening_ports(&spec), listen, sockets)));
            }
            Action::CloseGuest => sockets.acceptor = None,
            Action::AwaitGuest(awaits) => self.endpoint.set_awaits_guest(awaits),
            Action::GuestLost => {
                tracing::warn!(endpoint = %self.reporter.key(), "guest link has no peer; the guest is lost");
                self.presence.record(self.reporter.key().clone(), false);
            }
            Action::WatchSvid => {
                let svids = self.services.identity.subscribe(IdentityRequest::for_endpoint(&self.endpoint.spec()));
                let svids = inputs.svids.insert(svids);
                return Some(Event::Svid(self.install_svid(svids)));
            }
            Action::AddRoute => inputs.route = Some(self.add_route()),
            Action::ReleaseRoute => inputs.route = Some(self.release_route()),
            Action::FetchCredentials => {
                let credentials = Arc::clone(&self.services.credentials);
                let spec = self.endpoint.spec();
                let fetched = async move { credentials.wait_for_fetch(&spec).await };
                inputs.request = Some(fetched.map(|()| Event::CredentialsFetched).boxed());
            }
            Action::Check(spec) => {
                let plane = Arc::clone(&self.services.plane);
                let endpoint = Arc::clone(&self.endpoint);
                // A separate task, so that its wakeups do not poll every event source. Dropping the set aborts it.
                let mut check = JoinSet::new();
                check.spawn(health::check(Arc::clone(&self.checks), plane, endpoint, spec).boxed());
                inputs.request = Some(check.join_all().map(|mut events| events.remove(0)).boxed());
            }
            Action::Advertise(is_serving) => {
                let pair = &self.services.pair;
                let ip = self.endpoint.spec().ip;
                inputs.other_instance =
                    if is_serving { pair.advertise_serving(ip) } else { pair.watch_peer_serving(ip) };
                self.endpoint.defers_to_peer.send_replace(false);
            }
            Action::HandOver => {
                sockets.ports.stop_listening(self.services.plane.as_ref(), &self.endpoint);
                self.endpoint.defers_to_peer.send_replace(true);
            }
            Action::ResumeListening(spec) => {
                self.endpoint.defers_to_peer.send_replace(false);
                self.resume_listening(&listening_ports(&spec), &mut sockets.ports);
            }
            Action::CancelPending => inputs.request = None,
            Action::ReleaseResources => {
                self.endpoint.svid.clear();
                self.endpoint.pod_ca.clear();
                sockets.ports.close(self.services.plane.as_ref(), &self.endpoint);
                inputs.release();
            }
            Action::Drained(reason, aborted) => self.reporter.report_drained(reason, aborted),
        }
        None
    }

    fn open(&self, wanted: &[Port], listen: bool, sockets: &mut Sockets) -> Result<(), OpenError> {
        let plane = self.services.plane.as_ref();
        sockets.ports.bind(plane, &self.endpoint, wanted)?;

        if sockets.acceptor.is_none() {
            let acceptor = plane.accept_guest(&self.endpoint).map_err(|error| OpenError {
                reason: PhaseReason::GuestSocketFailed,
                message: format!(
                    "failed to open the guest socket: {error} (its directory is created by the VM launcher \
                     and must be writable by the supervisor's user)"
                ),
            })?;
            sockets.acceptor = Some(acceptor);
        }

        if listen { sockets.ports.listen(plane, &self.endpoint) } else { Ok(()) }
    }

    /// Starts listening again. A failure is retried after the next health check.
    fn resume_listening(&self, wanted: &[Port], ports: &mut Ports) {
        let plane = self.services.plane.as_ref();
        let result = ports.bind(plane, &self.endpoint, wanted).and_then(|()| ports.listen(plane, &self.endpoint));
        if let Err(OpenError { message, .. }) = result {
            tracing::warn!(endpoint = %self.reporter.key(), error = message, "failed to resume listening");
        }
    }

    fn install_svid(&self, svids: &mut Subscription) -> SvidStatus {
        let state = svids.borrow_and_update().clone();
        let status = match state {
            SvidState::Ready { svid, update_error } => {
                if let Some(error) = &update_error {
                    // Other SVID errors are reported through the endpoint's phase.
                    tracing::warn!(endpoint = %self.reporter.key(), error, "failed to renew SVID");
                }
                self.endpoint.svid.replace(svid);
                return SvidStatus::Ready { rejected: update_error };
            }
            SvidState::Requested => SvidStatus::Missing("the identity source has not responded yet".to_owned()),
            SvidState::Pending(reason) => SvidStatus::Missing(reason),
            SvidState::Revoked(reason) => SvidStatus::Revoked(reason),
        };

        self.endpoint.svid.clear();
        status
    }

    /// Adds routes for all addresses or none, because nothing would release a partial set later.
    fn add_route(&self) -> BoxFuture<'static, Event> {
        let routes = Arc::clone(&self.services.routes);
        let spec = self.endpoint.spec();
        let added = spawn_blocking(move || {
            let added = spec.ips().try_for_each(|ip| routes.ensure(ip));
            if added.is_err() {
                // Errors for addresses that were never added are harmless.
                for ip in spec.ips() {
                    let _ = routes.release(ip);
                }
            }
            added
        });
        added.map(|added| Event::Routed(added.unwrap_or(Err(RouteError::Internal)))).boxed()
    }

    fn release_route(&self) -> BoxFuture<'static, Event> {
        let routes = Arc::clone(&self.services.routes);
        let spec = self.endpoint.spec();
        let released = spawn_blocking(move || {
            for ip in spec.ips() {
                if let Err(error) = routes.release(ip) {
                    tracing::warn!(%ip, %error, "failed to remove the route of a drained endpoint");
                }
            }
        });

        let event = released.map(|released| {
            if let Err(error) = released {
                tracing::warn!(%error, "failed to remove the route of a drained endpoint");
            }
            Event::Released
        });
        event.boxed()
    }
}
