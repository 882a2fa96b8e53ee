//! Opaque TCP proxying between a caller and the app.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use nova_audit::Reason;
use nova_daemon::guest::GuestStream;
use nova_identity::common_name;
use rustls::ProtocolVersion;

use super::Ingress;
use super::client::PendingClient;
use crate::authz::{Permit, until_revoked};
use crate::cause::log_cause;
use crate::conn::{Caller, CloseWatcher, Identified};
use crate::endpoint::port::OpenPort;
use crate::limits::dial_queue::Ticket;
use crate::limits::flow::Flow;
use crate::limits::links::LinkPermit;
use crate::net::stream::{Stream, write_and_flush};
use crate::protocol::preamble::Reply;
use crate::protocol::proxy_v2;
use crate::proxy::copy::{CopyLimits, copy_bidirectional};
use crate::tls::ALPN_NOVA;

/// Timeout for writing the PROXY protocol header. It is a few hundred bytes on a new connection, so the write only
/// blocks if the guest is stuck.
const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Authorizes the connection as an opaque stream, dials the app and copies in both directions.
pub(super) async fn proxy(
    ingress: &Ingress,
    mut conn: Identified,
    port: &OpenPort,
    connect_permit: Permit,
    mut client: PendingClient,
    peer_addr: SocketAddr,
) {
    let opened = client.accept_if_slow(pin!(open(ingress, &mut conn, port, &connect_permit))).await;
    let (permit, mut close_watcher, (mut guest, link)) = match opened {
        Ok(opened) => opened,
        Err(reason) => return client.refuse(reason).await,
    };

    let to_nominal = |addr| ingress.addressing(port).nominal_listener(addr);
    if port.spec.proxy_v2
        && let Err(reason) = send_proxy_header(&mut guest, &client.stream, peer_addr, &conn.caller, to_nominal).await
    {
        conn.record.fail(reason);
        return client.refuse(reason).await;
    }

    let stream = client.accept(Reply::Opaque).await;
    let mut record = conn.record.into_sent();
    record.write_open();
    let revoked = until_revoked(&mut close_watcher, &ingress.decider, &permit, &conn.endpoint);
    let limits = CopyLimits::new(&conn.endpoint, &conn.spec, Flow::ToGuest, Some(peer_addr.ip()));
    let outcome = copy_bidirectional(stream.into(), Stream::Guest(Box::new(guest), link).into(), limits, revoked).await;
    record.add_bytes(outcome.from_caller, outcome.to_caller);
    record.set_close_reason(outcome.close);
}

/// Authorizes the stream and connects to the app. A failure is written to the connection's record.
async fn open(
    ingress: &Ingress,
    conn: &mut Identified,
    port: &OpenPort,
    connect_permit: &Permit,
) -> Result<(Permit, CloseWatcher, (GuestStream, LinkPermit)), Reason> {
    ingress.audit.throttle(&conn.spec, conn.caller.addr, "").await;
    let permit = ingress.decider.decide(connect_permit.input().opaque(), &mut conn.record)?;
    conn.record.mark_served();
    let close_watcher = ingress.close_watcher(conn, port, connect_permit);

    let guest =
        ingress.dialer.connect_guest(&permit, &conn.endpoint, &conn.spec, conn.caller.addr, Ticket::default()).await;
    let guest = guest.map_err(|error| {
        conn.record.fail(error.reason);
        conn.record.set_detail(error.detail);
        error.reason
    })?;
    Ok((permit, close_watcher, guest))
}

/// Sends the PROXY protocol v2 header to the app, ahead of any payload.
async fn send_proxy_header(
    guest: &mut GuestStream,
    client: &Stream,
    peer_addr: SocketAddr,
    caller: &Caller,
    to_nominal: impl Fn(SocketAddr) -> SocketAddr,
) -> Result<(), Reason> {
    let header = build_proxy_header(client, peer_addr, caller, to_nominal).map_err(|error| {
        tracing::warn!(%peer_addr, %error, "failed to build PROXY protocol header");
        Reason::Unsupported
    })?;

    let result = tokio::time::timeout(PROXY_HEADER_TIMEOUT, write_and_flush(guest, &header)).await;
    result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(|error| {
        log_cause!(&error, "failed to send PROXY protocol header");
        Reason::GuestUnreachable
    })
}

fn build_proxy_header(
    client: &Stream,
    peer_addr: SocketAddr,
    caller: &Caller,
    to_nominal: impl Fn(SocketAddr) -> SocketAddr,
) -> io::Result<Vec<u8>> {
    let (tcp, session) = match client {
        Stream::Tcp(tcp) => (tcp, None),
        Stream::TlsServer(tls) => {
            let (tcp, session) = tls.get_ref();
            (tcp, Some(session))
        }
        Stream::Intercepted(_) | Stream::Dialled(..) | Stream::TlsClient(..) | Stream::Guest(..) => {
            return Err(io::Error::other("not an inbound connection"));
        }
    };

    let certificate = session.and_then(|session| session.peer_certificates()?.first());
    let common_name = certificate.and_then(common_name).unwrap_or_default();
    let tls = session.map(|session| proxy_v2::TlsInfo {
        version: if session.protocol_version() == Some(ProtocolVersion::TLSv1_2) { "TLS 1.2" } else { "TLS 1.3" },
        alpn: session.alpn_protocol().filter(|protocol| *protocol != ALPN_NOVA).unwrap_or_default(),
        server_name: session.server_name().unwrap_or_default(),
        certificate: certificate.map(AsRef::as_ref),
        common_name: &common_name,
        spiffe_id: caller.identity.as_ref().and_then(|peer| peer.spiffe_id.as_ref()).map(|id| id.as_str()),
    });
    proxy_v2::encode_header(peer_addr, to_nominal(tcp.local_addr()?), tls.as_ref()).map_err(io::Error::other)
}
