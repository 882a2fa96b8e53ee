//! Egress proxy. Each guest connection starts with a hello that selects a mode, and all modes share one decision point.
//!
//! ```text
//!                    /-- HTTP absolute form: per request  path -> decide(request) -> dial -> forward
//! hello -- proxy ---<--- CONNECT  --\
//!      \             \-- SOCKS5   ---> decide(opaque) -> dial -> first bytes checked -> copy
//!       \- dependency --------------/   only L7 rules: decide(connect), then HTTP inside, per request as above
//!       \- unix: as proxy
//!       \- icmp: per ping  decide(opaque) -> rate -> dial::ping
//!       \- udp: one flow  decide(opaque) -> dial -> datagrams
//!       \- dns: one query  the cluster's zone, or decide(connect) -> rate -> lookup
//!         \ presence: held open; closes when the guest exits
//!          \ trust: held open; delivers the pod's CAs, which issue the leaves for TLS interception
//! ```
//! The caller is always the endpoint that owns the link the connection arrived on. Nothing the guest sends can change
//! that.
//!
//! A node-local app sends no hello. The socket it connects to implies the kind, `unix` or `dependency`.

mod credential;
mod dns;
mod filter;
mod http;
mod icmp;
mod intercept;
mod route;
pub(crate) mod socks;
mod token;
mod trust;
mod tunnel;
mod udp;

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nova_audit::{DetailCode, Direction, Reason, RecordKind, Verdict};
use nova_daemon::guest::{self, ReceiveHelloError};
use nova_daemon::net::unix::UnixStream;
use nova_engine::data::pod_subject;
use nova_identity::PodCaIssuer;
use nova_proto::frame::Framing;
use nova_proto::framed::Channel;
use nova_proto::hello::HelloKind;
use nova_proto::ids::PodUid;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tracing::Instrument;

use self::http::HttpMode;
pub(crate) use self::token::TokenClient;
use crate::audit::{AuditSink, Record};
use crate::authz::Decider;
use crate::cause::log_cause;
use crate::conn::{Accepted, Caller, ConnectionInfo, ConnectionRegistry, RegistrationGuard, until_close_deadline};
use crate::dial::Dialer;
use crate::endpoint::{Admission, Endpoint, EndpointSpec, EndpointStage};
use crate::limits::memory::MemoryAccount;
use crate::net::stream::{PrefixedStream, Stream};
use crate::policy::active::PolicyCell;
use crate::proxy::accept::EgressSocket;
use crate::proxy::serve::{WorkerContext, drain_grace_period};
use crate::tls::LeafCache;

/// How long a connection waits for its endpoint's first SVID. The SPIRE agent polls for new entries every 5 s.
const FIRST_SVID_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection waits for a previously serving endpoint to become ready again.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a presence connection waits for readiness. Short because the relay sends traffic to any instance that holds
/// one for longer, while the other instance may be able to serve it.
const PRESENCE_READY_TIMEOUT: Duration = Duration::from_millis(100);
/// Interval between SVID expiry checks while a presence connection is open.
const SVID_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a proxy connection may stay silent before its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the relay to notice that its presence connection closed and switch to the other instance.
/// Connections opened meanwhile are still served here.
const RELAY_FAILOVER_DELAY: Duration = Duration::from_millis(500);

/// Sends guest presence changes as (pod, generation, is present).
pub(crate) type PresenceSender = mpsc::UnboundedSender<(PodUid, u64, bool)>;

/// The egress service of one data-plane thread.
pub(crate) struct Egress {
    decider: Rc<Decider>,
    dialer: Rc<Dialer>,
    audit: Arc<AuditSink>,
    policy: Arc<PolicyCell>,
    registry: Arc<ConnectionRegistry>,
    presence_tx: PresenceSender,
    pod_cas: Arc<PodCaIssuer>,
    leaves: LeafCache,
    tokens: TokenClient,
}

/// State of one guest connection, shared by its requests and tunnels.
struct GuestConnection {
    egress: Rc<Egress>,
    endpoint: Arc<Endpoint>,
    spec: Arc<EndpointSpec>,
    /// The workload's `tenant/name`, for decision inputs.
    workload: Arc<str>,
    /// The key of this pod, for lookups in the policy data.
    subject: String,
    /// The connection's audit record and admission, held until its last tunnel closes.
    conn: crate::conn::Identified,
    /// The socket that a node-local app connected to. `None` for a guest.
    app_socket: Option<EgressSocket>,
    /// The close reason of the most recent request or tunnel.
    close_reason: Cell<Reason>,
    #[allow(dead_code, reason = "keeps the connection registered")]
    registration: RegistrationGuard,
}

