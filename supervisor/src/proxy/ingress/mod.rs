//! Inbound connections to a workload: accept, authenticate, authorize, dial, copy, audit.
//!
//! ```text
//! tcp  --------------------------------\                 /-- raw:  decide(opaque)  -> guest, byte copy
//!                                       decide(connect) <
//! mtls -- handshake, exactly one peer --/                 \-- http: framing -> path -> decide(request) -> guest
//! tls  -- handshake, no certificate ----/
//! ```
//! An `mtls` or `tcp` port serves both kinds of client if it has rules for both; see [`detect`].
//!
//! A caller with no grant is denied at `decide(connect)`, before any application data is parsed. A caller's
//! supervisor is told whether its connection was accepted; any other client is reset if it was not.

mod client;
mod detect;
mod http;
mod origin;
mod probe;
mod source;
mod tcp;
mod tls;
mod token;
mod unused;
mod xfcc;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt;
use nova_audit::{DetailCode, Direction, Reason};
use nova_engine::input::{Input, Peer};
use nova_model::{Mode, Protocol};
use tokio::net::TcpStream;
use tracing::Instrument;

use self::client::PendingClient;
use self::detect::Detector;
use self::source::{ClientSource, PodWatcher};
use crate::audit::AuditSink;
use crate::authz::{Decider, Permit};
use crate::conn::{
    Accepted, Caller, CloseWatcher, ConnectionInfo, ConnectionRegistry, Identified, PeerWatcher, until_close_deadline,
    until_closed,
};
use crate::dial::{Dialer, UpstreamProtocol};
use crate::endpoint::port::{OpenPort, PortStage};
use crate::endpoint::{Endpoint, EndpointStage};
use crate::jwt::TokenIssuers;
use crate::limits::memory::MemoryAccount;
use crate::net::addressing::Addressing;
use crate::net::stream::Stream;
use crate::policy::active::PolicyCell;
use crate::proxy::serve::WorkerContext;
use crate::tls::{Certificates, PeerIdentity, PeerVerifier};

/// The inbound proxy for one data-plane thread.
pub(crate) struct Ingress {
    decider: Rc<Decider>,
    dialer: Rc<Dialer>,
    audit: Arc<AuditSink>,
    policy: Arc<PolicyCell>,
    registry: Arc<ConnectionRegistry>,
    authn: AuthnContext,
    tls: tls::TlsTerminator,
}

/// Trust material and certificates used to authenticate inbound connections.
#[derive(Clone)]
pub(crate) struct AuthnContext {
    /// Verifier for client certificates on `mtls` ports.
    pub verifier: Arc<PeerVerifier>,
    /// Server certificates available to `tls` ports.
    pub certificates: Arc<Certificates>,
    /// Issuers of bearer tokens on `tls` ports.
    pub tokens: Arc<TokenIssuers>,
}

impl Ingress {
    pub(crate) fn new(worker: WorkerContext, authn: AuthnContext) -> Self {
        let WorkerContext { decider, dialer, audit, policy, registry } = worker;
        let tls = tls::TlsTerminator::new(Arc::clone(&authn.verifier), Arc::clone(&authn.certificates));
        Self { decider, dialer, audit, policy, registry, authn, tls }
    }

    /// Returns a watcher for drain, port removal, certificate expiry, and changes to the policy or the client's pod.
    fn close_watcher(&self, conn: &Identified, port: &OpenPort, permit: &Permit) -> CloseWatcher {
        let verifier = &self.authn.verifier;
        let peer = conn.caller.identity.clone().map(|identity| PeerWatcher::new(identity, Arc::clone(verifier)));
        let watcher = CloseWatcher::new(&conn.endpoint, &self.policy).with_port(port).with_peer(peer);

        match PodWatcher::new(self, conn, &port.spec, permit) {
            Some(pod) => watcher.with_revocation(pod.until_deselected()),
            None => watcher,
        }
    }

    /// Returns the mapping to the addresses that rules, audit records and apps see for a connection to `port`.
    fn addressing(&self, port: &OpenPort) -> Addressing {
        if port.spec.listen.is_some() { Addressing::Routed } else { self.dialer.addressing() }
    }

