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
use super::agent::{Agent, explain, next};
use crate::identity::{Federated, IdentityError, RootSet, TrustBundles, TrustDomain};

/// Everything that is known of trust domains.
pub(super) struct Bundles {
    own: TrustDomain,
    begun: Instant,
    known: Mutex<Known>,
    trusted: watch::Sender<Arc<TrustBundles>>,
    token_keys: watch::Sender<Arc<[u8]>>,
}

#[derive(Default)]
struct Known {
    /// Roots by trust domain, as the agent said last.
    roots: BTreeMap<String, Arc<RootSet>>,
    /// With which domains each followed SVID is federated, by a number for each follower.
    federated: BTreeMap<u64, BTreeSet<String>>,
    followers: u64,
    /// When the agent last said what is trusted.
    heard: Option<Instant>,
    /// Why it says nothing now.
    silent: Option<String>,
    /// Bundles that cannot be used.
    refused: Vec<String>,
}

/// The domains that one SVID is federated with. They are forgotten with it.
pub(super) struct Federation {
    bundles: Arc<Bundles>,
    number: u64,
}

impl Bundles {
    pub(super) fn new(own: TrustDomain) -> Self {
        let trusted = watch::Sender::new(Arc::new(TrustBundles::new(own.clone(), Arc::default())));
        let token_keys = watch::Sender::new(Arc::default());
        Self { own, begun: Instant::now(), known: Mutex::default(), trusted, token_keys }
    }

    pub(super) fn trusted(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.trusted.subscribe()
    }

    pub(super) fn token_keys(&self) -> watch::Receiver<Arc<[u8]>> {
        self.token_keys.subscribe()
    }

    pub(super) fn age(&self) -> Duration {
        self.known().heard.unwrap_or(self.begun).elapsed()
    }

    pub(super) fn problem(&self) -> Option<String> {
        let known = self.known();
        let waiting = || "SPIRE's agent has not said yet whom to trust".to_owned();
        self.trusted.borrow().own().is_empty().then(|| known.silent.clone().unwrap_or_else(waiting))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let known = self.known();
        // Without any roots it is a problem, not a warning.
        let silent = known.silent.iter().filter(|_| known.heard.is_some());
        let stays = |problem: &String| format!("{problem}; what it said before stays in force until it ends");
        silent.map(stays).chain(known.refused.iter().cloned()).collect()
    }