impl Egress {
    pub(crate) fn new(
        worker: WorkerContext,
        presence_tx: PresenceSender,
        pod_cas: Arc<PodCaIssuer>,
        tokens: TokenClient,
    ) -> Self {
        let WorkerContext { decider, dialer, audit, policy, registry } = worker;
        Self { decider, dialer, audit, policy, registry, presence_tx, pod_cas, leaves: LeafCache::default(), tokens }
    }

    /// Serves an admitted guest connection until it closes. `rate_delay` is the wait imposed by the endpoint's
    /// connection rate limit.
    ///
    /// Steps that do not watch the endpoint themselves, such as reading the hello or dialing, are also aborted when it
    /// closes.
    pub(crate) async fn serve(
        self: Rc<Self>,
        admission: Admission,
        rate_delay: Duration,
        stream: UnixStream,
        app_socket: Option<EgressSocket>,
    ) {
        let endpoint = Arc::clone(admission.endpoint());
        let account = MemoryAccount::open(&endpoint.memory, None);

        let serving = pin!(async {
            let accepted = Accepted::from_admission(admission, &self.audit, Direction::Egress);
            let span = accepted.record.span();
            span.record("peer", if app_socket.is_some() { "app" } else { "guest" });
            self.serve_connection(accepted, rate_delay, stream, app_socket).instrument(span).await;
        });

        tokio::select! {
            biased;
            () = account.run(serving) => {}
            () = until_close_deadline(&endpoint, None) => {}
        }
    }

    async fn serve_connection(
        self: Rc<Self>,
        mut accepted: Accepted,
        rate_delay: Duration,
        stream: UnixStream,
        app_socket: Option<EgressSocket>,
    ) {
        let endpoint = Arc::clone(&accepted.endpoint);
        let link = endpoint.link_from_guest();

        let (kind, target, stream) = match &app_socket {
            Some(EgressSocket::Proxy) => (HelloKind::Unix, String::new(), Channel::new(stream, Framing::Raw)),
            Some(EgressSocket::Dependency(target)) => {
                (HelloKind::Dependency, target.clone(), Channel::new(stream, Framing::Raw))
            }
            None => match guest::receive(stream, accepted.spec.guest.boot_token).await {
                Ok((hello, stream)) => {
                    endpoint.first_contact.mark_connected();
                    (hello.kind, hello.target, stream)
                }
                Err(failure) => {
                    return accepted.record.deny(match failure {
                        ReceiveHelloError::Invalid => Reason::BadHello,
                        ReceiveHelloError::TokenMismatch => Reason::WrongToken,
                    });
                }
            },
        };

        let is_ready = self.is_ready(&endpoint, kind).await;
        if !is_ready && kind != HelloKind::Presence {
            return accepted.record.deny(Reason::EndpointNotReady);
        }

        // Delay only after the hello, because presence connections are exempt from the rate limit.
        if kind == HelloKind::Presence {
            endpoint.refund_connection();
        } else if !rate_delay.is_zero() {
            tokio::time::sleep(rate_delay).await;
        }

        accepted.record.verdict(Verdict::Allow, Reason::Connect);
        let stream = Stream::Guest(Box::new(stream), link);

        // Boxed, so that a connection holds only the state of its own kind.
        let handler: Pin<Box<dyn Future<Output = ()>>> = match kind {
            // Not a denial: the relay will retry.
            HelloKind::Presence if !is_ready => return accepted.record.set_close_reason(Reason::EndpointNotReady),
            HelloKind::Presence => Box::pin(self.serve_presence(&endpoint, accepted, stream)),
            HelloKind::Trust => Box::pin(trust::serve(&self, accepted, stream)),
            HelloKind::Proxy => {
                Box::pin(serve_proxy(self.register(accepted, "proxy", app_socket), stream, HttpMode::Proxy))
            }
            HelloKind::Dependency => {
                Box::pin(serve_dependency(self.register(accepted, &target, app_socket), stream, &target))
            }
            HelloKind::Unix => {
                Box::pin(serve_proxy(self.register(accepted, "egress socket", app_socket), stream, HttpMode::Socket))
            }
            HelloKind::Icmp => Box::pin(icmp::serve(self.register(accepted, "pings", app_socket), stream)),
            HelloKind::Udp => {
                Box::pin(udp::serve(self.register(accepted, &format!("{target}/udp"), app_socket), stream, &target))
            }
            HelloKind::Dns => Box::pin(dns::serve(self.register(accepted, "DNS query", app_socket), stream)),
            _ => return accepted.record.deny(Reason::Unsupported),
        };
        handler.await;
    }

