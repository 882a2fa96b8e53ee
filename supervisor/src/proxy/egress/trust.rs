//! Creates a pod's interception CAs and sends them to its guest, on request and whenever they change.
//!
//! ```text
//! hello --> all valid CAs --> guest acknowledges with one byte --> change --> all valid CAs --> ...
//! ```
//!
//! The CAs change when rules add names, when a CA reaches half of its lifetime, and when the intermediate changes.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_audit::{DetailCode, Reason};
use nova_engine::data::pod_subject;
use nova_engine::engine::Policy;
use nova_identity::{PodCa, TrustSnapshot};
use nova_proto::trust::{self, INSTALLED, NOT_INSTALLED};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use super::{Egress, GuestConnection};
use crate::cause::log_cause;
use crate::conn::Accepted;
use crate::endpoint::{Endpoint, EndpointSpec, EndpointStage};
use crate::net::stream::{Stream, write_and_flush};

/// Write timeout. A guest that does not read the update in time reconnects.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the guest to install the CAs and acknowledge them.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds on the interval between checks for a time-based CA change.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(3600);

/// Streams CA updates to a guest until it disconnects or the endpoint drains.
///
/// Nothing is sent unless the policy includes the workload. The guest then retries.
pub(super) async fn serve(egress: &Egress, mut accepted: Accepted, mut stream: Stream) {
    let endpoint = Arc::clone(&accepted.endpoint);
    let spec = Arc::clone(&accepted.spec);

    let mut stage = endpoint.watch_stage();
    let mut bytes_sent = 0;
    let result = tokio::select! {
        biased;
        _ = stage.wait_for(|stage| *stage >= EndpointStage::Draining) => Ok(Reason::Draining),
        result = send_updates(egress, &endpoint, &spec, &mut stream, &mut bytes_sent) => result,
    };

    accepted.record.add_bytes(0, bytes_sent);
    match result {
        // Shut down gracefully, so that the guest reconnects for the next update.
        Ok(reason) => {
            accepted.record.set_close_reason(reason);
            let _ = tokio::time::timeout(WRITE_TIMEOUT, stream.shutdown()).await;
        }
        Err(reason) => {
            accepted.record.deny(reason);
            stream.abort().await;
        }
    }
}

/// Sends the full CA set initially and on every change. Returns the close reason, or a denial reason if nothing could
/// be sent.
async fn send_updates(
    egress: &Egress,
    endpoint: &Endpoint,
    spec: &EndpointSpec,
    stream: &mut Stream,
    bytes_sent: &mut u64,
) -> Result<Reason, Reason> {
    let mut watcher = CaWatcher { policy: egress.policy.watch(), pod_cas: egress.pod_cas.watch() };
    let mut last_sent: Option<String> = None;
    loop {
        match current_cas(egress, endpoint, spec) {
            Ok(current) if last_sent.as_deref() != Some(current.pem()) => {
                let pem = egress.pod_cas.guest_pem(&current);
                let bytes = trust::encode(&pem).map_err(|_| Reason::InterceptNeedsRestart)?;
                *bytes_sent += bytes.len() as u64;

                match send_and_confirm(stream, &bytes).await {
                    Ok(true) => endpoint.pod_ca.confirm(&current),
                    Ok(false) => {}
                    Err(reason) => return Ok(reason),
                }

                last_sent = Some(current.pem().to_owned());
            }
            // Either nothing changed, or the CAs are unavailable and the guest keeps its previous set.
            Ok(_) => {}
            Err(_) if last_sent.is_some() => {}
            Err(reason) => return Err(reason),
        }

        let mut unexpected = [0];
        tokio::select! {
            () = watcher.changed(endpoint) => {}
            // The guest may only send a byte to acknowledge an update.
            read = stream.read(&mut unexpected) => {
                return Ok(if matches!(read, Ok(1..)) { Reason::Malformed } else { Reason::Done });
            }
        }
    }
}

