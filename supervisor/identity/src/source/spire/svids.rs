//! Watches the SVID of one endpoint.
//!
//! Each message from the agent lists all SVIDs that match the endpoint's selectors. An empty list means that the
//! workload is not registered or that its next SVID has not been signed yet. Only an SVID with the endpoint's declared
//! SPIFFE ID is ever used.

use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::error_chain;
use nova_supervisor_config::SpireConfig;
use rustls::pki_types::CertificateDer;
use spire_api::pb::spire::api::agent::delegatedidentity::v1::{SubscribeToX509sviDsResponse, X509svidWithKey};
use spire_api::pb::spire::api::types::Selector;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::agent::{AgentClient, SvidStream, describe_status};
use super::bundles::{BundleStore, FederationGuard};
use super::selectors::{format_selectors, render_selector};
use crate::{IdentityError, IdentityRequest, RootSet, Svid, SvidState, TrustBundles};

/// Maximum number of registered IDs listed in an error message.
const MAX_LISTED_IDS: usize = 3;

/// The task that keeps one endpoint's SVID up to date.
pub(super) struct SvidWatcher {
    agent: Arc<AgentClient>,
    config: Arc<SpireConfig>,
    request: IdentityRequest,
    selectors: Vec<Selector>,
    trust: watch::Receiver<Arc<TrustBundles>>,
    federation: FederationGuard,
    state: watch::Sender<SvidState>,
    /// Whether a valid SVID was ever received. If so, a missing SVID means that it was revoked.
    had_svid: bool,
    withdrawal: Option<Withdrawal>,
}

/// A message without the current SVID. It takes effect at its deadline unless a usable SVID arrives first, whatever
/// happens to the connection in the meantime.
struct Withdrawal {
    message: SubscribeToX509sviDsResponse,
    deadline: Instant,
}

/// The reason for leaving an SVID stream.
enum StreamEnd {
    /// The agent closed the stream or is unreachable.
    Disconnected(Status),
    /// The SVID did not verify against these bundles. It may later, when the local roots change or it becomes valid.
    Rejected(Arc<TrustBundles>),
}

impl SvidWatcher {
    pub(super) fn new(
        agent: &Arc<AgentClient>,
        config: &Arc<SpireConfig>,
        bundles: &Arc<BundleStore>,
        request: IdentityRequest,
        state: watch::Sender<SvidState>,
    ) -> Self {
        Self {
            agent: Arc::clone(agent),
            config: Arc::clone(config),
            selectors: config.selectors.iter().map(|template| render_selector(template, &request)).collect(),
            request,
            trust: bundles.trust_bundles(),
            federation: bundles.register_federation(),
            state,
            had_svid: false,
            withdrawal: None,
        }
    }

    /// Runs until the last subscriber is dropped.
    pub(super) async fn run(mut self) {
        let state = self.state.clone();
        tokio::select! {
            () = state.closed() => {}
            () = self.watch() => {}
        }
    }

    async fn watch(&mut self) {
        let agent = Arc::clone(&self.agent);
        let selectors = self.selectors.clone();

        let mut trust = self.trust.clone();
        let mut backoff = agent.backoff();
        loop {
            // SVIDs cannot be verified until the local roots arrive.
            if !self.drive(async { trust.wait_for(|trust| !trust.local_roots().is_empty()).await.is_ok() }).await {
                return;
            }

            let end = match self.drive(agent.subscribe_svids(&selectors)).await {
                Ok(messages) => self.process_stream(messages).await,
                Err(status) => StreamEnd::Disconnected(status),
            };

            if let StreamEnd::Disconnected(status) = &end {
                self.publish_agent_error(status);
            }

            let delay = async {
                match end {
                    StreamEnd::Disconnected(_) => backoff.wait().await,
                    StreamEnd::Rejected(previous) => tokio::select! {
                        () = backoff.wait() => {}
                        () = wait_for_new_roots(&mut trust, &previous) => {}
                    },
                }
            };
            self.drive(delay).await;
        }
    }