    /// Returns whether the endpoint can serve a connection of this kind, waiting briefly if it is still starting.
    async fn is_ready(&self, endpoint: &Endpoint, kind: HelloKind) -> bool {
        let guest_may_reconnect = endpoint.stage() == EndpointStage::Waiting && endpoint.awaits_guest();
        if kind == HelloKind::Trust {
            // The app starts within seconds and never gets its CA if it is not there by then. The CA does not depend on
            // the SVID, which may take longer.
            return !guest_may_reconnect && endpoint.stage() < EndpointStage::Closed;
        }

        if !guest_may_reconnect {
            // A guest may boot shortly before its SVID arrives.
            let timeout = match kind {
                HelloKind::Presence => PRESENCE_READY_TIMEOUT,
                _ if endpoint.is_new() => FIRST_SVID_TIMEOUT,
                _ => READY_TIMEOUT,
            };

            let mut stage = endpoint.watch_stage();
            let _elapsed = tokio::time::timeout(timeout, stage.wait_for(|stage| *stage > EndpointStage::Waiting)).await;
        }

        let is_open = (EndpointStage::EgressOnly..EndpointStage::Closed).contains(&endpoint.stage());
        match kind {
            HelloKind::Presence => guest_may_reconnect || is_open && self.policy.serves(endpoint),
            _ => is_open,
        }
    }

    fn register(
        self: Rc<Self>,
        accepted: Accepted,
        description: &str,
        app_socket: Option<EgressSocket>,
    ) -> Rc<GuestConnection> {
        let registration = self.registry.register(ConnectionInfo {
            decision_id: accepted.record.decision_id().to_owned(),
            direction: Direction::Egress,
            workload: accepted.spec.workload.key(),
            peer: "guest".to_owned(),
            target: description.to_owned(),
            opened_at: std::time::Instant::now(),
        });

        let conn = accepted.identify(Caller { identity: None, addr: None });
        let workload = conn.spec.workload.key().to_string();
        Rc::new(GuestConnection {
            egress: self,
            endpoint: Arc::clone(&conn.endpoint),
            spec: Arc::clone(&conn.spec),
            subject: pod_subject(&workload, conn.spec.pod_uid.as_str()),
            workload: workload.into(),
            conn,
            app_socket,
            close_reason: Cell::new(Reason::Aborted),
            registration,
        })
    }

    /// Resolves when the guest's traffic should be handed over to the other instance.
    async fn wait_for_handover(&self, endpoint: &Endpoint) {
        let mut policy = self.policy.watch();
        let mut handed_over = endpoint.defers_to_peer.subscribe();
        let mut credentials = endpoint.peer_has_credentials.subscribe();
        while self.policy.serves(endpoint) {
            tokio::select! {
                _ = policy.changed() => {}
                _ = handed_over.changed() => {}
                _ = credentials.changed() => {}
                // SVID expiry has no notification, so poll for it.
                () = tokio::time::sleep(SVID_POLL_INTERVAL) => {}
            }
        }
    }

    /// Holds a presence connection open while the guest is alive and this instance serves it. Closing it from this side
    /// is not reported as a lost guest.
    async fn serve_presence(&self, endpoint: &Endpoint, mut accepted: Accepted, mut stream: Stream) {
        let mut stage = endpoint.watch_stage();
        let was_draining = *stage.borrow() >= EndpointStage::Draining;
        let pod = accepted.spec.pod_uid.clone();
        let generation = accepted.spec.generation;

        // Fails only if the control service has stopped, in which case the process is exiting.
        let report_presence = |is_present| drop(self.presence_tx.send((pod.clone(), generation, is_present)));
        if endpoint.awaits_guest() {
            report_presence(true);
        }

        let disconnected = async {
            // The guest should not send anything here. Discard it if it does.
            let mut discard = vec![0; 4096];
            while !matches!(stream.read(&mut discard).await, Ok(0) | Err(_)) {}
        };

        tokio::select! {
            _ = stage.wait_for(|stage| *stage >= EndpointStage::Draining) => accepted.record.set_close_reason(Reason::Draining),
            () = self.wait_for_handover(endpoint) => accepted.record.set_close_reason(Reason::EndpointNotReady),
            () = disconnected => {
                accepted.record.set_close_reason(Reason::Done);
                return report_presence(false);
            }
        }

        drop(stream);
        if !was_draining {
            // The connection still counts as open, which holds up the drain and keeps the guest's socket available.
            let timeout = RELAY_FAILOVER_DELAY.min(drain_grace_period(endpoint));
            let _ = tokio::time::timeout(timeout, stage.wait_for(|stage| *stage >= EndpointStage::Closed)).await;
        }
    }
}

