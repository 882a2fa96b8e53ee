//! The probe port, on which the node asks for the result of one of an endpoint's declared probes.
//!
//! Source NAT can give other clients the node's address. So a request only selects a probe, none of its bytes reach the
//! app, and the response only says whether the probe passed. Probes depend on neither the policy, the audit log nor the
//! endpoint's limits, because the kubelet restarts a container whose probe fails.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use nova_audit::{Direction, Reason, RecordKind};
use nova_model::Probe;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Ingress;
use super::unused::wait_for_data;
use crate::audit::Record;
use crate::endpoint::Endpoint;
use crate::endpoint::port::OpenPort;
use crate::net::stream::Stream;

/// Timeout for reading the request, and for writing the response.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits of the request head. The kubelet sends four short headers.
const MAX_HEAD_LEN: usize = 2048;
const MAX_HEADERS: usize = 16;

/// Serves one request. Only refused and unused connections are audited.
pub(super) async fn serve(
    ingress: &Ingress,
    endpoint: &Arc<Endpoint>,
    port: &OpenPort,
    mut tcp: TcpStream,
    peer_addr: SocketAddr,
) {
    // Makes a stopping supervisor wait for the result.
    let _in_flight = endpoint.register_acceptor();
    let Err(reason) = respond(ingress, endpoint, &mut tcp, peer_addr).await else { return };

    let mut record = Record::open(&ingress.audit, RecordKind::Connection, Direction::Ingress, &endpoint.spec());
    record.set_src(peer_addr);
    record.set_dest(port.spec.name.as_str(), port.spec.port);
    match reason {
        Reason::Done | Reason::Reset => record.mark_unused(reason),
        _ => record.deny(reason),
    }

    Stream::Tcp(tcp).abort().await;
}

async fn respond(
    ingress: &Ingress,
    endpoint: &Endpoint,
    tcp: &mut TcpStream,
    peer_addr: SocketAddr,
) -> Result<(), Reason> {
    if !ingress.dialer.endpoints().is_node_address(peer_addr.ip().to_canonical()) {
        return Err(Reason::AddressForbidden);
    }

    let request = timeout(IO_TIMEOUT, async {
        wait_for_data(tcp).await?;
        read_request(tcp).await.ok_or(Reason::Malformed)
    });
    let (request, _permit) = endpoint.probe_queue.wait(request).await.ok_or(Reason::LimitConnections)?;
    let requested = request.unwrap_or(Err(Reason::Malformed))?;

    let spec = endpoint.spec();
    let probe = spec.probes.iter().find(|declared| **declared == requested).ok_or(Reason::BadDestination)?;

    let result = tokio::select! {
        result = ingress.dialer.run_probe(&spec, probe, peer_addr) => result,
        // The kubelet enforces the probe's timeout by closing the connection.
        _ = tcp.read_u8() => return Ok(()),
    };

    let status = if result.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let response = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    let _ = timeout(IO_TIMEOUT, tcp.write_all(response.as_bytes())).await;
    Ok(())
}

/// Reads a request head, and returns the probe that its target describes.
async fn read_request(tcp: &mut TcpStream) -> Option<Probe> {
    let mut reader = tcp.take(MAX_HEAD_LEN as u64);
    let mut head = Vec::with_capacity(MAX_HEAD_LEN);

    while reader.read_buf(&mut head).await.ok()? > 0 {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&head).ok()?.is_complete() {
            return Probe::parse(request.path?).ok();
        }
    }

    None
}
