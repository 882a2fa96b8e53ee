//! What a guest asks for: hello, then one of the ways out, all decided at the same point.
//!
//! ```text
//!                    /-- HTTP absolute form: per request  path -> decide(request) -> dial -> forward
//! hello -- proxy ---<--- CONNECT  --\
//!      \             \-- SOCKS5   ---> decide(opaque) -> dial -> first bytes checked -> copy
//!       \- dependency --------------/   only L7 rules: decide(connect), then HTTP inside, per request as above
//!       \- unix: as proxy
//!       \- icmp: per ping  decide(opaque) -> rate -> dial::ping
//!        \ presence: held open; its end means that the guest is gone
//!         \ trust: held open; the CAs of the pod, whose leaves answer TLS in tunnels of rules that intercept
//! ```
//! The caller is the endpoint whose link the connection came over. Nothing that the guest sends changes that.
//!
//! An app on the node itself says no hello: the socket that it calls on stands for one, `unix` or `dependency`.

mod credential;
mod http;
mod icmp;
mod intercept;
pub mod socks;
mod trust;
mod tunnel;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nova_daemon::guest::{self, HelloFailure};
use nova_daemon::unix::UnixStream;
use nova_engine::input::Direction;
use nova_proto::framed::Channel;
use nova_proto::hello::Kind as HelloKind;
use nova_proto::ids::PodUid;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;

use crate::audit::{AuditSink, Kind, Record, Verdict};
use crate::authz::Decider;
use crate::conn::{Accepted, Caller, Guard, Live, Registry, until_overdue};
use crate::dial::Dialer;
use crate::endpoint::{Admission, Endpoint, EndpointSpec, Stage};
use crate::identity::PodCas;
use crate::limits::memory::Account;
use crate::net::stream::{Prefixed, Stream};
use crate::policy::active::PolicyCell;
use crate::proxy::accept::CallSocket;
use crate::proxy::serve::{Thread, request_time};
use crate::reason::Reason;
use crate::tls::Leaves;

/// How long a call waits for the first SVID of its endpoint. SPIRE's agent looks for new entries every 5 s.
const FIRST_SVID: Duration = Duration::from_secs(10);
/// How long it waits for an endpoint that has served before.
const EARLY: Duration = Duration::from_secs(2);
/// How long a presence connection does. A relay sends calls to whoever has held one for longer, and the other instance may serve them.
const PRESENCE_EARLY: Duration = Duration::from_millis(100);
/// How often the SVID of a guest that is there is looked at.
const SVID_LOOK: Duration = Duration::from_secs(5);
/// A proxy connection on which the app says nothing for this long is closed.
const FIRST_BYTE: Duration = Duration::from_secs(60);
/// How long a guest's relay may take to learn from the end of its presence connection that it has to go to the other instance. What
/// it opens until then is served here.
const RELAY_TIME: Duration = Duration::from_millis(500);

/// Says of a guest, by pod and generation, whether it is there.
pub type Presence = mpsc::UnboundedSender<(PodUid, u64, bool)>;

/// The egress service of one data-plane thread.
pub struct Egress {
    decider: Rc<Decider>,
    dialer: Rc<Dialer>,
    audit: Arc<AuditSink>,
    policy: Arc<PolicyCell>,
    registry: Arc<Registry>,
    presence_news: Presence,
    pod_cas: Arc<PodCas>,
    leaves: Leaves,
}

/// One connection of a guest, shared by its requests and tunnels.
struct Guest {
    egress: Rc<Egress>,
    endpoint: Arc<Endpoint>,
    spec: Arc<EndpointSpec>,
    /// The connection's record and its place under the cap, held until its last tunnel ends.
    conn: crate::conn::Identified,
    /// The socket that the app called on, if it runs on the node itself.
    on: Option<CallSocket>,
    /// How the last request or tunnel of the connection ended.
    close: Cell<Reason>,
    #[allow(dead_code, reason = "keeps the connection listed")]
    listed: Guard,
}

impl Egress {
    /// The service for this thread.
    #[must_use]
    pub fn new(thread: Thread, presence_news: Presence, pod_cas: Arc<PodCas>) -> Self {
        let Thread { decider, dialer, audit, policy, registry } = thread;
        Self { decider, dialer, audit, policy, registry, presence_news, pod_cas, leaves: Leaves::default() }
    }

    /// Serves one guest connection that has its place, from accept to close; `turn` is how long it waits under the
    /// endpoint's rate. Steps that do not watch the endpoint themselves (a hello, a dial) end with it as well.
    pub async fn serve(
        self: Rc<Self>,
        admission: Admission,
        turn: Duration,
        stream: UnixStream,
        on: Option<CallSocket>,
    ) {
        let gone = Arc::clone(admission.endpoint());
        let held = Account::open(&gone.memory, None);
        let carrying = pin!(self.carry(admission, turn, stream, on));
        tokio::select! {
            biased;
            () = held.run(carrying) => {}
            () = until_overdue(&gone) => {}
        }
    }

