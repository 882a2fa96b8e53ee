//! gRPC health checks (<https://github.com/grpc/grpc/blob/master/doc/health-checking.md>).

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::target::Target;

/// Length of the compression flag and size that precede a message.
const PREFIX_LEN: usize = 5;
/// Maximum size of a response in bytes.
const MAX_RESPONSE_SIZE: usize = 4096;

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Service to check [default: the whole server]
    #[arg(long)]
    service: Option<String>,
}

pub(crate) async fn probe(Options { target, service }: Options) -> anyhow::Result<()> {
    let (stream, authority) = target.connect().await?;
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .context("HTTP/2 handshake failed")?;
    tokio::spawn(connection);

    let message = HealthCheckRequest { service: service.unwrap_or_default() }.encode_to_vec();
    let length = u32::try_from(message.len())?;
    let body = [&[0], &length.to_be_bytes()[..], &message].concat();
    let request = http::Request::post(format!("http://{authority}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from(body)))?;

    let (head, body) = sender.send_request(request).await.context("health check failed")?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_SIZE).collect().await.map_err(anyhow::Error::from_boxed)?;

    // A response without a message has its trailers in the headers.
    let trailers = body.trailers().unwrap_or(&head.headers);
    let trailer = |name: &str| trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("-");
    let status = trailer("grpc-status");
    let reason = trailer("grpc-message");
    ensure!(status == "0", "health check failed with gRPC status {status}: {reason}");

    let response = HealthCheckResponse::decode(body.to_bytes().get(PREFIX_LEN..).unwrap_or_default())?;
    ensure!(response.status() == ServingStatus::Serving, "service is {}", response.status().as_str_name());
    Ok(())
}
