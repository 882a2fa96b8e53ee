//! Keeps the [`TrustCell`] in sync with the identity source, files and the active policy. It holds our own roots,
//! federated roots, CRLs and the policy's external CAs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use nova_daemon::component::{Component, ReloadError};
use nova_daemon::error_chain::{BoxError, MultiError};
use nova_daemon::file_watch::{FileVersions, versions};
use nova_engine::data::ExternalPeers;
use nova_engine::engine::{CaCertificates, Policy};
use nova_engine::input::LOCAL_CA;
use nova_identity::{CrlSet, FederatedBundle, IdentityError, IdentitySource, RootSet, crl_files};
use nova_proto::admin::{Problem, ProblemCode};
use nova_supervisor_config::{FederatedConfig, TrustConfig};
use rustls_pki_types::CertificateDer;

use crate::sync::lock;
use crate::tls::TrustCell;

/// Merges all sources of trust into the [`TrustCell`] that the data plane reads.
pub(super) struct TrustManager {
    source: Arc<dyn IdentitySource>,
    config: TrustConfig,
    cell: Arc<TrustCell>,
    extra: Mutex<ExtraTrust>,
}

/// Trust material other than our own roots. If a file becomes unusable, its last good contents stay in effect.
#[derive(Default)]
struct ExtraTrust {
    federated: BTreeMap<String, FederatedBundle>,
    crls: Arc<CrlSet>,
    /// External CAs of the active policy.
    external: BTreeMap<String, Arc<RootSet>>,
    /// The external CAs whose peers a rule matches by DNS name or common name.
    name_matching_cas: BTreeSet<String>,
}

impl TrustManager {
    pub(super) fn open(source: Arc<dyn IdentitySource>, config: TrustConfig) -> Result<Self, IdentityError> {
        let mut extra = ExtraTrust::default();
        if let Some(error) = extra.load(&config).into_iter().next() {
            return Err(error);
        }

        let own = Arc::clone(&source.trust_bundles().borrow());
        let trust = Self { source, config, cell: Arc::new(TrustCell::from(own)), extra: Mutex::new(extra) };
        trust.update(|_| {});
        Ok(trust)
    }

    pub(super) fn cell(&self) -> &Arc<TrustCell> {
        &self.cell
    }

    /// Replaces the external CAs with those of `policy`, which is about to become active.
    pub(super) fn apply_policy(&self, policy: &Policy) {
        let external = external_cas(policy).unwrap_or_else(|error| {
            // Fail closed: the old CAs may include one that this policy removes.
            tracing::error!(%error, "failed to load the policy's external CAs: no external caller is trusted");
            BTreeMap::new()
        });
        self.update(|extra| (extra.external, extra.name_matching_cas) = (external, name_matching_cas(policy)));
    }

    /// Applies every trust bundle update from the identity source.
    pub(super) async fn watch_source(self: Arc<Self>) {
        let mut bundles = self.source.trust_bundles();
        // The bundles may have changed since `open`, and may not change again for days.
        bundles.mark_changed();
        while bundles.changed().await.is_ok() {
            self.update(|_| {});
        }
    }

    /// Applies `update` and publishes the merged result. The lock serializes concurrent updates.
    fn update<T>(&self, change: impl FnOnce(&mut ExtraTrust) -> T) -> T {
        let mut extra = lock(&self.extra);
        let result = change(&mut extra);

        let own = Arc::clone(&self.source.trust_bundles().borrow());
        let federated = merge_federated(&self.config.federated, own.all_federated(), &extra.federated);
        let trusted = own.with_federated(federated).with_crls(Arc::clone(&extra.crls));
        let merged = trusted.with_external(extra.external.clone()).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to load the policy's external CAs: no external caller is trusted");
            trusted
        });

        self.cell.store(Arc::new(merged.with_named_peer_cas(extra.name_matching_cas.clone())));
        result
    }
}