    async fn carry(self: Rc<Self>, admission: Admission, turn: Duration, stream: UnixStream, on: Option<CallSocket>) {
        let mut accepted = Accepted::counted(admission, &self.audit, Direction::Egress);
        let endpoint = Arc::clone(&accepted.endpoint);
        let link = endpoint.link_from_guest();
        let (kind, target, stream) = match &on {
            Some(CallSocket::Proxy) => (HelloKind::Unix, String::new(), Channel::new(stream, false)),
            Some(CallSocket::To(target)) => (HelloKind::Dependency, target.clone(), Channel::new(stream, false)),
            None => match guest::receive(stream, accepted.spec.guest.boot_token).await {
                Ok((hello, stream)) => {
                    endpoint.silence.end();
                    (hello.kind, hello.target, stream)
                }
                Err(failure) => {
                    return accepted.record.deny(match failure {
                        HelloFailure::Bad => Reason::BadHello,
                        HelloFailure::Token => Reason::WrongToken,
                    });
                }
            },
        };
        let is_ready = self.is_ready(&endpoint, kind).await;
        if !is_ready && kind != HelloKind::Presence {
            return accepted.record.deny(Reason::EndpointNotReady);
        }
        // The wait comes after the hello, since a presence connection does not wait.
        if kind == HelloKind::Presence {
            endpoint.uncount_arrival();
        } else if !turn.is_zero() {
            tokio::time::sleep(turn).await;
        }
        accepted.record.verdict(Verdict::Allow, Reason::Connect, &Arc::default(), &Arc::default());
        let stream = Stream::Guest(Box::new(stream), link);
        match kind {
            // Nothing was refused: the relay asks again.
            HelloKind::Presence if !is_ready => accepted.record.close(Reason::EndpointNotReady),
            HelloKind::Presence => self.presence(&endpoint, accepted, stream).await,
            HelloKind::Trust => trust::serve(&self, accepted, stream).await,
            HelloKind::Proxy => proxy(self.guest(accepted, "proxy", on), stream, http::Mode::Proxy).await,
            HelloKind::Dependency => dependency(self.guest(accepted, &target, on), stream, &target).await,
            HelloKind::Unix => proxy(self.guest(accepted, "egress socket", on), stream, http::Mode::Socket).await,
            HelloKind::Icmp => icmp::serve(self.guest(accepted, "pings", on), stream).await,
            _ => accepted.record.deny(Reason::Unsupported),
        }
    }

    /// Whether the endpoint can serve this now, or soon.
    async fn is_ready(&self, endpoint: &Endpoint, kind: HelloKind) -> bool {
        let may_return = endpoint.stage() == Stage::Waiting && endpoint.awaits_guest();
        if kind == HelloKind::Trust {
            // The app starts in a few seconds, with its CA or for good without. An SVID may take longer, and the CA needs none.
            return !may_return && endpoint.stage() < Stage::Closed;
        }
        if !may_return {
            // A guest may be up a moment before its SVID is there.
            let patience = match kind {
                HelloKind::Presence => PRESENCE_EARLY,
                _ if endpoint.is_new() => FIRST_SVID,
                _ => EARLY,
            };
            let mut stage = endpoint.watch_stage();
            let _too_long = tokio::time::timeout(patience, stage.wait_for(|stage| *stage > Stage::Waiting)).await;
        }
        let is_open = (Stage::EgressOnly..Stage::Closed).contains(&endpoint.stage());
        match kind {
            HelloKind::Presence => may_return || is_open && self.policy.serves(endpoint),
            _ => is_open,
        }
    }

    fn guest(self: Rc<Self>, accepted: Accepted, what: &str, on: Option<CallSocket>) -> Rc<Guest> {
        let listed = self.registry.enter(Live {
            decision_id: accepted.record.decision_id().to_owned(),
            direction: Direction::Egress,
            workload: accepted.spec.workload.id.to_string(),
            peer: "guest".to_owned(),
            what: what.to_owned(),
            since: std::time::Instant::now(),
        });
        let conn = accepted.identified(Caller { identity: None, addr: None });
        Rc::new(Guest {
            egress: self,
            endpoint: Arc::clone(&conn.endpoint),
            spec: Arc::clone(&conn.spec),
            conn,
            on,
            close: Cell::new(Reason::Aborted),
            listed,
        })
    }

    /// Waits until the guest's calls are better left to the other instance.
    async fn until_left(&self, endpoint: &Endpoint) {
        let (mut policy, mut is_left) = (self.policy.watch(), endpoint.is_left.subscribe());
        let mut credentials = endpoint.credentials_elsewhere.subscribe();
        while self.policy.serves(endpoint) {
            tokio::select! {
                _ = policy.changed() => {}
                _ = is_left.changed() => {}
                _ = credentials.changed() => {}
                // Nobody tells of an SVID that ends.
                () = tokio::time::sleep(SVID_LOOK) => {}
            }
        }
    }

