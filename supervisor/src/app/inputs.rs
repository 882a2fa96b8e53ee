//! What the supervisor reads at its start and follows from then on: identities, keys, certificates, secrets. `check` opens the same
//! as the start, so the two agree.

use std::error::Error;
use std::sync::Arc;

use nova_daemon::causes;
use nova_daemon::part::Part;

use super::trust::Trust;
use crate::config::{Config, InterceptionConfig, Mode};
use crate::credentials::Credentials;
use crate::dial::Parents;
use crate::identity::{DevCa, IdentityError, IdentitySource, PodCas};
use crate::jwt::{Issuers, KeyError, Timing};
use crate::net::ssrf_guard::AddressGuard;
use crate::tls::Certificates;

#[derive(Clone)]
pub(super) struct Inputs {
    pub(super) identity: Arc<dyn IdentitySource>,
    pub(super) trust: Arc<Trust>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) tokens: Arc<Issuers>,
    pub(super) pod_cas: Arc<PodCas>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) parents: Arc<Parents>,
}

/// Mistakes, each with its section.
#[derive(Default)]
struct Mistakes(Vec<String>);

impl Inputs {
    /// Opens everything that the configuration names. `dev_ca` gives the CA of the dev identity source.
    ///
    /// # Errors
    /// Every mistake, as a sentence with its section and what to do.
    pub(super) fn open(config: &Config, dev_ca: impl FnOnce() -> Result<DevCa, String>) -> Result<Self, Vec<String>> {
        let mut mistakes = Mistakes::default();
        let identity = config.identity.open(config.node.mode == Mode::Dev, dev_ca);
        let identity = mistakes.note("[identity]", identity);
        let trust = identity.clone().map(|source| Trust::open(source, config.trust.clone()).map_err(with_causes));
        let trust = trust.and_then(|opened| mistakes.note("[identity]", opened));
        let certificates =
            mistakes.note("[[certificates]]", Certificates::open(&config.certificates).map_err(with_causes));
        let tokens = tokens(config, identity.as_deref()).map_err(with_causes);
        let tokens = mistakes.note("[[tokens]]", tokens);
        let pod_cas = mistakes.note("[interception]", pod_cas(&config.interception).map_err(with_causes));
        let credentials =
            mistakes.note("[credentials]", Credentials::open(config.credentials.as_ref()).map_err(with_causes));
        let parents = mistakes.note("[[proxies]]", Parents::open(&config.egress).map_err(with_causes));
        let all = || {
            Some(Self {
                identity: identity?,
                trust: trust?.into(),
                certificates: certificates?.into(),
                tokens: tokens?.into(),
                pod_cas: pod_cas?.into(),
                credentials: credentials?.into(),
                parents: parents?.into(),
            })
        };
        all().ok_or(mistakes.0)
    }

    /// The inputs that follow files or warn the operator.
    pub(super) fn parts(&self) -> Vec<Arc<dyn Part>> {
        let mut all: Vec<Arc<dyn Part>> = vec![Arc::clone(&self.trust) as _, Arc::clone(&self.credentials) as _];
        all.extend(self.certificates.iter().map(|certificate| Arc::clone(certificate) as _));
        all.extend(self.tokens.iter().map(|issuer| Arc::clone(issuer) as _));
        all.extend(self.parents.iter().map(|parent| Arc::clone(parent) as _));
        all.push(Arc::clone(&self.pod_cas) as _);
        all
    }

    /// Starts the tasks of those inputs that follow more than files.
    pub(super) fn follow(&self) {
        tokio::spawn(Arc::clone(&self.identity).follow());
        tokio::spawn(Arc::clone(&self.trust).follow_source());
        tokio::spawn(Arc::clone(&self.tokens).follow(Timing::default()));
    }
}

impl Mistakes {
    fn note<T>(&mut self, section: &str, opened: Result<T, String>) -> Option<T> {
        opened.map_err(|problem| self.0.push(format!("{section}: {problem}"))).ok()
    }
}

/// An error with its causes.
#[must_use]
pub fn with_causes(error: impl Error) -> String {
    causes::on_one_line(&error)
}

/// The configured issuers, and our own trust domain if the identity source knows its keys.
fn tokens(config: &Config, identity: Option<&dyn IdentitySource>) -> Result<Issuers, KeyError> {
    let guard = AddressGuard::new(config.lab_destinations.clone(), config.resolver.nat64.clone());
    let issuers = Issuers::open(&config.tokens, &guard)?;
    match identity.and_then(IdentitySource::token_keys) {
        None => Ok(issuers),
        Some(keys) => issuers.with_svids(config.identity.trust_domain(), keys),
    }
}

fn pod_cas(config: &InterceptionConfig) -> Result<PodCas, IdentityError> {
    match &config.intermediate {
        None => Ok(PodCas::self_signed(config.lifetime)),
        Some((chain, key)) => PodCas::signed_by(chain, key, config.lifetime),
    }
}
