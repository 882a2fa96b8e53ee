//! Trust bundles from the SPIRE agent: X.509 roots for each trust domain, and the local domain's JWT signing keys.
//!
//! A federated domain is trusted only while the agent has its bundle **and** an SVID on this node is registered as
//! federated with it. The second condition is needed because bundle streams keep reporting removed domains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nova_daemon::error_chain;
use nova_proto::admin::{Problem, ProblemCode};
use nova_supervisor_config::{FederatedConfig, SpireConfig};
use rustls::pki_types::CertificateDer;
use spire_api::pb::spire::api::agent::delegatedidentity::v1::{
    SubscribeToJwtBundlesResponse, SubscribeToX509BundlesResponse,
};
use tokio::sync::watch;
use tonic::{Code, Status, Streaming};
use x509_parser::asn1_rs::{FromDer, Sequence};

use super::agent::{AgentClient, describe_status, next_message};
use crate::subscription::publish_bundles;
use crate::{FederatedBundle, IdentityError, RootSet, TrustBundles, TrustDomain};

/// The latest trust bundles received from the agent.
pub(super) struct BundleStore {
    local_domain: TrustDomain,
    created_at: Instant,
    state: Mutex<BundleState>,
    trust_bundles: watch::Sender<Arc<TrustBundles>>,
    token_keys: watch::Sender<Arc<[u8]>>,
}

#[derive(Default)]
struct BundleState {
    /// Roots by trust domain, from the agent's last update.
    roots: BTreeMap<String, Arc<RootSet>>,
    /// The federated domains of each subscribed SVID, keyed by registration ID.
    federated: BTreeMap<u64, BTreeSet<String>>,
    last_registration_id: u64,
    /// When the last X.509 bundle update arrived.
    last_update: Option<Instant>,
    /// The current error from the agent, if any.
    agent_error: Option<Problem>,
    /// Warnings about unusable bundles.
    bundle_warnings: Vec<String>,
}

/// Registers the domains that one SVID is federated with, until dropped.
pub(super) struct FederationGuard {
    bundles: Arc<BundleStore>,
    id: u64,
}

impl BundleStore {
    pub(super) fn new(local_domain: TrustDomain) -> Self {
        let trust_bundles = watch::Sender::new(Arc::new(TrustBundles::new(local_domain.clone(), Arc::default())));
        let token_keys = watch::Sender::new(Arc::default());
        Self { local_domain, created_at: Instant::now(), state: Mutex::default(), trust_bundles, token_keys }
    }

    pub(super) fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.trust_bundles.subscribe()
    }

    pub(super) fn token_keys(&self) -> watch::Receiver<Arc<[u8]>> {
        self.token_keys.subscribe()
    }

    pub(super) fn age(&self) -> Duration {
        self.lock_state().last_update.unwrap_or(self.created_at).elapsed()
    }

    pub(super) fn readiness_error(&self) -> Option<Problem> {
        let state = self.lock_state();
        let no_update_yet =
            || Problem::new(ProblemCode::SpireUnavailable, "no trust bundle received from the SPIRE agent yet");
        let has_no_roots = self.trust_bundles.borrow().local_roots().is_empty();
        has_no_roots.then(|| state.agent_error.clone().unwrap_or_else(no_update_yet))
    }

    pub(super) fn warnings(&self) -> Vec<Problem> {
        let state = self.lock_state();
        // Before the first update, this is reported as a readiness failure instead.
        let agent_error = state.agent_error.iter().filter(|_| state.last_update.is_some());
        let with_note = |error: &Problem| {
            Problem::new(error.code, format!("{error}; its last SVIDs and roots stay in use until they expire"))
        };
        let invalid = state.bundle_warnings.iter().map(|message| Problem::new(ProblemCode::IdentityInvalid, message));
        agent_error.map(with_note).chain(invalid).collect()
    }

    /// Creates an empty registration for one endpoint's SVID.
    pub(super) fn register_federation(self: &Arc<Self>) -> FederationGuard {
        let mut state = self.lock_state();
        state.last_registration_id += 1;
        FederationGuard { bundles: Arc::clone(self), id: state.last_registration_id }
    }

    fn lock_state(&self) -> MutexGuard<'_, BundleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the roots of all trust domains. An unusable certificate is skipped: keeping the previous bundle instead
    /// would keep trusting the roots that this one withdraws.
    fn update(&self, message: BTreeMap<String, Bytes>) {
        let mut state = self.lock_state();
        let mut roots = BTreeMap::new();
        let mut bundle_warnings = Vec::new();
        for (domain, der) in message {
            let (set, error) = parse_roots(&domain, &der);
            bundle_warnings.extend(error.map(|error| {
                format!("ignoring part of the bundle for {domain} from the SPIRE agent: {error}; correct that bundle")
            }));
            roots.extend(set.map(|set| (domain, Arc::new(set))));
        }

        // An agent always has its own domain's bundle. Keep the previous one, so that a message without it does not
        // close every connection.
        if !roots.contains_key(self.local_domain.as_str()) {
            bundle_warnings.push(format!(
                "the SPIRE agent has no bundle for {}; set [identity] trust_domain to the agent's trust domain",
                self.local_domain
            ));
            roots.extend(state.roots.remove_entry(self.local_domain.as_str()));
        }

        state.roots = roots;
        state.bundle_warnings = bundle_warnings;
        state.last_update = Some(Instant::now());

        if state.agent_error.take().is_some() {
            tracing::info!("the SPIRE agent is responding again");
        }

        self.publish(&state);
    }

    fn publish(&self, state: &BundleState) {
        let local_roots = state.roots.get(self.local_domain.as_str()).cloned().unwrap_or_default();
        let domains: BTreeSet<&String> =
            state.federated.values().flatten().filter(|domain| *domain != self.local_domain.as_str()).collect();
        let federated = domains.into_iter().filter_map(|domain| {
            let roots = Arc::clone(state.roots.get(domain)?);
            Some((domain.clone(), FederatedBundle { name: FederatedConfig::default_name(domain), roots }))
        });

        let current = TrustBundles::new(self.local_domain.clone(), local_roots).with_federated(federated.collect());
        publish_bundles(&self.trust_bundles, current);
    }
}