    /// Holds the connection while the guest lives and its calls are served here. A presence that ends on this side is no loss.
    async fn presence(&self, endpoint: &Endpoint, mut accepted: Accepted, mut stream: Stream) {
        let mut stage = endpoint.watch_stage();
        let is_late = *stage.borrow() >= Stage::Draining;
        let (pod, generation) = (accepted.spec.pod_uid.clone(), accepted.spec.generation);
        // Fails only when the control service is gone, and with it the process.
        let tell = |is_there| drop(self.presence_news.send((pod.clone(), generation, is_there)));
        if endpoint.awaits_guest() {
            tell(true);
        }
        let gone = async {
            // The guest should send nothing here. What it sends all the same is dropped.
            let mut unread = vec![0; 4096];
            while !matches!(stream.read(&mut unread).await, Ok(0) | Err(_)) {}
        };
        tokio::select! {
            _ = stage.wait_for(|stage| *stage >= Stage::Draining) => accepted.record.close(Reason::Draining),
            () = self.until_left(endpoint) => accepted.record.close(Reason::EndpointNotReady),
            () = gone => {
                accepted.record.close(Reason::Done);
                return tell(false);
            }
        }
        drop(stream);
        if !is_late {
            // Still counted as open, so the drain does not end, and the guest's socket does not go.
            let patience = RELAY_TIME.min(request_time(endpoint));
            let _ = tokio::time::timeout(patience, stage.wait_for(|stage| *stage >= Stage::Closed)).await;
        }
    }
}

impl Guest {
    /// Notes how a request or tunnel of the connection ended.
    fn ended(&self, how: Reason) {
        self.close.set(how);
    }

    /// Notes that something on this connection was allowed.
    fn serves(&self) {
        self.conn.record.serves();
    }

    /// To be awaited before a denial is told: see [`AuditSink::throttle`].
    async fn throttle(&self) {
        self.egress.audit.throttle(&self.spec.pod_uid).await;
    }

    /// To be awaited before a request or tunnel of the connection is decided: see [`AuditSink::turn`].
    async fn turn(&self) {
        self.egress.audit.turn(&self.spec, None).await;
    }

    /// Opens a record for a request or tunnel of this connection.
    fn record(&self) -> Record {
        // As the endpoint is now: what it may use can change while a connection lives.
        Record::open(&self.egress.audit, Kind::Request, Direction::Egress, &self.endpoint.spec())
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.conn.record.close(self.close.get());
    }
}

/// Waits for the first bytes of an app. `None` a moment after its endpoint began to drain: they may be on their way, but an app that
/// sends nothing must not hold up the drain. A connection that came during the drain is waited for, since the app may need it to finish.
async fn while_wanted<T>(endpoint: &Endpoint, first: impl Future<Output = T>) -> Option<T> {
    let mut stage = endpoint.watch_stage();
    let is_draining = *stage.borrow() >= Stage::Draining;
    let unwanted = async {
        let _ = stage.wait_for(|stage| *stage >= Stage::Draining).await;
        tokio::time::sleep(request_time(endpoint)).await;
    };
    tokio::select! {
        biased;
        said = first => Some(said),
        () = unwanted, if !is_draining => None,
    }
}

/// HTTP and SOCKS5 share the proxy port; the first byte tells them apart: no HTTP method starts with 5.
async fn proxy(guest: Rc<Guest>, mut stream: Stream, mode: http::Mode) {
    let mut first = vec![0; 4096];
    let reading = tokio::time::timeout(FIRST_BYTE, stream.read(&mut first));
    let Some(read) = while_wanted(&guest.endpoint, reading).await else { return guest.ended(Reason::Draining) };
    let read = match read {
        Ok(Ok(read @ 1..)) => read,
        Ok(Ok(_)) => return guest.ended(Reason::Done),
        Ok(Err(_)) => return guest.ended(Reason::Reset),
        Err(_) => return guest.ended(Reason::IdleTimeout),
    };
    first.truncate(read);
    let stream = Prefixed::new(Bytes::from(first), stream);
    if stream.first().first() == Some(&crate::protocol::socks5::VERSION) {
        socks::serve(guest, stream).await;
    } else {
        http::serve(guest, stream, mode).await;
    }
}

/// A fixed dependency: one of the endpoint's own list, decided like any other destination.
async fn dependency(guest: Rc<Guest>, stream: Stream, target: &str) {
    guest.turn().await;
    let mut record = guest.record();
    let declared = guest.spec.dependencies.iter().find(|dependency| {
        target.strip_prefix(dependency.host.as_str()).and_then(|rest| rest.strip_prefix(':'))
            == Some(dependency.port.to_string().as_str())
    });
    let Some(declared) = declared else {
        record.detail("undeclared");
        record.fault(format!("the endpoint has no dependency {}", target.escape_default()));
        record.deny(Reason::BadDestination);
        guest.ended(Reason::BadDestination);
        guest.throttle().await;
        return stream.abort().await;
    };
    let stream = Prefixed::new(Bytes::new(), stream);
    match tunnel::open_named(&guest, declared.host.as_str(), declared.port, &mut record).await {
        Ok(opened) => http::carry(guest, opened, stream, record).await,
        Err(reason) => {
            guest.ended(reason);
            guest.throttle().await;
            stream.abort().await;
        }
    }
}
