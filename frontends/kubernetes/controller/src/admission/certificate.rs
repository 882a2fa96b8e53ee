//! The webhook's TLS certificate and key, reloaded when their files change.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use nova_daemon::component::Component;
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::{self, FileVersions, ReadError};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;

/// Maximum file size in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;

/// An error loading the certificate or key.
#[derive(Debug, Error)]
pub(super) enum CertificateError {
    #[error(transparent)]
    File(#[from] ReadError),
    /// A file is not valid PEM. The parser's error is omitted because it may quote part of the key.
    #[error("{path} does not contain a PEM {section}", path = .0.display(), section = .1)]
    NotPem(PathBuf, &'static str),
    /// The key does not match the certificate or has an unsupported type.
    #[error("{path} does not match the private key: {problem}; update both files together", path = path.display())]
    Mismatch { path: PathBuf, problem: rustls::Error },
}

#[derive(Debug, Error)]
#[error("{0}; keeping the previous certificate")]
struct CertificateReloadError(CertificateError);

/// A rustls certificate resolver backed by watched files.
#[derive(Debug)]
pub(super) struct CertificateResolver {
    chain: PathBuf,
    key: PathBuf,
    current: ArcSwapOption<CertifiedKey>,
}

impl CertificateResolver {
    /// Loads a certificate chain and its private key.
    ///
    /// # Errors
    /// Fails if either file is unreadable or invalid, or if they do not match.
    pub(super) fn open(chain: PathBuf, key: PathBuf) -> Result<Self, CertificateError> {
        let resolver = Self { chain, key, current: ArcSwapOption::empty() };
        let certified_key = resolver.load()?;
        resolver.current.store(Some(Arc::new(certified_key)));
        Ok(resolver)
    }

    fn load(&self) -> Result<CertifiedKey, CertificateError> {
        let not_pem = |path: &PathBuf, section| CertificateError::NotPem(path.clone(), section);
        let pem = file_watch::read(&self.chain, MAX_FILE_SIZE)?;
        let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().unwrap_or_default();
        if chain.is_empty() {
            return Err(not_pem(&self.chain, "certificate"));
        }

        let pem = file_watch::read(&self.key, MAX_FILE_SIZE)?;
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| not_pem(&self.key, "private key"))?;
        CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider())
            .map_err(|problem| CertificateError::Mismatch { path: self.chain.clone(), problem })
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current.load_full()
    }
}

impl Component for CertificateResolver {
    fn name(&self) -> String {
        "certificate".to_owned()
    }

    fn watched_files(&self) -> FileVersions {
        file_watch::versions([self.chain.clone(), self.key.clone()])
    }

    fn reload(&self) -> Result<(), BoxError> {
        let certified_key = self.load().map_err(CertificateReloadError)?;
        self.current.store(Some(Arc::new(certified_key)));
        Ok(())
    }
}
