//! Runs an endpoint's declared probes as the kubelet would:
//! <https://kubernetes.io/docs/concepts/configuration/liveness-readiness-startup-probes/>.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONNECTION, HOST, LOCATION, USER_AGENT};
use http::response::Parts;
use http::{Request, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use nova_audit::Reason;
use nova_daemon::guest::GuestStream;
use nova_model::{MAX_PROBE_SECONDS, PortTarget, Probe, ProbeKind};
use tokio::io::{AsyncReadExt, Join, ReadHalf, Take, WriteHalf};
use tokio::time::timeout;
use tracing::Instrument;

use super::{check_failed, grpc};
use crate::dial::Dialer;
use crate::endpoint::EndpointSpec;
use crate::net::guest::AppConnector;

/// The kubelet's limit on requests per probe.
const MAX_REQUESTS: usize = 10;
/// The kubelet reads this many bytes of a response body.
const MAX_BODY_LEN: usize = 10 << 10;
/// Bytes read from one connection, which bounds the memory and CPU time that a hostile app can use.
const MAX_READ_LEN: u64 = 32 << 10;

/// A connection that ends after [`MAX_READ_LEN`] bytes.
type LimitedStream = Join<Take<ReadHalf<GuestStream>>, WriteHalf<GuestStream>>;

/// The port that a probe connects to.
struct ProbeTarget<'a> {
    links: &'a AppConnector,
    spec: &'a EndpointSpec,
    port: u16,
    client: SocketAddr,
}

impl Dialer {
    /// Runs one of the probes of `spec` on behalf of `client`.
    pub(crate) async fn run_probe(&self, spec: &EndpointSpec, probe: &Probe, client: SocketAddr) -> Result<(), Reason> {
        let target = ProbeTarget { links: &self.links, spec, port: probe.port, client };
        let span = tracing::debug_span!("probe", pod_uid = spec.pod_uid.as_str(), port = probe.port);

        let run = target.run(&probe.kind).instrument(span);
        timeout(Duration::from_secs(MAX_PROBE_SECONDS), run).await.map_err(check_failed)?
    }
}

impl ProbeTarget<'_> {
    async fn run(&self, kind: &ProbeKind) -> Result<(), Reason> {
        let authority = SocketAddr::new(self.spec.ip, self.port).to_string();
        match kind {
            ProbeKind::Tcp => self.connect().await.map(drop),
            ProbeKind::Http(path) => self.run_http(&authority, path.clone()).await,
            ProbeKind::Grpc(service) => grpc::check(self.connect().await?, &authority, service).await,
        }
    }

    async fn run_http(&self, authority: &str, mut path: String) -> Result<(), Reason> {
        for _ in 0..MAX_REQUESTS {
            let stream = self.connect().await?;
            let response = get(stream, authority, &path).await?;

            if response.status.is_success() {
                return Ok(());
            }
            if !response.status.is_redirection() {
                tracing::debug!(status = response.status.as_u16(), "probe failed");
                break;
            }

            let Some(next) = local_redirect(&response, authority) else { return Ok(()) };
            path = next;
        }

        Err(Reason::GuestRefused)
    }

    async fn connect(&self) -> Result<LimitedStream, Reason> {
        let target = PortTarget::Tcp(self.port);
        let stream = self.links.open(self.spec, &target, Some(self.client)).await.map_err(check_failed)?;

        let (reader, writer) = tokio::io::split(stream);
        Ok(tokio::io::join(reader.take(MAX_READ_LEN), writer))
    }
}

async fn get(stream: LimitedStream, authority: &str, path: &str) -> Result<Parts, Reason> {
    // Apps recognize probes by this user agent, for example to keep them out of access logs.
    let request = Request::get(path)
        .header(HOST, authority)
        .header(USER_AGENT, "kube-probe/nova")
        .header(ACCEPT, "*/*")
        .header(CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(check_failed)?;

    let handshake = http1::Builder::new().title_case_headers(true).handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(check_failed)?;

    let exchange = async move {
        let (head, body) = sender.send_request(request).await.map_err(check_failed)?.into_parts();
        // Servers log an error if the client leaves early. Only the status decides the outcome.
        let _ = Limited::new(body, MAX_BODY_LEN).collect().await;
        Ok(head)
    };

    // The connection ends when the exchange drops its sender.
    let (response, _) = tokio::join!(exchange, connection);
    response
}

/// Returns the path to continue at if a redirect stays within the origin.
fn local_redirect(response: &Parts, authority: &str) -> Option<String> {
    let location = response.headers.get(LOCATION)?.to_str().ok()?;
    let path = location.strip_prefix(&format!("http://{authority}")).unwrap_or(location);

    let is_local = path.starts_with('/') && !path.starts_with("//") && path.parse::<Uri>().is_ok();
    is_local.then(|| path.to_owned())
}
