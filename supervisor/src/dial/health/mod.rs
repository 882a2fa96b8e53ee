//! Health checks and probes of an endpoint's own app. Only these dials need no permit, and they carry no client data.

mod grpc;
mod http;
mod probe;

use nova_audit::Reason;
use nova_model::{Backend, HealthCheck, Port};
use tracing::Instrument;

use crate::cause::log_cause;
use crate::endpoint::EndpointSpec;
use crate::net::guest::{AppConnector, HealthError};
use crate::net::stream::write_and_flush;
use crate::protocol::proxy_v2;

/// Checks one port. The app must accept a connection and pass the port's HTTP or gRPC check, if it has one.
///
/// # Errors
/// Fails if the app is unreachable or reports that it is unhealthy. The caller applies the timeout.
pub async fn check_health(links: &AppConnector, spec: &EndpointSpec, port: &Port) -> Result<(), HealthError> {
    let span = tracing::debug_span!("health_check", pod_uid = spec.pod_uid.as_str(), port = port.name.as_str());
    check(links, spec, port).instrument(span).await
}

async fn check(links: &AppConnector, spec: &EndpointSpec, port: &Port) -> Result<(), HealthError> {
    let mut stream =
        links.probe(spec, &port.target).await.inspect_err(|error| log_cause!(error, "guest dial failed"))?;
    if port.proxy_v2 {
        // An app that expects the PROXY protocol rejects connections without the header.
        write_and_flush(&mut stream, &proxy_v2::LOCAL).await.map_err(check_failed)?;
    }

    let host = match spec.guest.backend {
        // The conventional host name for HTTP over a Unix socket.
        Backend::Uds { .. } => "localhost",
        Backend::Vsock { .. } | Backend::Hybrid { .. } | Backend::Direct { .. } => spec.workload.id.as_str(),
    };

    match &port.health {
        HealthCheck::Connect | HealthCheck::Disabled => {}
        HealthCheck::Http(path) => http::check(stream, host, path).await?,
        HealthCheck::Grpc => grpc::check(stream, host, "").await?,
    }

    Ok(())
}

fn check_failed(error: impl std::error::Error + 'static) -> Reason {
    log_cause!(&error, "health check failed");
    Reason::GuestRefused
}
