//! The webhook's current TLS certificate and key, and their source if they come from files.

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

/// A rustls certificate resolver. Handshakes fail until it has a certificate.
#[derive(Debug, Default)]
pub(super) struct CertificateResolver {
    current: ArcSwapOption<CertifiedKey>,
}

/// The watched files that supply a [`CertificateResolver`].
pub(super) struct CertificateFiles {
    chain: PathBuf,
    key: PathBuf,
    resolver: Arc<CertificateResolver>,
}

/// Parses a PEM certificate chain and its private key. Returns `None` if either is invalid, or they do not match.
pub(super) fn certified_key(chain: &[u8], key: &[u8]) -> Option<CertifiedKey> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>().ok()?;
    let key = PrivateKeyDer::from_pem_slice(key).ok()?;
    CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider()).ok()
}

impl CertificateResolver {
    pub(super) fn set(&self, certified_key: CertifiedKey) {
        self.current.store(Some(Arc::new(certified_key)));
    }
}

impl CertificateFiles {
    /// Loads a certificate chain and its private key into `resolver`.
    ///
    /// # Errors
    /// Fails if either file is unreadable or invalid, or if they do not match.
    pub(super) fn open(
        chain: PathBuf,
        key: PathBuf,
        resolver: Arc<CertificateResolver>,
    ) -> Result<Self, CertificateError> {
        let files = Self { chain, key, resolver };
        files.resolver.set(files.load()?);
        Ok(files)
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

impl Component for CertificateFiles {
    fn name(&self) -> String {
        "certificate".to_owned()
    }

    fn watched_files(&self) -> FileVersions {
        file_watch::versions([self.chain.clone(), self.key.clone()])
    }

    fn reload(&self) -> Result<(), BoxError> {
        let certified_key = self.load().map_err(CertificateReloadError)?;
        self.resolver.set(certified_key);
        Ok(())
    }
}
