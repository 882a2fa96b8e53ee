//! One task per endpoint: it does what [`Life`] says and tells it what happened. It decides nothing itself.

mod check;
mod inputs;
mod ports;
mod report;

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_model::Port;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use self::inputs::Inputs;
use self::ports::Ports;
pub use self::report::Reporter;
use super::lost::Lost;
use super::order::Key;
use super::plane::Services;
use super::state_machine::{Event, Failure, Goal, Life, Now, Step, Svid};
use super::why::Why;
use crate::endpoint::Endpoint;
use crate::identity::{IdentityRequest, Subscription, SvidState};

/// Everything the life of one endpoint works with.
pub(super) struct EndpointTask {
    /// The endpoint.
    pub endpoint: Arc<Endpoint>,
    /// What it needs from the rest of the program.
    pub means: Services,
    /// What the service wants of the endpoint.
    pub goal: watch::Receiver<Goal>,
    /// Tells novalet and operators how far the endpoint is.
    pub reporter: Arc<Reporter>,
    /// Where it notes that the guest is lost.
    pub lost: Arc<Lost>,
}

/// The sockets of an endpoint.
#[derive(Default)]
struct Sockets {
    ports: Ports,
    acceptor: Option<Box<dyn Send>>,
}

impl EndpointTask {
    /// Lives until the goal says it shall end, and everything is given back.
    pub(super) async fn run(self) -> Key {
        let mut goals = self.goal.clone();
        let goal = goals.borrow_and_update().clone();
        let (mut sockets, mut inputs) = (Sockets::default(), Inputs::new(goals, self.means.policy.watch()));
        let (mut life, steps) = Life::begin(goal, self.means.timing, &self.now());
        self.act(steps, &mut life, &mut sockets, &mut inputs);
        while !life.is_over() {
            let event = inputs.next(life.wakes(), |svids| self.put_in_force(svids)).await;
            let steps = life.take(event, &self.now());
            self.act(steps, &mut life, &mut sockets, &mut inputs);
        }
        self.reporter.key().clone()
    }

    fn now(&self) -> Now {
        Now {
            time: Instant::now(),
            has_svid: self.endpoint.svid.current().is_some(),
            is_known: self.means.policy.knows(&self.endpoint.spec()),
            decides: self.means.policy.decides(),
            open: self.endpoint.open_connections(),
            is_quiet: self.endpoint.is_quiet(),
        }
    }

    /// Does these steps, and those that follow on their answers.
    fn act(&self, steps: Vec<Step>, life: &mut Life, sockets: &mut Sockets, inputs: &mut Inputs) {
        let mut steps = VecDeque::from(steps);
        while let Some(step) = steps.pop_front() {
            if let Some(answer) = self.step(step, sockets, inputs) {
                steps.extend(life.take(answer, &self.now()));
            }
        }
    }

    /// Does one step; returns its answer if it has one at once.
    fn step(&self, step: Step, sockets: &mut Sockets, inputs: &mut Inputs) -> Option<Event> {
        match step {
            Step::Stage(stage) => self.endpoint.advance(stage),
            Step::Report(phase, why, message) => self.reporter.report(phase, why, &message),
            Step::Open { order, listen } => {
                return Some(Event::Opened(self.open(&order.workload.ports, listen, sockets)));
            }
            Step::CloseGuest => sockets.acceptor = None,
            Step::AwaitGuest(awaits) => self.endpoint.await_guest(awaits),
            Step::GuestLost => {
                tracing::warn!(endpoint = %self.reporter.key(), "nobody is behind the guest's link any more");
                self.lost.tell(self.reporter.key().clone(), false);
            }
            Step::FollowSvid => {
                let svids = self.means.identity.subscribe(IdentityRequest::of(&self.endpoint.spec()));
                let svids = inputs.svids.insert(svids);
                return Some(Event::Svid(self.put_in_force(svids)));
            }
            Step::AddRoute => inputs.route = Some(self.add_route()),
            Step::ReleaseRoute => inputs.route = Some(self.release_route()),
            Step::AskCredentials => {
                let (credentials, spec) = (Arc::clone(&self.means.credentials), self.endpoint.spec());
                let answered = async move { credentials.answered(&spec).await };
                inputs.question = Some(answered.map(|()| Event::Credentials).boxed());
            }
            Step::Check(order) => {
                let (plane, endpoint) = (Arc::clone(&self.means.plane), Arc::clone(&self.endpoint));
                inputs.question = Some(check::check(plane, endpoint, order).boxed());
            }
            Step::Share(is_served) => {
                let (pair, ip) = (&self.means.pair, self.endpoint.spec().ip);
                inputs.other = if is_served { pair.serve(ip) } else { pair.follow(ip) };
                self.endpoint.is_left.send_replace(false);
            }
            Step::LeaveCallers => {
                sockets.ports.leave(self.means.plane.as_ref(), &self.endpoint);
                self.endpoint.is_left.send_replace(true);
            }
            Step::TakeCallers(order) => {
                self.endpoint.is_left.send_replace(false);
                self.take_callers(&order.workload.ports, &mut sockets.ports);
            }
            Step::StopAsking => inputs.question = None,
            Step::GiveBack => {
                self.endpoint.svid.clear();
                self.endpoint.pod_ca.clear();
                sockets.ports.close(self.means.plane.as_ref(), &self.endpoint);
                inputs.give_back();
            }
            Step::Drained(why, cut) => self.reporter.report_drained(why, cut),
        }
        None
    }