/// Sends the CAs and returns whether the guest installed them. An error holds the close reason.
async fn send_and_confirm(stream: &mut Stream, bytes: &[u8]) -> Result<bool, Reason> {
    match tokio::time::timeout(WRITE_TIMEOUT, write_and_flush(stream, bytes)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            log_cause!(&error, "failed to send CA certificates");
            return Err(Reason::Reset);
        }
        Err(_) => return Err(Reason::IdleTimeout),
    }

    let mut ack = [0];
    match tokio::time::timeout(INSTALL_TIMEOUT, stream.read(&mut ack)).await {
        Ok(Ok(1..)) => match ack {
            [INSTALLED] => Ok(true),
            [NOT_INSTALLED] => Ok(false),
            _ => Err(Reason::Malformed),
        },
        Ok(_) => Err(Reason::Done),
        Err(_) => Err(Reason::IdleTimeout),
    }
}

/// Watches for events that may change a guest's CA set.
struct CaWatcher {
    policy: watch::Receiver<u64>,
    pod_cas: watch::Receiver<u64>,
}

impl CaWatcher {
    /// Resolves when the CAs may have changed.
    async fn changed(&mut self, endpoint: &Endpoint) {
        let due = endpoint.pod_ca.next_change().and_then(|due| due.duration_since(SystemTime::now()).ok());
        let delay = due.unwrap_or(MAX_POLL_INTERVAL).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        tokio::select! {
            // Both senders live as long as the process.
            _ = self.policy.changed() => {}
            _ = self.pod_cas.changed() => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Returns all CAs that the guest should trust, renewing them if necessary.
fn current_cas(egress: &Egress, endpoint: &Endpoint, spec: &EndpointSpec) -> Result<TrustSnapshot, Reason> {
    let policy = egress.policy.load().ok_or(Reason::NoPolicy)?;
    if !policy.has_workload(&spec.workload.key().to_string()) {
        return Err(Reason::NoPolicy);
    }
    renew(egress, endpoint, &policy, spec)?;
    Ok(endpoint.pod_ca.snapshot(SystemTime::now()))
}

/// The audit reason and detail when no pod CA can sign for a host.
pub(super) struct NoCaError(pub(super) Reason, pub(super) Option<DetailCode>);

/// Returns the pod CA that can sign for `host` at `now`.
///
/// A self-signed CA is usable only if it was sent to the guest. Under an operator root that the guest already trusts, a
/// CA can be issued at any time, such as when rules add names or after a supervisor restart.
pub(super) fn signing_ca(guest: &GuestConnection, host: &str, now: SystemTime) -> Result<Arc<PodCa>, NoCaError> {
    let cell = &guest.endpoint.pod_ca;
    let egress = &guest.egress;
    let found = cell.signer(host, now);
    if egress.pod_cas.has_operator_root() && !(found.is_some() && cell.uses_current_intermediate(&egress.pod_cas)) {
        let policy = egress.policy.load().ok_or(NoCaError(Reason::NoPolicy, None))?;
        renew(egress, &guest.endpoint, &policy, &guest.spec).map_err(|reason| NoCaError(reason, None))?;
    }

    cell.signer(host, now).ok_or_else(|| {
        let detail = match cell.next_change() {
            None => DetailCode::CaNotRequested,
            Some(_) if cell.may_cover(host, now) => DetailCode::CaNotInstalled,
            Some(_) => DetailCode::CaNotCovering,
        };
        NoCaError(Reason::InterceptNeedsRestart, Some(detail))
    })
}

fn renew(egress: &Egress, endpoint: &Endpoint, policy: &Policy, spec: &EndpointSpec) -> Result<(), Reason> {
    let subject = pod_subject(&spec.workload.key().to_string(), spec.pod_uid.as_str());
    let mut names = policy.data().intercepted_names(&subject);
    // Leaves are never issued for IP addresses, which are not valid in SNI.
    names.retain(|name| name.parse::<std::net::IpAddr>().is_err());
    endpoint.pod_ca.renew(&egress.pod_cas, spec.workload.id.as_str(), &names, SystemTime::now()).map_err(|error| {
        tracing::error!(%error, "failed to create pod CA");
        Reason::InterceptNeedsRestart
    })
}
