//! Chooses between mTLS and plaintext on a port that serves both workloads and other clients.
//!
//! | Client | Served as |
//! |---|---|
//! | Has the address of a workload, or offers `nova/1` | `mtls` |
//! | Starts other TLS on a port that is opaque, admits it by address, and has no rule for an external CA | `tcp` |
//! | Starts other TLS otherwise | The port's mode |
//! | Sends anything else, or waits for the server | `tcp` |
//!
//! Nothing is read, and nothing here grants access. A failed handshake never falls back to plaintext.

use std::time::Duration;

use nova_engine::data::pod_subject;
use nova_engine::input::{Input, Peer};
use nova_model::{Mode, Port, Protocol};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::Ingress;
use super::source::ClientSource;
use crate::endpoint::EndpointSpec;
use crate::protocol::opening::{MAX_OPENING_LEN, Opening};

/// Time after which a silent client on an opaque port is taken to wait for the server.
const SERVER_FIRST_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed for the first bytes on an HTTP port, where the client always speaks first.
const CLIENT_FIRST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the kubelet to report a new pod's address, and for that to reach this node.
const NEW_POD_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum interval between looks at an incomplete ClientHello. Unread bytes keep a socket readable, so it is polled.
const MIN_PEEK_INTERVAL: Duration = Duration::from_millis(1);
/// The interval is the time waited, divided by this. That loses 3% of a timeout, and a stalled client costs few polls.
const PEEK_INTERVAL_DIVISOR: u32 = 32;

/// The detection for one connection.
pub(super) struct Detector<'a> {
    ingress: &'a Ingress,
    spec: &'a EndpointSpec,
    port: &'a Port,
    source: ClientSource,
    admitted: ClientKinds,
}

/// The kinds of client for which a port has rules.
#[derive(Default)]
struct ClientKinds {
    workloads: bool,
    external: bool,
    addresses: bool,
    pods: bool,
}

impl<'a> Detector<'a> {
    pub(super) fn new(ingress: &'a Ingress, spec: &'a EndpointSpec, port: &'a Port, source: ClientSource) -> Self {
        let mut admitted = ClientKinds::default();
        if let Some(policy) = ingress.decider.current_policy() {
            let subject = pod_subject(&spec.workload.key().to_string(), spec.pod_uid.as_str());
            admitted.workloads = policy.data().is_in_audit_mode(&subject);
            admitted.addresses = admitted.workloads;

            for table in policy.data().port_tables(&subject, port.name.as_str()) {
                admitted.workloads |= table.admits_workloads();
                admitted.external |= !table.external.is_empty();
                admitted.addresses |= !table.cidr.is_empty();
                admitted.pods |= !table.pods.is_empty();
            }
        }

        Self { ingress, spec, port, source, admitted }
    }

    /// Returns the mode if there is nothing to wait for.
    pub(super) fn known_mode(&self) -> Option<Mode> {
        self.fixed_mode().filter(|_| !self.may_be_new_pod())
    }

    /// Waits as needed for the client's first bytes and for its pod to be listed, and returns the mode.
    pub(super) async fn detect(&self, tcp: &TcpStream) -> Mode {
        if let Some(mode) = self.fixed_mode() {
            self.wait_for_pod().await;
            return mode;
        }

        let limit = if self.port.protocol == Protocol::Tcp { SERVER_FIRST_TIMEOUT } else { CLIENT_FIRST_TIMEOUT };
        let opening = timeout(limit, peek(tcp)).await.ok();
        if opening == Some(Opening::Supervisor) {
            return Mode::Mtls;
        }
        if opening == Some(Opening::Tls) && !self.passes_tls() {
            return self.port.mode;
        }

        if !self.ingress.dialer.endpoints().addresses().wait_for_table().await {
            // It is refused unless it presents a certificate.
            return if opening == Some(Opening::Tls) { self.port.mode } else { Mode::Tcp };
        }

        self.wait_for_pod().await;
        match (self.peer(), opening) {
            (None, _) => Mode::Mtls,
            // If these are denied, the record names the missing rule instead of a failed handshake.
            (_, Some(Opening::Other)) | (Some(Peer::Pod(_)), None) => Mode::Tcp,
            _ if self.is_admitted() => Mode::Tcp,
            _ => self.port.mode,
        }
    }

    /// Returns the mode if it does not depend on what the client sends.
    fn fixed_mode(&self) -> Option<Mode> {
        let ClientKinds { workloads, addresses, pods, .. } = self.admitted;
        match (self.port.mode, self.peer()) {
            (Mode::Tls, _) => Some(Mode::Tls),
            (_, None) => Some(Mode::Mtls),
            (Mode::Tcp, _) if !workloads => Some(Mode::Tcp),
            (Mode::Mtls, Some(Peer::Anonymous)) if !addresses && !pods => Some(Mode::Mtls),
            (_, Some(Peer::Pod(_))) if self.passes_tls() && self.is_admitted() => Some(Mode::Tcp),
            _ => None,
        }
    }

    /// Returns whether a rule for ordinary pods might admit the client once the node agent has listed it.
    fn may_be_new_pod(&self) -> bool {
        let addresses = self.ingress.dialer.endpoints().addresses();
        self.admitted.pods
            && addresses.load().may_be_new_pod(self.source.ip)
            && self.peer().is_some()
            && !self.is_admitted()
    }

    async fn wait_for_pod(&self) {
        if self.may_be_new_pod() {
            self.ingress.dialer.endpoints().addresses().wait_for_pod(self.source.ip, NEW_POD_TIMEOUT).await;
        }
    }

    /// Returns whether TLS from a client that is admitted by its address is meant for the app.
    fn passes_tls(&self) -> bool {
        self.port.protocol == Protocol::Tcp && !self.admitted.external
    }

    fn is_admitted(&self) -> bool {
        let Some(peer) = self.peer() else { return false };
        let workload = self.spec.workload.key().to_string();
        let input = Input::ingress_connect(workload, self.port.name.as_str(), &peer, self.source.ip);
        self.ingress.decider.would_allow(self.spec.pod_uid.as_str(), input)
    }

    fn peer(&self) -> Option<Peer> {
        self.source.peer(self.ingress.dialer.endpoints())
    }
}

async fn peek(tcp: &TcpStream) -> Opening {
    // A silent client gets no buffer. The next read reports any error.
    let _ = tcp.readable().await;

    let mut buffer = vec![0; MAX_OPENING_LEN];
    let started_at = Instant::now();
    while let Ok(len @ 1..) = tcp.peek(&mut buffer).await {
        if let Some(opening) = Opening::classify(&buffer[..len]) {
            return opening;
        }

        let interval = started_at.elapsed() / PEEK_INTERVAL_DIVISOR;
        sleep(interval.max(MIN_PEEK_INTERVAL)).await;
    }

    Opening::Other
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sees_record_completed_before_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();

        client.set_nodelay(true).unwrap();
        client.write_all(b"\x16\x03\x01\x00\x04").await.unwrap();
        server.readable().await.unwrap();

        let finish = async {
            sleep(SERVER_FIRST_TIMEOUT * 9 / 10).await;
            client.write_all(b"\x01\x00\x00\x00").await.unwrap();
        };
        let (opening, ()) = tokio::join!(timeout(SERVER_FIRST_TIMEOUT, peek(&server)), finish);
        assert_eq!(opening, Ok(Opening::Tls));
    }
}