    /// Applies the messages of a stream. A withdrawal is deferred for `withdrawal_grace`, or until a second call
    /// confirms it.
    ///
    /// The agent omits an SVID while it signs a replacement, as when a CA is tainted or an entry is recreated. A new
    /// call then blocks until signing is done, whereas it returns immediately if there is no entry.
    async fn process_stream(&mut self, mut messages: SvidStream) -> StreamEnd {
        let agent = Arc::clone(&self.agent);
        let selectors = self.selectors.clone();

        // An agent that has just started may not know all of its entries yet, so it cannot confirm anything.
        let mut is_synced = false;
        loop {
            let needs_confirmation = is_synced && self.withdrawal.is_some();
            let next = async {
                tokio::select! {
                    // If the stream has ended, the second call may have reached a restarted agent.
                    biased;
                    message = messages.next() => Ok((message?, false)),
                    Ok(second) = agent.subscribe_svids(&selectors), if needs_confirmation => {
                        messages = second;
                        Ok((messages.next().await?, true))
                    }
                }
            };

            let (message, is_confirmed) = match self.drive(next).await {
                Ok(next) => next,
                Err(status) => return StreamEnd::Disconnected(status),
            };

            if self.is_withdrawn(&message) && !is_confirmed {
                let deadline = self.withdrawal.take().map(|earlier| earlier.deadline);
                let deadline = deadline.unwrap_or_else(|| Instant::now() + agent.timing.withdrawal_grace);
                self.withdrawal = Some(Withdrawal { message, deadline });
            } else if let Some(trust) = self.apply(message) {
                return StreamEnd::Rejected(trust);
            } else {
                is_synced = true;
            }

            // Rate-limit updates, so that a flapping agent cannot saturate this thread or the log.
            self.drive(sleep(agent.timing.permit_hold)).await;
        }
    }

    /// Awaits `future`, and applies a pending withdrawal if its deadline passes first.
    async fn drive<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        if let Some(Withdrawal { deadline, .. }) = self.withdrawal {
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {}
                output = &mut future => return output,
            }
        }

        if let Some(Withdrawal { message, .. }) = self.withdrawal.take() {
            self.apply(message);
        }

        future.await
    }

    /// Publishes the state that `message` implies. If its SVID is unusable, returns the bundles that rejected it.
    fn apply(&mut self, message: SubscribeToX509sviDsResponse) -> Option<Arc<TrustBundles>> {
        self.federation.set(&message.federates_with);
        let trust = Arc::clone(&self.trust.borrow());
        let outcome = evaluate(&self.request, &self.selectors, message, trust.local_roots());
        let is_rejected = matches!(outcome, SvidOutcome::Rejected(_));
        if !is_rejected {
            self.withdrawal = None;
        }

        self.publish(outcome);
        is_rejected.then_some(trust)
    }

    /// Returns whether `message` omits the SVID that is currently in use.
    fn is_withdrawn(&self, message: &SubscribeToX509sviDsResponse) -> bool {
        let has_svid = matches!(*self.state.borrow(), SvidState::Ready { .. });
        has_svid && !message.x509_svids.iter().any(|svid| matches_request(&self.request, svid))
    }

    fn publish(&mut self, outcome: SvidOutcome) {
        let previous = self.state.borrow().clone();
        let new_state = match (outcome, &previous) {
            (SvidOutcome::Valid(svid), _) => SvidState::Ready { svid, update_error: None },
            (SvidOutcome::Missing(reason), _) if self.had_svid => SvidState::Revoked(reason),
            (SvidOutcome::Missing(reason), _) => SvidState::Pending(reason),
            (SvidOutcome::Rejected(reason), SvidState::Ready { svid, .. }) if !svid.is_expired(SystemTime::now()) => {
                SvidState::Ready { svid: svid.clone(), update_error: Some(reason) }
            }
            (SvidOutcome::Rejected(reason), _) => SvidState::Pending(reason),
        };

        self.had_svid |= matches!(new_state, SvidState::Ready { .. });
        if new_state.differs_from(&previous) {
            self.state.send_replace(new_state);
        }
    }

    /// Publishes an agent error, but only while an SVID is still pending. A valid SVID stays in use.
    fn publish_agent_error(&self, status: &Status) {
        let new_state = SvidState::Pending(describe_status(status, &self.config));
        self.state.send_if_modified(|state| {
            let changed =
                matches!(state, SvidState::Requested | SvidState::Pending(_)) && new_state.differs_from(state);
            if changed {
                *state = new_state;
            }
            changed
        });
    }
}