    /// Serves one connection from accept to close.
    ///
    /// The drain deadlines of the endpoint and the port are enforced here too, so that they also cancel steps such as
    /// dialing that do not watch for them.
    pub(crate) async fn serve(
        self: Rc<Self>,
        endpoint: Arc<Endpoint>,
        port: OpenPort,
        tcp: TcpStream,
        peer_addr: SocketAddr,
    ) {
        let peer_addr = self.addressing(&port).nominal_client(peer_addr);
        tokio::select! {
            biased;
            () = self.admit(&endpoint, &port, tcp, peer_addr) => {}
            () = until_close_deadline(&endpoint, Some(&port)) => {}
        }
    }

    /// Waits for admission, then serves the connection.
    ///
    /// The future is boxed and charged to the memory budget only after admission, so queued connections stay small.
    async fn admit(self: Rc<Self>, endpoint: &Arc<Endpoint>, port: &OpenPort, tcp: TcpStream, peer_addr: SocketAddr) {
        if port.is_probe_port() {
            return Box::pin(probe::serve(&self, endpoint, port, tcp, peer_addr)).await;
        }

        let Some(accepted) = Box::pin(Accepted::new(endpoint, &self.audit, Direction::Ingress, peer_addr)).await else {
            return Stream::Tcp(tcp).abort().await;
        };
        let account = MemoryAccount::open(&endpoint.memory, Some(peer_addr.ip()));
        let span = accepted.record.span();
        account.run(Box::pin(self.serve_admitted(accepted, port, tcp, peer_addr).instrument(span))).await;
    }

    async fn serve_admitted(
        self: Rc<Self>,
        mut accepted: Accepted,
        open_port: &OpenPort,
        tcp: TcpStream,
        peer_addr: SocketAddr,
    ) {
        let port = &open_port.spec;
        let endpoint = Arc::clone(&accepted.endpoint);
        accepted.record.set_dest(port.name.as_str(), port.port);

        let is_closed = endpoint.stage() == EndpointStage::Closed || open_port.stage() == PortStage::Closed;
        if endpoint.stage() < EndpointStage::Serving || is_closed {
            accepted.record.deny(Reason::EndpointNotReady);
            return Stream::Tcp(tcp).abort().await;
        }

        let Some(mode) = self.select_mode(&mut accepted, open_port, &tcp, peer_addr).await else {
            return Stream::Tcp(tcp).abort().await;
        };

        let (client, identity) = if mode.properties().tls {
            let handshake = self.tls.accept(&endpoint, port, mode, tcp, peer_addr, &mut accepted.record);
            let result = tokio::select! {
                biased;
                result = handshake => result,
                () = until_closed(&endpoint) => return accepted.record.deny(Reason::Draining),
                () = open_port.wait_for(PortStage::Closed) => return accepted.record.deny(Reason::Draining),
            };

            let Some(established) = result else { return };
            established
        } else {
            (PendingClient { stream: Stream::Tcp(tcp), hello: None }, None)
        };

        let mut conn = accepted.identify(Caller { identity, addr: Some(peer_addr) });
        if let Some(hello) = &client.hello {
            conn.record.set_call_id(&hello.call_id);
            // The last replica serves even if it is unhealthy, because its health check may be wrong.
            if let Some(reason) = unfit_reason(&endpoint).filter(|_| hello.has_alternatives) {
                conn.record.deny(reason);
                return client.refuse(reason).await;
            }
        }

        self.authorize_and_proxy(conn, open_port, client, peer_addr).await;
    }