    fn open(&self, wanted: &[Port], listen: bool, sockets: &mut Sockets) -> Result<(), Failure> {
        let plane = self.means.plane.as_ref();
        sockets.ports.bind(plane, &self.endpoint, wanted)?;
        if sockets.acceptor.is_none() {
            let acceptor = plane.accept_guest(&self.endpoint).map_err(|error| Failure {
                why: Why::GuestSocketFailed,
                message: format!(
                    "the guest's socket cannot be opened: {error} (its folder is made by whoever starts the VM; the supervisor's \
                     user must be able to write it)"
                ),
            })?;
            sockets.acceptor = Some(acceptor);
        }
        if listen { sockets.ports.listen(plane, &self.endpoint) } else { Ok(()) }
    }

    /// What fails here is tried again after the next check of the app.
    fn take_callers(&self, wanted: &[Port], ports: &mut Ports) {
        let plane = self.means.plane.as_ref();
        let listens = ports.bind(plane, &self.endpoint, wanted).and_then(|()| ports.listen(plane, &self.endpoint));
        if let Err(Failure { message, .. }) = listens {
            tracing::warn!(endpoint = %self.reporter.key(), message, "new callers are not answered");
        }
    }

    /// Puts the source's present SVID in force.
    fn put_in_force(&self, svids: &mut Subscription) -> Svid {
        let (svid, said) = match svids.borrow_and_update().clone() {
            SvidState::Ready { svid, refused } => (Some(svid), Svid::Ready { refused }),
            SvidState::Asked => (None, Svid::Missing("the identity source has not answered yet".to_owned())),
            SvidState::Pending(why) => (None, Svid::Missing(why)),
            SvidState::Revoked(why) => (None, Svid::Revoked(why)),
        };
        if let Svid::Ready { refused: Some(problem) } = &said {
            // Whatever else is missing is told with the endpoint's phase.
            tracing::warn!(endpoint = %self.reporter.key(), problem, "no new SVID");
        }
        match svid {
            Some(svid) => self.endpoint.svid.replace(svid),
            None => self.endpoint.svid.clear(),
        }
        said
    }

    /// All addresses or none: after a failure, nobody would give back the one that was added.
    fn add_route(&self) -> BoxFuture<'static, Event> {
        let (routes, spec) = (Arc::clone(&self.means.routes), self.endpoint.spec());
        let added = spawn_blocking(move || {
            let added = spec.ips().try_for_each(|ip| routes.ensure(ip));
            if added.is_err() {
                // Fails for those that were not added, which is as good.
                spec.ips().for_each(|ip| drop(routes.release(ip)));
            }
            added
        });
        let told = added.map(|added| match added {
            Ok(added) => Event::Routed(added.map_err(|error| error.to_string())),
            Err(_) => Event::Routed(Err(String::from("adding the route failed inside the supervisor"))),
        });
        told.boxed()
    }

    fn release_route(&self) -> BoxFuture<'static, Event> {
        let (routes, spec) = (Arc::clone(&self.means.routes), self.endpoint.spec());
        let released = spawn_blocking(move || {
            for ip in spec.ips() {
                if let Err(error) = routes.release(ip) {
                    tracing::warn!(%ip, %error, "the route of a drained endpoint stays");
                }
            }
        });
        let told = released.map(|released| {
            if let Err(error) = released {
                tracing::warn!(%error, "the route of a drained endpoint stays");
            }
            Event::Released
        });
        told.boxed()
    }
}
