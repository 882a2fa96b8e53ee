//! Health checks and probes of an endpoint's own app. Only these dials need no permit, and they carry no client data.

mod grpc;
mod http;
mod probe;

use nova_audit::Reason;
use nova_daemon::guest::GuestStream;
use nova_model::{Backend, HealthCheck, Port};
use tokio::io::AsyncWriteExt;
use tracing::Instrument;

use crate::cause::log_cause;
use crate::endpoint::{CheckTimes, EndpointSpec};
use crate::net::guest::{AppConnector, HealthError};
use crate::net::stream::write_and_flush;
use crate::protocol::proxy_v2;

/// Checks one port. The app must accept a connection and pass the port's HTTP or gRPC check, if it has one. Adds the
/// time to connect to `times`, which therefore covers the guest's link but none of the app's handlers.
///
/// # Errors
/// Fails if the app is unreachable or reports that it is unhealthy. The caller applies the timeout.
pub async fn check_health(
    links: &AppConnector,
    spec: &EndpointSpec,
    port: &Port,
    times: &CheckTimes,
) -> Result<(), HealthError> {
    let span = tracing::debug_span!("health_check", pod_uid = spec.pod_uid.as_str(), port = port.name.as_str());
    check(links, spec, port, times).instrument(span).await
}

async fn check(links: &AppConnector, spec: &EndpointSpec, port: &Port, times: &CheckTimes) -> Result<(), HealthError> {
    let timer = times.start();
    let mut stream =
        links.probe(spec, &port.target).await.inspect_err(|error| log_cause!(error, "guest dial failed"))?;
    drop(timer);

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
        HealthCheck::Connect | HealthCheck::Disabled => close(stream).await,
        HealthCheck::Http(path) => http::check(stream, host, path).await?,
        HealthCheck::Grpc => grpc::check(stream, host, "").await?,
    }

    Ok(())
}

/// Ends a connection in order. On a framed link, dropping it would reset the app's connection, which many servers log.
async fn close(mut stream: GuestStream) {
    // The check has its result, and the app may have closed first.
    let _ = stream.shutdown().await;
}

fn check_failed(error: impl std::error::Error + 'static) -> Reason {
    log_cause!(&error, "health check failed");
    Reason::GuestRefused
}
