//! Keeps [`TrustCell`] up to date with the identity source, files and the active policy: our own roots, those of
//! federated domains, revocation lists, and the policy's external CAs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use nova_daemon::causes;
use nova_daemon::file_watch::{Versions, versions};
use nova_daemon::part::Part;
use nova_engine::data::ExternalPeers;
use nova_engine::engine::Policy;
use nova_engine::input::OWN_CA;
use rustls_pki_types::CertificateDer;

use crate::config::{FederatedConfig, TrustConfig};
use crate::identity::{Crls, Federated, IdentityError, IdentitySource, RootSet, crl_files};
use crate::tls::TrustCell;

/// Where trusted CAs come from, and the cell that holds them for the data plane.
pub(super) struct Trust {
    source: Arc<dyn IdentitySource>,
    config: TrustConfig,
    cell: Arc<TrustCell>,
    beside: Mutex<Beside>,
}

/// What is trusted beside our own roots. While a file cannot be used, what was last read of it counts.
#[derive(Default)]
struct Beside {
    federated: BTreeMap<String, Federated>,
    crls: Arc<Crls>,
    /// External CAs of the active policy. `has_named_peers` are those whose peers some rule names by DNS or common name.
    external: BTreeMap<String, Arc<RootSet>>,
    has_named_peers: BTreeSet<String>,
}

impl Trust {
    /// Reads everything once.
    pub(super) fn open(source: Arc<dyn IdentitySource>, config: TrustConfig) -> Result<Self, IdentityError> {
        let mut beside = Beside::default();
        if let Some(error) = beside.read(&config).into_iter().next() {
            return Err(error);
        }
        let own = Arc::clone(&source.trust_bundles().borrow());
        let trust = Self { source, config, cell: Arc::new(TrustCell::from(own)), beside: Mutex::new(beside) };
        trust.change(|_| {});
        Ok(trust)
    }

    pub(super) fn cell(&self) -> &Arc<TrustCell> {
        &self.cell
    }

    /// Trusts the external CAs of `policy`, which is about to become active, and no others.
    pub(super) fn follow_policy(&self, policy: &Policy) {
        let external = external_cas(policy).unwrap_or_else(|error| {
            // The old CAs may include one that this policy has removed.
            tracing::error!(%error, "the policy's external CAs cannot be used: no external caller is trusted");
            BTreeMap::new()
        });
        self.change(|beside| (beside.external, beside.has_named_peers) = (external, has_named_peers(policy)));
    }

    /// Takes over each change of our own roots from the identity source, for ever.
    pub(super) async fn follow_source(self: Arc<Self>) {
        let mut bundles = self.source.trust_bundles();
        // They may have come since `open` looked, and may not change again for days.
        bundles.mark_changed();
        while bundles.changed().await.is_ok() {
            self.change(|_| {});
        }
    }

    /// Changes what is trusted and puts the result into the cell, one change after the other.
    fn change<T>(&self, change: impl FnOnce(&mut Beside) -> T) -> T {
        let mut beside = self.beside.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut beside);
        let own = Arc::clone(&self.source.trust_bundles().borrow());
        let federated = federated(&self.config.federated, own.all_federated(), &beside.federated);
        let trusted = own.with_federated(federated).with_crls(Arc::clone(&beside.crls));
        let all = trusted.with_external(beside.external.clone()).unwrap_or_else(|error| {
            tracing::error!(%error, "the policy's external CAs cannot be used: no external caller is trusted");
            trusted
        });
        self.cell.store(Arc::new(all.with_names_of(beside.has_named_peers.clone())));
        changed
    }
}

impl Part for Trust {
    fn name(&self) -> String {
        "[identity]".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        self.source.problem()
    }

    fn warnings(&self, now: SystemTime) -> Vec<String> {
        let crls = Arc::clone(&self.beside.lock().unwrap_or_else(PoisonError::into_inner).crls);
        [self.source.warnings(), crls.warnings(now)].concat()
    }

    fn files(&self) -> Versions {
        let lists = self.config.crls.iter().flat_map(|path| crl_files(path).unwrap_or_default());
        versions(self.config.federated.iter().filter_map(|domain| domain.bundle.clone()).chain(lists))
    }

