//! Named server certificates that `tls` ports can present instead of the workload's SVID.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use nova_daemon::component::{Component, ReloadError};
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::{FileVersions, versions};
use nova_identity::{IdentityError, ServerCertificate};
use nova_proto::admin::{Problem, ProblemCode};
use nova_supervisor_config::CertificateConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

/// A server certificate that is resolved on every handshake and reloaded when its files change.
pub struct CertificateCell {
    config: CertificateConfig,
    current: ArcSwap<ServerCertificate>,
}

impl CertificateCell {
    fn open(config: &CertificateConfig) -> Result<Arc<Self>, IdentityError> {
        let current = ArcSwap::from_pointee(ServerCertificate::read(&config.chain, &config.key)?);
        Ok(Arc::new(Self { config: config.clone(), current }))
    }

    /// Re-reads the certificate and key. A certificate that is expired or not yet valid never replaces a valid one.
    fn read(&self, now: SystemTime) -> Result<ServerCertificate, IdentityError> {
        let new = ServerCertificate::read(&self.config.chain, &self.config.key)?;
        if !new.is_valid_at(now) && self.current.load().is_valid_at(now) {
            return Err(IdentityError::NotValidNow { path: self.config.chain.clone() });
        }
        Ok(new)
    }
}

impl Component for CertificateCell {
    fn name(&self) -> String {
        format!("certificate {}", self.config.name)
    }

    fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let expired = self.current.load().not_after <= now;
        if !expired {
            return Vec::new();
        }

        vec![Problem::new(
            ProblemCode::CertificateExpiring,
            format!("{} has expired; renew {}", self.name(), self.config.chain.display()),
        )]
    }

    fn watched_files(&self) -> FileVersions {
        versions([self.config.chain.clone(), self.config.key.clone()])
    }

    fn reload(&self) -> Result<(), BoxError> {
        let new = self.read(SystemTime::now()).map_err(|error| ReloadError::keeping("certificate and key", error))?;
        self.current.store(Arc::new(new));
        Ok(())
    }
}

impl ResolvesServerCert for CertificateCell {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.load().certified_key))
    }
}

impl fmt::Debug for CertificateCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateCell").field("chain", &self.config.chain).finish_non_exhaustive()
    }
}

/// All configured certificates, keyed by the name that ports refer to.
#[derive(Debug, Default)]
pub struct Certificates(BTreeMap<String, Arc<CertificateCell>>);

impl Certificates {
    /// Loads every configured certificate and key, failing on the first unusable pair.
    pub fn open(configs: &[CertificateConfig]) -> Result<Self, IdentityError> {
        let open = |config: &CertificateConfig| Ok((config.name.clone(), CertificateCell::open(config)?));
        configs.iter().map(open).collect::<Result<_, _>>().map(Self)
    }

    pub fn get(&self, name: &str) -> Option<&Arc<CertificateCell>> {
        self.0.get(name)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<CertificateCell>> {
        self.0.values()
    }
}