    /// For the SVID of one more endpoint.
    pub(super) fn federation(self: &Arc<Self>) -> Federation {
        let mut known = self.known();
        known.followers += 1;
        Federation { bundles: Arc::clone(self), number: known.followers }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the roots of all trust domains. An unusable certificate is skipped: keeping the previous bundle instead
    /// would keep trusting the roots that this one withdraws.
    fn take(&self, message: BTreeMap<String, Vec<u8>>) {
        let mut known = self.known();
        let (mut roots, mut refused) = (BTreeMap::new(), Vec::new());
        for (domain, der) in message {
            let (set, problem) = read(&domain, &der);
            refused.extend(problem.map(|problem| {
                format!("part of the bundle of {domain} from SPIRE's agent is not used: {problem}; correct that bundle")
            }));
            roots.extend(set.map(|set| (domain, Arc::new(set))));
        }
        // No agent is without the bundle of its own domain: such a message must not end every connection.
        if !roots.contains_key(self.own.as_str()) {
            refused.push(format!(
                "SPIRE's agent has no bundle of {}; set [identity] trust_domain to the agent's",
                self.own
            ));
            roots.extend(known.roots.remove_entry(self.own.as_str()));
        }
        (known.roots, known.refused) = (roots, refused);
        known.heard = Some(Instant::now());
        if known.silent.take().is_some() {
            tracing::info!("SPIRE's agent answers again");
        }
        self.publish(&known);
    }

    fn publish(&self, known: &Known) {
        let own = known.roots.get(self.own.as_str()).cloned().unwrap_or_default();
        let wanted: BTreeSet<&String> =
            known.federated.values().flatten().filter(|domain| *domain != self.own.as_str()).collect();
        let federated = wanted.into_iter().filter_map(|domain| {
            let roots = Arc::clone(known.roots.get(domain)?);
            Some((domain.clone(), Federated { name: Federated::usual_name(domain), roots }))
        });
        let now = TrustBundles::new(self.own.clone(), own).with_federated(federated.collect());
        self.trusted.send_if_modified(|before| {
            let is_news = !now.same_as(before);
            if is_news {
                *before = Arc::new(now);
            }
            is_news
        });
    }
}

impl Federation {
    /// Takes over what a message about the SVID says: `spiffe://` and a domain each.
    pub(super) fn set(&self, domains: &[String]) {
        let mut known = self.bundles.known();
        let domains: BTreeSet<String> = domains.iter().map(|domain| name(domain).to_owned()).collect();
        if known.federated.get(&self.number) != Some(&domains) {
            known.federated.insert(self.number, domains);
            self.bundles.publish(&known);
        }
    }
}

impl Drop for Federation {
    fn drop(&mut self) {
        let mut known = self.bundles.known();
        if known.federated.remove(&self.number).is_some_and(|domains| !domains.is_empty()) {
            self.bundles.publish(&known);
        }
    }
}

/// Follows the roots of all trust domains, for ever.
pub(super) async fn follow_cas(agent: Arc<Agent>, config: Arc<SpireConfig>, bundles: Arc<Bundles>) {
    let take = |message: super::agent::BundlesOfCas| {
        bundles
            .take(message.ca_certificates.into_iter().map(|(domain, der)| (name(&domain).to_owned(), der)).collect());
    };
    let failed = |status: &Status| {
        let problem = explain(status, &config);
        let mut known = bundles.known();
        if known.silent.as_ref() != Some(&problem) {
            tracing::warn!("{problem}");
        }
        known.silent = Some(problem);
    };
    follow(&agent, || agent.x509_bundles(), take, failed).await;
}

/// Follows the keys of JWT-SVIDs, for ever. That the agent is away is told by [`follow_cas`].
pub(super) async fn follow_keys(agent: Arc<Agent>, bundles: Arc<Bundles>) {
    let take = |mut message: super::agent::BundlesOfKeys| {
        let own = format!("spiffe://{}", bundles.own);
        let keys: Arc<[u8]> = message.bundles.remove(&own).unwrap_or_default().into();
        // Also when they are the same: who uses them counts the time since they were last heard of.
        bundles.token_keys.send_replace(keys);
    };
    follow(&agent, || agent.jwt_bundles(), take, |_| {}).await;
}

/// Opens a stream of whole messages again and again: after `reopen`, and when it fails.
async fn follow<T, S: Future<Output = Result<Streaming<T>, Status>>>(
    agent: &Agent,
    open: impl Fn() -> S,
    take: impl Fn(T),
    failed: impl Fn(&Status),
) {
    let mut backoff = agent.backoff();
    loop {
        let stream = async {
            let mut messages = open().await?;
            take(next(&mut messages).await?);
            Ok::<_, Status>(messages)
        };
        // An agent that hangs must not look as if nothing had changed.
        let opened = tokio::time::timeout(agent.timing.last_retry, stream).await;
        let ended = match opened.unwrap_or_else(|_| Err(Status::deadline_exceeded("it does not answer"))) {
            Ok(mut messages) => {
                let rest = async {
                    loop {
                        match next(&mut messages).await {
                            Ok(message) => take(message),
                            Err(status) => break status,
                        }
                    }
                };
                match tokio::time::timeout(agent.timing.reopen, rest).await {
                    Ok(status) => status,
                    Err(_) => continue,
                }
            }
            Err(status) => status,
        };
        failed(&ended);
        backoff.pause().await;
    }
}

/// A trust domain without `spiffe://`.
fn name(domain: &str) -> &str {
    domain.strip_prefix("spiffe://").unwrap_or(domain)
}

/// Returns the usable roots among concatenated certificates, or `None` if there is no certificate, and the first problem.
fn read(domain: &str, mut der: &[u8]) -> (Option<RootSet>, Option<String>) {
    let (mut usable, mut problem, length) = (Vec::new(), None, der.len());
    while let Ok((rest, _)) = Sequence::from_der(der) {
        let certificate = CertificateDer::from(der[..der.len() - rest.len()].to_vec());
        match RootSet::from_der(domain, vec![certificate.clone()]) {
            Ok(_) => usable.push(certificate),
            Err(IdentityError::Root { problem: found, .. }) => drop(problem.get_or_insert(found)),
            Err(error) => drop(problem.get_or_insert(causes::on_one_line(&error))),
        }
        der = rest;
    }
    let set = (der.len() < length).then(|| RootSet::from_der(domain, usable).unwrap_or_default());
    (set, problem.or_else(|| (!der.is_empty()).then(|| "it is not a DER certificate".to_owned())))
}
