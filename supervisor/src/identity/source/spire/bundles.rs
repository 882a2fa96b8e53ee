//! What SPIRE's agent says of trust domains: their roots, and the keys that tokens of our own are signed with.
//!
//! Another trust domain counts as long as the agent has its bundle **and** the SVID of a workload on this node is registered as
//! federated with it: streams of bundles go on naming domains that are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nova_daemon::causes;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tonic::{Status, Streaming};
use x509_parser::asn1_rs::{FromDer, Sequence};

use super::SpireConfig;
use super::agent::{AgentClient, describe_status, next_message};
use crate::identity::{FederatedBundle, IdentityError, RootSet, TrustBundles, TrustDomain};

/// Everything that is known of trust domains.
pub(super) struct BundleStore {
    local_domain: TrustDomain,
    created_at: Instant,
    state: Mutex<BundleState>,
    trust_bundles: watch::Sender<Arc<TrustBundles>>,
    token_keys: watch::Sender<Arc<[u8]>>,
}

#[derive(Default)]
struct BundleState {
    /// Roots by trust domain, as the agent said last.
    roots: BTreeMap<String, Arc<RootSet>>,
    /// With which domains each followed SVID is federated, by a number for each follower.
    federated: BTreeMap<u64, BTreeSet<String>>,
    last_registration_id: u64,
    /// When the agent last said what is trusted.
    last_update: Option<Instant>,
    /// Why it says nothing now.
    agent_error: Option<String>,
    /// Bundles that cannot be used.
    bundle_warnings: Vec<String>,
}

/// The domains that one SVID is federated with. They are forgotten with it.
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

    pub(super) fn readiness_error(&self) -> Option<String> {
        let state = self.lock_state();
        let no_update_yet = || "SPIRE's agent has not said yet whom to trust".to_owned();
        self.trust_bundles.borrow().local_roots().is_empty().then(|| state.agent_error.clone().unwrap_or_else(no_update_yet))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let state = self.lock_state();
        // Without any roots it is a problem, not a warning.
        let agent_error = state.agent_error.iter().filter(|_| state.last_update.is_some());
        let with_note = |error: &String| format!("{error}; what it said before stays in force until it ends");
        agent_error.map(with_note).chain(state.bundle_warnings.iter().cloned()).collect()
    }

    /// For the SVID of one more endpoint.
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
    fn update(&self, message: BTreeMap<String, Vec<u8>>) {
        let mut state = self.lock_state();
        let (mut roots, mut bundle_warnings) = (BTreeMap::new(), Vec::new());
        for (domain, der) in message {
            let (set, error) = parse_roots(&domain, &der);
            bundle_warnings.extend(error.map(|error| {
                format!("part of the bundle of {domain} from SPIRE's agent is not used: {error}; correct that bundle")
            }));
            roots.extend(set.map(|set| (domain, Arc::new(set))));
        }
        // No agent is without the bundle of its own domain: such a message must not end every connection.
        if !roots.contains_key(self.local_domain.as_str()) {
            bundle_warnings.push(format!(
                "SPIRE's agent has no bundle of {}; set [identity] trust_domain to the agent's",
                self.local_domain
            ));
            roots.extend(state.roots.remove_entry(self.local_domain.as_str()));
        }
        (state.roots, state.bundle_warnings) = (roots, bundle_warnings);
        state.last_update = Some(Instant::now());
        if state.agent_error.take().is_some() {
            tracing::info!("SPIRE's agent answers again");
        }
        self.publish(&state);
    }

    fn publish(&self, state: &BundleState) {
        let local_roots = state.roots.get(self.local_domain.as_str()).cloned().unwrap_or_default();
        let domains: BTreeSet<&String> =
            state.federated.values().flatten().filter(|domain| *domain != self.local_domain.as_str()).collect();
        let federated = domains.into_iter().filter_map(|domain| {
            let roots = Arc::clone(state.roots.get(domain)?);
            Some((domain.clone(), FederatedBundle { name: FederatedBundle::default_name(domain), roots }))
        });
        let current = TrustBundles::new(self.local_domain.clone(), local_roots).with_federated(federated.collect());
        self.trust_bundles.send_if_modified(|previous| {
            let changed = !current.same_as(previous);
            if changed {
                *previous = Arc::new(current);
            }
            changed
        });
    }
}

impl FederationGuard {
    /// Takes over what a message about the SVID says: `spiffe://` and a domain each.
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

/// Follows the roots of all trust domains, for ever.
pub(super) async fn watch_x509_bundles(agent: Arc<AgentClient>, config: Arc<SpireConfig>, bundles: Arc<BundleStore>) {
    let on_message = |message: super::agent::BundlesOfCas| {
        bundles
            .update(message.ca_certificates.into_iter().map(|(domain, der)| (strip_scheme(&domain).to_owned(), der)).collect());
    };
    let on_error = |status: &Status| {
        let error = describe_status(status, &config);
        let mut state = bundles.lock_state();
        if state.agent_error.as_ref() != Some(&error) {
            tracing::warn!("{error}");
        }
        state.agent_error = Some(error);
    };
    watch_stream(&agent, || agent.subscribe_x509_bundles(), on_message, on_error).await;
}

/// Follows the keys of JWT-SVIDs, for ever. That the agent is away is told by [`follow_cas`].
pub(super) async fn watch_jwt_bundles(agent: Arc<AgentClient>, bundles: Arc<BundleStore>) {
    let on_message = |mut message: super::agent::BundlesOfKeys| {
        let domain_id = format!("spiffe://{}", bundles.local_domain);
        let keys: Arc<[u8]> = message.bundles.remove(&domain_id).unwrap_or_default().into();
        // Also when they are the same: who uses them counts the time since they were last heard of.
        bundles.token_keys.send_replace(keys);
    };
    watch_stream(&agent, || agent.subscribe_jwt_bundles(), on_message, |_| {}).await;
}

/// Opens a stream of whole messages again and again: after `reopen`, and when it fails.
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
        // An agent that hangs must not look as if nothing had changed.
        let opened = tokio::time::timeout(agent.timing.max_backoff, stream).await;
        let status = match opened.unwrap_or_else(|_| Err(Status::deadline_exceeded("it does not answer"))) {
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

/// A trust domain without `spiffe://`.
fn strip_scheme(domain: &str) -> &str {
    domain.strip_prefix("spiffe://").unwrap_or(domain)
}

/// Returns the usable roots among concatenated certificates, or `None` if there is no certificate, and the first problem.
fn parse_roots(domain: &str, mut der: &[u8]) -> (Option<RootSet>, Option<String>) {
    let (mut usable, mut first_error, length) = (Vec::new(), None, der.len());
    while let Ok((rest, _)) = Sequence::from_der(der) {
        let certificate = CertificateDer::from(der[..der.len() - rest.len()].to_vec());
        match RootSet::from_der(domain, vec![certificate.clone()]) {
            Ok(_) => usable.push(certificate),
            Err(IdentityError::Root { reason: reason, .. }) => drop(first_error.get_or_insert(reason)),
            Err(error) => drop(first_error.get_or_insert(causes::format_error_chain(&error))),
        }
        der = rest;
    }
    let set = (der.len() < length).then(|| RootSet::from_der(domain, usable).unwrap_or_default());
    (set, first_error.or_else(|| (!der.is_empty()).then(|| "it is not a DER certificate".to_owned())))
}
