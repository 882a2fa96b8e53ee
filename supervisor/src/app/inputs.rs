//! External inputs that the supervisor loads at startup and then watches: identities, keys, certificates and secrets.
//!
//! The `check` command uses the same code as startup, so the two always agree.

use std::error::Error;
use std::sync::Arc;

use nova_daemon::component::Component;
use nova_daemon::error_chain::{self, BoxError};
use nova_identity::{DevCa, IdentityError, IdentitySource, PodCaIssuer};
use nova_model::ssrf_guard::AddressGuard;
use nova_supervisor_config::{Config, InterceptionConfig, Mode};

use super::trust::TrustManager;
use crate::credentials::Credentials;
use crate::dial::ParentProxies;
use crate::jwt::{JwksError, RefreshTiming, TokenIssuers};
use crate::net::dns_health::DnsHealth;
use crate::net::hosts::StaticHosts;
use crate::net::name_servers::NameServers;
use crate::tls::Certificates;

#[derive(Clone)]
pub(super) struct Inputs {
    pub(super) identity: Arc<dyn IdentitySource>,
    pub(super) trust: Arc<TrustManager>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) tokens: Arc<TokenIssuers>,
    pub(super) pod_cas: Arc<PodCaIssuer>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) parents: Arc<ParentProxies>,
    pub(super) hosts: Arc<StaticHosts>,
    pub(super) name_servers: Arc<NameServers>,
    pub(super) dns_health: Arc<DnsHealth>,
}

/// An error in the input that a configuration section names.
#[derive(Debug, thiserror::Error)]
#[error("{section}: {}", error_chain::format_error_chain(&**error))]
pub struct SectionError {
    pub(super) section: &'static str,
    pub(super) error: BoxError,
}

#[derive(Default)]
struct Diagnostics(Vec<SectionError>);

impl Inputs {
    /// Opens every input that the configuration names. `dev_ca` provides the CA of the dev identity source.
    ///
    /// Returns all errors at once, each with its configuration section and a remedy.
    pub(super) fn open(
        config: &Config,
        dev_ca: impl FnOnce() -> Result<DevCa, IdentityError>,
    ) -> Result<Self, Vec<SectionError>> {
        let mut diagnostics = Diagnostics::default();
        let identity = nova_identity::open_source(&config.identity, config.node.mode == Mode::Dev, dev_ca);
        let identity = diagnostics.record("[identity]", identity);
        let trust = identity.clone().map(|source| TrustManager::open(source, config.trust.clone()));
        let trust = trust.and_then(|result| diagnostics.record("[identity]", result));
        let certificates = diagnostics.record("[[certificates]]", Certificates::open(&config.certificates));
        let tokens = open_issuers(config, identity.as_deref());
        let tokens = diagnostics.record("[[tokens]]", tokens);
        let pod_cas = diagnostics.record("[interception]", open_pod_cas(&config.interception));
        let credentials = diagnostics.record("[credentials]", Credentials::open(config.credentials.as_ref()));

        let parents = diagnostics.record("[[proxies]]", ParentProxies::open(&config.egress));
        let hosts = diagnostics.record("[resolver] hosts_file", StaticHosts::open(&config.resolver));
        let name_servers = diagnostics.record("[resolver] resolv_conf", NameServers::open(&config.resolver));
        let assemble = || {
            let name_servers = name_servers?;
            Some(Self {
                identity: identity?,
                trust: trust?.into(),
                certificates: certificates?.into(),
                tokens: tokens?.into(),
                pod_cas: pod_cas?.into(),
                credentials: credentials?.into(),
                parents: parents?.into(),
                hosts: hosts?.into(),
                dns_health: DnsHealth::new(&name_servers).into(),
                name_servers: name_servers.into(),
            })
        };
        assemble().ok_or(diagnostics.0)
    }

    /// Returns the inputs that watch files or produce warnings.
    pub(super) fn components(&self) -> Vec<Arc<dyn Component>> {
        let mut components: Vec<Arc<dyn Component>> =
            vec![Arc::clone(&self.trust) as _, Arc::clone(&self.credentials) as _, Arc::clone(&self.hosts) as _];
        components.extend(self.certificates.iter().map(|certificate| Arc::clone(certificate) as _));
        components.extend(self.tokens.iter().map(|issuer| Arc::clone(issuer) as _));
        components.extend(self.parents.iter().map(|parent| Arc::clone(parent) as _));
        components.push(Arc::clone(&self.pod_cas) as _);
        components.push(Arc::clone(&self.name_servers) as _);
        components.push(Arc::clone(&self.dns_health) as _);
        components
    }

    /// Spawns the background tasks of inputs that watch something other than files.
    pub(super) fn spawn_watchers(&self) {
        tokio::spawn(Arc::clone(&self.identity).run());
        tokio::spawn(Arc::clone(&self.trust).watch_source());
        tokio::spawn(Arc::clone(&self.tokens).refresh_keys(RefreshTiming::default()));
    }
}

impl Diagnostics {
    fn record<T>(&mut self, section: &'static str, result: Result<T, impl Into<BoxError>>) -> Option<T> {
        result.map_err(|error| self.0.push(SectionError { section, error: error.into() })).ok()
    }
}

/// Formats an error with its chain of sources.
pub fn error_chain(error: impl Error) -> String {
    error_chain::format_error_chain(&error)
}

/// Opens the configured token issuers, plus our own trust domain if the identity source provides its JWT keys.
fn open_issuers(config: &Config, identity: Option<&dyn IdentitySource>) -> Result<TokenIssuers, JwksError> {
    let guard = AddressGuard::new(config.lab_destinations.clone(), config.resolver.nat64.clone());
    let issuers = TokenIssuers::open(&config.tokens, &guard)?;
    match identity.and_then(IdentitySource::token_keys) {
        None => Ok(issuers),
        Some(keys) => issuers.with_svids(config.identity.trust_domain(), keys),
    }
}

fn open_pod_cas(config: &InterceptionConfig) -> Result<PodCaIssuer, IdentityError> {
    let issuer = match &config.intermediate {
        None => PodCaIssuer::self_signed(config.lifetime),
        Some((chain, key)) => PodCaIssuer::signed_by(chain, key, config.lifetime)?,
    };

    match &config.extra_roots {
        Some(path) => issuer.with_extra_roots(path),
        None => Ok(issuer),
    }
}