impl FederationGuard {
    /// Replaces the SVID's federated domains, each given as `spiffe://<domain>`.
    pub(super) fn set(&self, domains: &[String]) {
        let mut state = self.bundles.lock_state();
        let domains: BTreeSet<String> = domains.iter().map(|domain| strip_scheme(domain).to_owned()).collect();
        if state.federated.get(&self.id) != Some(&domains) {
            state.federated.insert(self.id, domains);
            self.bundles.publish(&state);
        }
    }
}

impl Drop for FederationGuard {
    fn drop(&mut self) {
        let mut state = self.bundles.lock_state();
        if state.federated.remove(&self.id).is_some_and(|domains| !domains.is_empty()) {
            self.bundles.publish(&state);
        }
    }
}

/// Watches the X.509 bundles of all trust domains. Never returns.
pub(super) async fn watch_x509_bundles(agent: Arc<AgentClient>, config: Arc<SpireConfig>, bundles: Arc<BundleStore>) {
    let on_message = |message: SubscribeToX509BundlesResponse| {
        let roots = message.ca_certificates.into_iter();
        bundles.update(roots.map(|(domain, der)| (strip_scheme(&domain).to_owned(), der)).collect());
    };

    let on_error = |status: &Status| record_agent_error(&bundles, status, &config);
    watch_stream(&agent, || agent.subscribe_x509_bundles(), on_message, on_error).await;
}

/// Stores the latest error, and logs it unless it repeats the previous one.
fn record_agent_error(bundles: &BundleStore, status: &Status, config: &SpireConfig) {
    let code = match status.code() {
        Code::PermissionDenied => ProblemCode::SpireUnauthorized,
        _ => ProblemCode::SpireUnavailable,
    };
    let error = Problem::new(code, describe_status(status, config));

    let mut state = bundles.lock_state();
    if state.agent_error.as_ref() != Some(&error) {
        tracing::warn!("{error}");
    }
    state.agent_error = Some(error);
}

/// Watches the JWT-SVID signing keys. Never returns, and leaves error reporting to [`watch_x509_bundles`].
pub(super) async fn watch_jwt_bundles(agent: Arc<AgentClient>, bundles: Arc<BundleStore>) {
    let on_message = |message: SubscribeToJwtBundlesResponse| {
        let domain_id = format!("spiffe://{}", bundles.local_domain);
        let keys = message.bundles.get(&domain_id).map(|keys| Arc::from(&keys[..])).unwrap_or_default();
        // Send even if unchanged, because consumers track the time since the last update.
        bundles.token_keys.send_replace(keys);
    };
    watch_stream(&agent, || agent.subscribe_jwt_bundles(), on_message, |_| {}).await;
}

/// Consumes a stream of full snapshots, reopening it after `reopen_interval` and, with backoff, after a failure.
async fn watch_stream<T, S: Future<Output = Result<Streaming<T>, Status>>>(
    agent: &AgentClient,
    open: impl Fn() -> S,
    on_message: impl Fn(T),
    on_error: impl Fn(&Status),
) {
    let mut backoff = agent.backoff();
    loop {
        let stream = async {
            let mut messages = open().await?;
            on_message(next_message(&mut messages).await?);
            Ok::<_, Status>(messages)
        };

        // Time out, so that a hung agent is not mistaken for one with no updates.
        let opened = tokio::time::timeout(agent.timing.max_backoff, stream).await;
        let status = match opened.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response from the agent"))) {
            Ok(mut messages) => {
                let updates = async {
                    loop {
                        match next_message(&mut messages).await {
                            Ok(message) => on_message(message),
                            Err(status) => break status,
                        }
                    }
                };
                match tokio::time::timeout(agent.timing.reopen_interval, updates).await {
                    Ok(status) => status,
                    Err(_) => continue,
                }
            }
            Err(status) => status,
        };

        on_error(&status);
        backoff.wait().await;
    }
}

/// Strips the `spiffe://` prefix from a trust domain.
fn strip_scheme(domain: &str) -> &str {
    domain.strip_prefix("spiffe://").unwrap_or(domain)
}

/// Parses concatenated DER certificates. Returns the usable roots (`None` if there are no certificates) and the first
/// error.
fn parse_roots(domain: &str, mut der: &[u8]) -> (Option<RootSet>, Option<String>) {
    let mut usable = Vec::new();
    let mut first_error = None;
    let length = der.len();

    while let Ok((rest, _)) = Sequence::from_der(der) {
        let certificate = CertificateDer::from(der[..der.len() - rest.len()].to_vec());
        match RootSet::from_der(domain, vec![certificate.clone()]) {
            Ok(_) => usable.push(certificate),
            Err(IdentityError::Root { reason, .. }) => drop(first_error.get_or_insert(reason)),
            Err(error) => drop(first_error.get_or_insert(error_chain::format_error_chain(&error))),
        }
        der = rest;
    }

    let set = (der.len() < length).then(|| RootSet::from_der(domain, usable).unwrap_or_default());
    (set, first_error.or_else(|| (!der.is_empty()).then(|| "it is not a DER certificate".to_owned())))
}