/// Resolves when the local trust domain's roots differ from those in `previous`.
async fn wait_for_new_roots(trust: &mut watch::Receiver<Arc<TrustBundles>>, previous: &TrustBundles) {
    let has_changed =
        |current: &Arc<TrustBundles>| current.local_roots().fingerprint() != previous.local_roots().fingerprint();
    // Fails only if the source has stopped, which the next wait for roots also detects.
    let _closed = trust.wait_for(has_changed).await.is_err();
}

/// The result of evaluating a message for one workload.
#[derive(Debug)]
enum SvidOutcome {
    Valid(Svid),
    /// The message has no SVID for the workload.
    Missing(String),
    /// The message has an SVID for the workload, but it is unusable.
    Rejected(String),
}

fn evaluate(
    request: &IdentityRequest,
    selectors: &[Selector],
    message: SubscribeToX509sviDsResponse,
    local_roots: &RootSet,
) -> SvidOutcome {
    let (mut matching, others): (Vec<_>, Vec<_>) =
        message.x509_svids.into_iter().partition(|svid| matches_request(request, svid));
    if matching.is_empty() {
        let registered: Vec<String> = others.iter().filter_map(reported_id).collect();
        return SvidOutcome::Missing(missing_entry_message(request, selectors, &registered));
    }

    // An ID may be registered more than once. Try the latest expiry first.
    matching.sort_by_key(|svid| std::cmp::Reverse(svid.x509_svid.as_ref().map(|svid| svid.expires_at)));
    let mut first_error = None;
    for svid in matching {
        match load_svid(request, svid, local_roots) {
            Ok(svid) => return SvidOutcome::Valid(svid),
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }

    SvidOutcome::Rejected(first_error.map(|error| error_chain::format_error_chain(&error)).unwrap_or_default())
}

fn missing_entry_message(request: &IdentityRequest, selectors: &[Selector], registered: &[String]) -> String {
    let id = &request.spiffe_id;
    let selectors = format_selectors(selectors);
    if registered.is_empty() {
        return format!("SPIRE has no entry for {selectors} on this node; create one with the SPIFFE ID {id}");
    }

    let more = match registered.len().saturating_sub(MAX_LISTED_IDS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };

    let listed = registered.iter().take(MAX_LISTED_IDS).map(String::as_str).collect::<Vec<_>>().join(", ");
    format!("SPIRE's entries for {selectors} are for {listed}{more}; create one for {id}, or correct the endpoint")
}

fn load_svid(request: &IdentityRequest, svid: X509svidWithKey, local_roots: &RootSet) -> Result<Svid, IdentityError> {
    // The certificates and keys of a message are slices of one buffer, which is wiped only if this thread frees it.
    // Copy the certificates, so that the SVID does not keep that buffer alive.
    let chain = svid.x509_svid.map(|svid| svid.cert_chain).unwrap_or_default();
    let chain = chain.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
    Svid::load("the SVID from SPIRE", chain, &svid.x509_svid_key, &request.spiffe_id, local_roots)
}

/// Returns whether the agent reports `svid` under the requested SPIFFE ID.
fn matches_request(request: &IdentityRequest, svid: &X509svidWithKey) -> bool {
    reported_id(svid).as_deref() == Some(request.spiffe_id.as_str())
}

fn reported_id(svid: &X509svidWithKey) -> Option<String> {
    let id = svid.x509_svid.as_ref()?.id.as_ref()?;
    Some(format!("spiffe://{}{}", id.trust_domain, id.path))
}
