//! HTTP and HTTPS probes.

use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::header::{ACCEPT, CONNECTION, HOST, LOCATION, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::target::Target;

/// The kubelet's limit on requests per probe.
const MAX_REQUESTS: usize = 10;
/// The kubelet reads this many bytes of a response body.
const MAX_BODY_SIZE: usize = 10 << 10;
/// Characters that manifests may contain but a request target may not.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Path and query
    #[arg(long, default_value = "/")]
    path: String,
    /// Request header (repeatable); an empty value removes a default header
    #[arg(long, value_name = "NAME:VALUE")]
    header: Vec<String>,
    /// Use TLS, without verifying the certificate
    #[arg(long)]
    tls: bool,
    /// Accept any response, as a lifecycle hook does
    #[arg(long)]
    any_status: bool,
}

pub(crate) async fn probe(options: Options) -> anyhow::Result<()> {
    let relative = options.path.strip_prefix('/').unwrap_or(&options.path);
    let mut path = format!("/{}", utf8_percent_encode(relative, ESCAPED));

    for _ in 0..MAX_REQUESTS {
        let (stream, authority) = options.target.connect().await?;
        let mut request = Request::get(&path).body(Empty::new())?;
        *request.headers_mut() = headers(&options.header, &authority)?;

        let response = if options.tls {
            // The name is not verified, and rustls sends no SNI for an address.
            let name = ServerName::from(Ipv4Addr::LOCALHOST);
            let connector = tls_connector()?;
            let stream = connector.connect(name, stream).await.context("TLS handshake failed")?;
            send(stream, request).await?
        } else {
            send(stream, request).await?
        };

        let status = response.status();
        let redirect = local_redirect(&response, &authority, options.tls);

        // Servers log an error if the client leaves early. Only the status decides the outcome.
        let _ = Limited::new(response.into_body(), MAX_BODY_SIZE).collect().await;

        let Some(next) = redirect else {
            let is_healthy = options.any_status || status.is_success() || status.is_redirection();
            ensure!(is_healthy, "HTTP probe failed with status {status}");
            return Ok(());
        };
        path = next;
    }

    bail!("stopped after {MAX_REQUESTS} redirects")
}

fn headers(custom: &[String], authority: &str) -> anyhow::Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for header in custom {
        let (name, value) = header.split_once(':').context("--header must be NAME:VALUE")?;
        let name: HeaderName = name.parse()?;
        let value = value.trim().parse()?;
        headers.append(name, value);
    }

    // Apps recognize probes by this user agent, for example to keep them out of access logs.
    for (name, value) in [(HOST, authority), (USER_AGENT, "kube-probe/nova"), (ACCEPT, "*/*"), (CONNECTION, "close")] {
        let default = HeaderValue::from_str(value)?;
        let value = headers.entry(&name).or_insert(default);
        if value.is_empty() {
            headers.remove(name);
        }
    }

    Ok(headers)
}

/// Returns the path to continue at if `response` redirects within the same origin. Any other redirect is a success.
fn local_redirect(response: &Response<Incoming>, authority: &str, tls: bool) -> Option<String> {
    if !response.status().is_redirection() {
        return None;
    }

    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    let scheme = if tls { "https" } else { "http" };
    let origin = format!("{scheme}://{authority}");
    let path = location.strip_prefix(&origin).unwrap_or(location);

    let is_local = path.starts_with('/') && !path.starts_with("//") && path.parse::<Uri>().is_ok();
    if is_local { Some(path.to_owned()) } else { None }
}

pub(crate) async fn send(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Empty<Bytes>>,
) -> anyhow::Result<Response<Incoming>> {
    let handshake = hyper::client::conn::http1::Builder::new().title_case_headers(true).handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await?;
    tokio::spawn(connection);
    sender.send_request(request).await.context("HTTP probe failed")
}

fn tls_connector() -> anyhow::Result<TlsConnector> {
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAny))
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Accepts every certificate, as the kubelet does.
#[derive(Debug)]
struct AcceptAny;

impl ServerCertVerifier for AcceptAny {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        aws_lc_rs::default_provider().signature_verification_algorithms.supported_schemes()
    }
}