    fn reload(&self) -> Result<(), String> {
        let errors = self.change(|beside| beside.read(&self.config));
        let problems: Vec<_> = errors.iter().map(|error| causes::on_one_line(error)).collect();
        let told = || format!("what was read before stays in force: {}", problems.join("; "));
        if problems.is_empty() { Ok(()) } else { Err(told()) }
    }
}

impl Beside {
    fn read(&mut self, config: &TrustConfig) -> Vec<IdentityError> {
        let mut errors = Vec::new();
        for (domain, bundle) in config.federated.iter().filter_map(|domain| Some((domain, domain.bundle.as_ref()?))) {
            match RootSet::read(bundle) {
                Ok(roots) => {
                    let known = Federated { name: domain.name.clone(), roots: Arc::new(roots) };
                    self.federated.insert(domain.trust_domain.clone(), known);
                }
                Err(error) => errors.push(error),
            }
        }
        let (crls, unusable) = self.crls.reread(&config.crls, config.crl_grace);
        self.crls = Arc::new(crls);
        errors.extend(unusable);
        errors
    }
}

/// The domains that the source brings, under the names that the configuration gives them, and those of files. A name that two could have is
/// nobody's: a rule for one of them would be about the other.
fn federated(
    configured: &[FederatedConfig],
    brought: &BTreeMap<String, Federated>,
    from_files: &BTreeMap<String, Federated>,
) -> BTreeMap<String, Federated> {
    let given = |domain: &str| configured.iter().find(|known| known.trust_domain == domain).map(|known| &known.name);
    let unnamed: Vec<&String> =
        brought.iter().filter(|(domain, _)| given(domain).is_none()).map(|(_, known)| &known.name).collect();
    let is_free = |name: &String| {
        let is_given = configured.iter().any(|known| known.name == *name);
        name != OWN_CA && !is_given && unnamed.iter().filter(|other| **other == name).count() == 1
    };
    let mut all = from_files.clone();
    for (domain, known) in brought.iter().filter(|(domain, _)| !from_files.contains_key(*domain)) {
        let Some(name) = given(domain).or_else(|| Some(&known.name).filter(|name| is_free(name))) else {
            tracing::error!(
                domain,
                name = known.name,
                "no peer of this trust domain is trusted: its name is another one's too; give it one in [identity] federated"
            );
            continue;
        };
        all.insert(domain.clone(), Federated { name: name.clone(), roots: Arc::clone(&known.roots) });
    }
    all
}

fn external_cas(policy: &Policy) -> Result<BTreeMap<String, Arc<RootSet>>, IdentityError> {
    let roots = |(name, certificates): (&String, &Vec<Vec<u8>>)| {
        let certificates = certificates.iter().cloned().map(CertificateDer::from).collect();
        Ok((name.clone(), Arc::new(RootSet::from_policy(name, certificates)?)))
    };
    // Those without certificates are trust domains that the identity source or the configuration knows.
    policy.external_cas().iter().filter(|(_, certificates)| !certificates.is_empty()).map(roots).collect()
}

/// The external CAs whose peers some rule names by DNS or common name.
fn has_named_peers(policy: &Policy) -> BTreeSet<String> {
    let by_name = |peers: &ExternalPeers| !(peers.dns.is_empty() && peers.dns_suffix.is_empty() && peers.cn.is_empty());
    let ports = policy.data().ingress.values().flat_map(|ports| ports.values());
    let external = ports.flat_map(|port| &port.external).filter(|(_, peers)| by_name(peers));
    external.map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_trust_domain_takes_anothers_name() {
        let known = |domain: &str| {
            (domain.to_owned(), Federated { name: Federated::usual_name(domain), roots: Arc::default() })
        };
        let brought = BTreeMap::from(["a.test", "b.test", "b-test", "c.test", "partner", "spiffe"].map(known));
        let named = |trust_domain: &str, name: &str| FederatedConfig {
            trust_domain: trust_domain.to_owned(),
            bundle: None,
            name: name.to_owned(),
        };
        // That domain is not there yet, and its name is kept for it.
        let configured = [named("c.test", "c"), named("partner.test", "partner")];
        let all = federated(&configured, &brought, &BTreeMap::new());
        let names: Vec<_> = all.iter().map(|(domain, known)| (domain.as_str(), known.name.as_str())).collect();
        assert_eq!(names, [("a.test", "a-test"), ("c.test", "c")]);
    }
}
