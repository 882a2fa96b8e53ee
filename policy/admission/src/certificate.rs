//! The webhook's certificate and key, from files that are followed: whoever renews them restarts nothing.

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use nova_daemon::file_watch;
use nova_daemon::file_watch::{ReadError, Versions};
use nova_daemon::part::Part;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use thiserror::Error;

/// Longest file that is read, in bytes.
const LONGEST: u64 = 1 << 20;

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
pub struct Certificate {
    chain: PathBuf,
    key: PathBuf,
    current: ArcSwapOption<CertifiedKey>,
}

impl Certificate {
    /// Reads a chain and its key.
    ///
    /// # Errors
    /// When they cannot be used.
    pub fn open(chain: PathBuf, key: PathBuf) -> Result<Self, CertificateError> {
        let new = Self { chain, key, current: ArcSwapOption::empty() };
        new.current.store(Some(Arc::new(new.read()?)));
        Ok(new)
    }

    fn read(&self) -> Result<CertifiedKey, CertificateError> {
        let not_pem = |path: &PathBuf, section| CertificateError::NotPem(path.clone(), section);
        let text = file_watch::read(&self.chain, LONGEST)?;
        let chain: Vec<_> = CertificateDer::pem_slice_iter(&text)
            .collect::<Result<_, _>>()
            .map_err(|_| not_pem(&self.chain, "certificate"))?;
        if chain.is_empty() {
            return Err(not_pem(&self.chain, "certificate"));
        }
        let text = file_watch::read(&self.key, LONGEST)?;
        let key = PrivateKeyDer::from_pem_slice(&text).map_err(|_| not_pem(&self.key, "private key"))?;
        CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider())
            .map_err(|problem| CertificateError::Mismatch { path: self.chain.clone(), problem })
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current.load_full()
    }
}

impl Part for Certificate {
    fn name(&self) -> String {
        "certificate".to_owned()
    }

    fn files(&self) -> Versions {
        file_watch::versions([self.chain.clone(), self.key.clone()])
    }

    fn reload(&self) -> Result<(), String> {
        let new = self.read().map_err(|error| format!("{error}; the certificate of before stays"))?;
        self.current.store(Some(Arc::new(new)));
        Ok(())
    }
}