impl GuestConnection {
    fn set_close_reason(&self, reason: Reason) {
        self.close_reason.set(reason);
    }

    /// Records that a request or tunnel on this connection was allowed.
    fn mark_active(&self) {
        self.conn.record.mark_served();
    }

    /// Applies the audit log's denial rate limit. Await this before sending a denial.
    async fn throttle_denial(&self) {
        self.egress.audit.throttle_denial(&self.spec.pod_uid).await;
    }

    /// Waits for the endpoint's audit log budget. Await this before deciding a request or tunnel.
    async fn wait_for_audit_budget(&self) {
        self.egress.audit.throttle(&self.spec, None, "").await;
    }

    /// Opens an audit record for a request or tunnel on this connection.
    fn open_record(&self) -> Record {
        // Use the current spec, which may have changed since the connection was accepted.
        Record::open(&self.egress.audit, RecordKind::Request, Direction::Egress, &self.endpoint.spec())
    }
}

impl Drop for GuestConnection {
    fn drop(&mut self) {
        self.conn.record.set_close_reason(self.close_reason.get());
    }
}

/// Awaits `first`, the app's first bytes, or returns `None` shortly after the endpoint starts draining.
///
/// The grace period covers bytes in flight without letting a silent app hold up the drain. Connections opened during
/// the drain are exempt, since the app may need them to finish its work.
async fn unless_drained<T>(endpoint: &Endpoint, first: impl Future<Output = T>) -> Option<T> {
    let mut stage = endpoint.watch_stage();
    let is_draining = *stage.borrow() >= EndpointStage::Draining;

    let drained = async {
        let _ = stage.wait_for(|stage| *stage >= EndpointStage::Draining).await;
        tokio::time::sleep(drain_grace_period(endpoint)).await;
    };

    tokio::select! {
        biased;
        output = first => Some(output),
        () = drained, if !is_draining => None,
    }
}

/// Serves HTTP or SOCKS5 on the proxy port. The first byte distinguishes them, since no HTTP method starts with 0x05.
async fn serve_proxy(guest: Rc<GuestConnection>, mut stream: Stream, mode: HttpMode) {
    let mut first = vec![0; 4096];
    let reading = tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.read(&mut first));
    let read = match unless_drained(&guest.endpoint, reading).await {
        Some(Ok(Ok(read @ 1..))) => read,
        Some(Ok(Ok(_))) => return guest.set_close_reason(Reason::Done),
        Some(Ok(Err(error))) => {
            log_cause!(&error, "failed to read from the app");
            return guest.set_close_reason(Reason::Reset);
        }
        Some(Err(_)) => return guest.set_close_reason(Reason::IdleTimeout),
        None => return guest.set_close_reason(Reason::Draining),
    };

    first.truncate(read);
    let stream = PrefixedStream::new(Bytes::from(first), stream);
    if stream.prefix().first() == Some(&crate::protocol::socks5::VERSION) {
        Box::pin(socks::serve(guest, stream)).await;
    } else {
        Box::pin(http::serve(guest, stream, mode)).await;
    }
}

/// Serves a connection to one of the endpoint's declared dependencies. It is authorized like any other destination.
async fn serve_dependency(guest: Rc<GuestConnection>, stream: Stream, target: &str) {
    guest.wait_for_audit_budget().await;
    let mut record = guest.open_record();

    let declared = guest.spec.dependencies.iter().find(|dependency| {
        target.strip_prefix(dependency.host.as_str()).and_then(|rest| rest.strip_prefix(':'))
            == Some(dependency.port.to_string().as_str())
    });

    let Some(declared) = declared else {
        record.set_detail(DetailCode::Undeclared);
        record.set_fault(format!("the endpoint has no dependency {}", target.escape_default()));
        record.deny(Reason::BadDestination);
        guest.set_close_reason(Reason::BadDestination);
        guest.throttle_denial().await;
        return stream.abort().await;
    };

    let stream = PrefixedStream::new(Bytes::new(), stream);
    match tunnel::open(&guest, &declared.host, declared.port, &mut record).await {
        Ok(opened) => http::run_tunnel(guest, opened, stream, record).await,
        Err(reason) => {
            guest.set_close_reason(reason);
            guest.throttle_denial().await;
            stream.abort().await;
        }
    }
}
