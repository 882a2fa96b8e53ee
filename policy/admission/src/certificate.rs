//! The webhook's certificate and key, from files that are followed: whoever renews them restarts nothing.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use nova_daemon::file_watch;
use nova_daemon::file_watch::{ReadError, FileVersions};
use nova_daemon::part::Component;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;

/// Longest file that is read, in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;

/// Why the files cannot be used.
#[derive(Debug, Error)]
pub enum CertificateError {
    /// One of them cannot be read.
    #[error(transparent)]
    File(#[from] ReadError),
    /// The parser's own error may quote a line of the key, so it is left out.
    #[error("{path} has no {section}; write it there as PEM", path = .0.display(), section = .1)]
    NotPem(PathBuf, &'static str),
    /// They do not belong together, or are of a kind that is not known.
    #[error("{path} is not for this key: {problem}; publish both together", path = path.display())]
    Mismatch {
        /// The certificate's file.
        path: PathBuf,
        /// What is wrong.
        problem: rustls::Error,
    },
}

/// A certificate with its key, as the files say now.
#[derive(Debug)]
pub struct CertificateResolver {
    chain: PathBuf,
    key: PathBuf,
    current: ArcSwapOption<CertifiedKey>,
}

impl CertificateResolver {
    /// Reads a chain and its key.
    ///
    /// # Errors
    /// When they cannot be used.
    pub fn open(chain: PathBuf, key: PathBuf) -> Result<Self, CertificateError> {
        let resolver = Self { chain, key, current: ArcSwapOption::empty() };
        resolver.current.store(Some(Arc::new(resolver.load()?)));
        Ok(resolver)
    }

    fn load(&self) -> Result<CertifiedKey, CertificateError> {
        let not_pem = |path: &PathBuf, section| CertificateError::NotPem(path.clone(), section);
        let pem = file_watch::read(&self.chain, MAX_FILE_SIZE)?;
        let chain: Vec<_> = CertificateDer::pem_slice_iter(&pem)
            .collect::<Result<_, _>>()
            .map_err(|_| not_pem(&self.chain, "certificate"))?;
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

    fn reload(&self) -> Result<(), String> {
        let certified_key = self.load().map_err(|error| format!("{error}; the certificate of before stays"))?;
        self.current.store(Some(Arc::new(certified_key)));
        Ok(())
    }
}
