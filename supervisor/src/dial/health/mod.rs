//! The one dial without a permit: asks an endpoint's own app whether it answers. Nothing that a caller sent goes this way.

mod grpc;
mod http;

use std::time::Duration;

use nova_model::{Backend, HealthCheck, Port};
use tokio::io::AsyncWriteExt;

use crate::endpoint::EndpointSpec;
use crate::net::guest::{AppConnector, HealthFailure};
use crate::protocol::proxy_v2;
use crate::reason::Reason;

/// Checks one port: the app must accept, and say that it is well if the port has a way to ask.
///
/// # Errors
/// Why the app is not healthy.
pub async fn check_health(links: &AppConnector, spec: &EndpointSpec, port: &Port, timeout: Duration) -> Result<(), HealthFailure> {
    tokio::time::timeout(timeout, check(links, spec, port)).await.unwrap_or(Err(Reason::UpstreamTimeout.into()))
}

async fn check(links: &AppConnector, spec: &EndpointSpec, port: &Port) -> Result<(), HealthFailure> {
    let mut stream = links.probe(spec, &port.target).await?;
    if port.proxy_v2 {
        // An app that expects the header takes no connection without one.
        stream.write_all(&proxy_v2::LOCAL).await.map_err(|_| Reason::GuestRefused)?;
        stream.flush().await.map_err(|_| Reason::GuestRefused)?;
    }
    let host = match spec.guest.backend {
        // What clients of Unix sockets call their server.
        Backend::Uds { .. } => "localhost",
        Backend::Vsock { .. } | Backend::Hybrid { .. } => spec.workload.id.as_str(),
    };
    match &port.health {
        HealthCheck::Connect => {}
        HealthCheck::Http(path) => http::check(stream, host, path).await?,
        HealthCheck::Grpc => grpc::check(stream, host).await?,
    }
    Ok(())
}
