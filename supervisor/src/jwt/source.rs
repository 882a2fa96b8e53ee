//! Where an issuer's keys come from.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::file_watch;
use tokio::sync::watch;

use super::keys::{KeyError, KeySet, Purpose};
use crate::config::KeySource;
use crate::identity::TokenKeys;
use crate::net::http_client::Service;
use crate::net::ssrf_guard::AddressGuard;
use crate::policy::bundles::MAX_BYTES;

/// Where keys come from.
pub(super) enum Source {
    File {
        path: PathBuf,
        purpose: Purpose,
    },
    Url {
        service: Service,
        refresh: Duration,
    },
    /// The identity source. Its sets do not say of each key what it is for: SPIRE's agent sends keys of JWT-SVIDs and, since SPIRE 1.15, of
    /// WIT-SVIDs, both without `use`. Our own trust domain vouches for either, and a token must have the claims of a JWT-SVID all the same.
    Identity(watch::Receiver<Arc<[u8]>>),
}

impl Source {
    pub(super) fn new(keys: &KeySource, refresh: Duration, guard: &AddressGuard) -> Self {
        match keys {
            KeySource::File(path) => Self::File { path: path.clone(), purpose: Purpose::Signatures },
            KeySource::Url { url, ca } => {
                let service = Service { url: url.clone(), ca: ca.clone(), guard: Some(guard.clone()), uid: None };
                Self::Url { service, refresh }
            }
        }
    }

    pub(super) fn svids(keys: TokenKeys) -> Self {
        match keys {
            TokenKeys::File(path) => Self::File { path, purpose: Purpose::Svids },
            TokenKeys::Pushed(sets) => Self::Identity(sets),
        }
    }

    /// Whether somebody else has the keys, who may be silent while they change.
    pub(super) fn is_remote(&self) -> bool {
        !matches!(self, Self::File { .. })
    }

    /// The keys of a file; `None` when they are elsewhere.
    pub(super) fn read_file(&self) -> Option<Result<KeySet, KeyError>> {
        match self {
            Self::Url { .. } | Self::Identity(_) => None,
            Self::File { path, purpose } => Some(read(path, *purpose)),
        }
    }
}

pub(super) fn read(path: &Path, purpose: Purpose) -> Result<KeySet, KeyError> {
    let bytes = file_watch::read(path, MAX_BYTES)?;
    KeySet::parse_for(&path.display().to_string(), &bytes, purpose)
}