impl Component for TrustManager {
    fn name(&self) -> String {
        "[identity]".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<Problem> {
        self.source.readiness_error()
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let crls = Arc::clone(&lock(&self.extra).crls);
        let expired = crls.warnings(now).into_iter().map(|message| Problem::new(ProblemCode::IdentityInvalid, message));
        self.source.warnings().into_iter().chain(expired).collect()
    }

    fn reload_error_code(&self) -> ProblemCode {
        ProblemCode::IdentityInvalid
    }

    fn watched_files(&self) -> FileVersions {
        let crl_paths = self.config.crls.iter().flat_map(|path| crl_files(path).unwrap_or_default());
        versions(self.config.federated.iter().filter_map(|domain| domain.bundle.clone()).chain(crl_paths))
    }

    fn reload(&self) -> Result<(), BoxError> {
        let errors = self.update(|extra| extra.load(&self.config));
        Ok(MultiError::check(errors).map_err(|errors| ReloadError::keeping("contents", errors))?)
    }
}

impl ExtraTrust {
    fn load(&mut self, config: &TrustConfig) -> Vec<IdentityError> {
        let mut errors = Vec::new();
        for (domain, bundle) in config.federated.iter().filter_map(|domain| Some((domain, domain.bundle.as_ref()?))) {
            match RootSet::read(bundle) {
                Ok(roots) => {
                    let entry = FederatedBundle { name: domain.name.clone(), roots: Arc::new(roots) };
                    self.federated.insert(domain.trust_domain.clone(), entry);
                }
                Err(error) => errors.push(error),
            }
        }

        let (crls, unusable) = self.crls.reload(&config.crls, config.crl_grace);
        self.crls = Arc::new(crls);
        errors.extend(unusable);
        errors
    }
}

/// Merges federated domains from the identity source, under their configured names, with those from files.
///
/// A domain whose default name is ambiguous is dropped, because a rule for one domain would also match the other.
fn merge_federated(
    configured: &[FederatedConfig],
    from_source: &BTreeMap<String, FederatedBundle>,
    from_files: &BTreeMap<String, FederatedBundle>,
) -> BTreeMap<String, FederatedBundle> {
    let configured_name =
        |domain: &str| configured.iter().find(|entry| entry.trust_domain == domain).map(|entry| &entry.name);
    let unnamed = from_source.iter().filter(|(domain, _)| configured_name(domain).is_none());
    let unnamed: Vec<&String> = unnamed.map(|(_, entry)| &entry.name).collect();
    let is_free = |name: &String| {
        let is_configured = configured.iter().any(|entry| entry.name == *name);
        name != LOCAL_CA && !is_configured && unnamed.iter().filter(|other| **other == name).count() == 1
    };

    let mut merged = from_files.clone();
    for (domain, entry) in from_source.iter().filter(|(domain, _)| !from_files.contains_key(*domain)) {
        let Some(name) = configured_name(domain).or_else(|| Some(&entry.name).filter(|name| is_free(name))) else {
            tracing::error!(
                domain,
                name = entry.name,
                "not trusting this trust domain because its name conflicts with another; give it a unique \
                 name in [identity] federated"
            );
            continue;
        };
        merged.insert(domain.clone(), FederatedBundle { name: name.clone(), roots: Arc::clone(&entry.roots) });
    }

    merged
}

fn external_cas(policy: &Policy) -> Result<BTreeMap<String, Arc<RootSet>>, IdentityError> {
    let roots = |(name, certificates): (&String, &CaCertificates)| {
        let certificates = certificates.iter().cloned().map(CertificateDer::from).collect();
        Ok((name.clone(), Arc::new(RootSet::from_policy(name, certificates)?)))
    };
    // Entries without certificates are federated trust domains, whose roots come from the identity source or the
    // configuration.
    policy.external_cas().iter().filter(|(_, certificates)| !certificates.is_empty()).map(roots).collect()
}

/// Returns the external CAs whose peers a rule matches by DNS name or common name.
fn name_matching_cas(policy: &Policy) -> BTreeSet<String> {
    let by_name = |peers: &ExternalPeers| !(peers.dns.is_empty() && peers.dns_suffix.is_empty() && peers.cn.is_empty());
    let ports = policy.data().ingress.values().flat_map(|ports| ports.values());
    let external = ports.flat_map(|port| &port.external).filter(|(_, peers)| by_name(peers));
    external.map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_domains_with_conflicting_names() {
        let domain_entry = |domain: &str| {
            (domain.to_owned(), FederatedBundle { name: FederatedConfig::default_name(domain), roots: Arc::default() })
        };
        let from_source =
            BTreeMap::from(["a.test", "b.test", "b-test", "c.test", "partner", "spiffe"].map(domain_entry));

        let named = |trust_domain: &str, name: &str| FederatedConfig {
            trust_domain: trust_domain.to_owned(),
            bundle: None,
            name: name.to_owned(),
        };

        // `partner.test` has no bundle yet, but its name is reserved.
        let configured = [named("c.test", "c"), named("partner.test", "partner")];
        let merged = merge_federated(&configured, &from_source, &BTreeMap::new());
        let names: Vec<_> = merged.iter().map(|(domain, entry)| (domain.as_str(), entry.name.as_str())).collect();
        assert_eq!(names, [("a.test", "a-test"), ("c.test", "c")]);
    }
}