    /// Returns the mode in which to serve a client, or writes to its record why it is not served.
    async fn select_mode(
        &self,
        Accepted { endpoint, spec, record, .. }: &mut Accepted,
        port: &OpenPort,
        tcp: &TcpStream,
        peer_addr: SocketAddr,
    ) -> Option<Mode> {
        let source = ClientSource::new(self, spec, &port.spec, peer_addr);
        let detector = Detector::new(self, spec, &port.spec, source);
        if let Some(mode) = detector.known_mode() {
            return Some(mode);
        }

        let mut eviction = endpoint.register_evictable(Some(peer_addr.ip()));
        tokio::select! {
            biased;
            mode = Box::pin(detector.detect(tcp)) => match unused::wait_for_data(tcp).now_or_never() {
                // On an opaque port, a client that has finished sending may still wait for the server.
                Some(Err(close)) if port.spec.protocol != Protocol::Tcp => record.mark_unused(close),
                _ => return Some(mode),
            },
            () = until_closed(endpoint) => record.deny(Reason::Draining),
            () = port.wait_for(PortStage::Closed) => record.deny(Reason::Draining),
            () = eviction.evicted() => {
                record.deny(Reason::LimitConnections);
                record.set_detail(DetailCode::Silent);
            }
        }
        None
    }

    async fn authorize_and_proxy(
        &self,
        mut conn: Identified,
        open_port: &OpenPort,
        client: PendingClient,
        peer_addr: SocketAddr,
    ) {
        let port = &open_port.spec;
        let authenticated = conn.caller.identity.as_deref().map(policy_peer);
        if authenticated.is_none() && !self.dialer.endpoints().addresses().wait_for_table().await {
            conn.record.deny(Reason::EndpointNotReady);
            conn.record.set_detail(DetailCode::NoAddressTable);
            return client.refuse(Reason::EndpointNotReady).await;
        }

        let source = ClientSource::new(self, &conn.spec, port, peer_addr);
        let Some(peer) = authenticated.or_else(|| source.peer(self.dialer.endpoints())) else {
            conn.record.deny(Reason::NoClientCert);
            Box::pin(unused::review_denial(&mut conn, port.protocol, &client.stream)).await;
            return client.refuse(Reason::NoClientCert).await;
        };

        let input = Input::ingress_connect(conn.spec.workload.key().to_string(), port.name.as_str(), &peer, source.ip);
        let permit = match self.decider.decide(input, &mut conn.record) {
            Ok(permit) => permit,
            Err(reason) => {
                Box::pin(unused::review_denial(&mut conn, port.protocol, &client.stream)).await;
                return client.refuse(reason).await;
            }
        };

        let _registration = self.registry.register(ConnectionInfo {
            decision_id: conn.record.decision_id().to_owned(),
            direction: Direction::Ingress,
            workload: conn.spec.workload.key(),
            peer: conn.caller.identity.as_ref().map_or_else(|| peer_addr.to_string(), |peer| peer.label()),
            target: port.name.to_string(),
            opened_at: std::time::Instant::now(),
        });

        let protocol = match port.protocol {
            Protocol::Tcp => return Box::pin(tcp::proxy(self, conn, open_port, permit, client, peer_addr)).await,
            Protocol::Http => UpstreamProtocol::Http1,
            Protocol::Grpc => UpstreamProtocol::Http2,
        };
        http::serve(self, &mut conn, open_port, &permit, client, protocol).await;
    }
}

/// Returns the reason why a caller should prefer another replica, if there is one.
fn unfit_reason(endpoint: &Endpoint) -> Option<Reason> {
    if endpoint.stage() >= EndpointStage::Draining {
        return Some(Reason::Draining);
    }
    endpoint.is_unhealthy().then_some(Reason::EndpointNotReady)
}

fn policy_peer(identity: &PeerIdentity) -> Peer {
    match (&identity.ca, &identity.spiffe_id, &identity.names) {
        (Some(ca), id, Some(names)) => Peer::Named {
            ca: ca.as_str().into(),
            id: id.clone(),
            dns: names.dns.clone(),
            cn: names.cn.as_deref().map(Into::into),
        },
        (Some(ca), Some(id), None) => Peer::External { ca: ca.as_str().into(), id: id.clone() },
        (None, Some(id), _) => Peer::Local(id.clone()),
        // Unreachable: `identify` never returns such an identity.
        (_, None, _) => Peer::Anonymous,
    }
}
