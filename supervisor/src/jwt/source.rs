//! Sources of a token issuer's keys.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::file_watch;
use nova_identity::TokenKeys;
use nova_model::ssrf_guard::AddressGuard;
use nova_supervisor_config::KeySource;
use tokio::sync::watch;

use super::keys::{JwksError, KeySet, KeyUse};
use crate::net::http_client::RemoteService;
use crate::policy::bundles::MAX_BUNDLE_BYTES;

pub(super) enum JwksSource {
    File {
        path: PathBuf,
        key_use: KeyUse,
    },
    Url {
        service: Box<RemoteService>,
        refresh: Duration,
    },
    /// Keys pushed by the identity source, which carry no `use` parameter.
    ///
    /// The SPIRE agent sends keys for JWT-SVIDs and, since SPIRE 1.15, for WIT-SVIDs. Accepting both is safe: both
    /// belong to our own trust domain, and a token must still have the claims of a JWT-SVID.
    Identity(watch::Receiver<Arc<[u8]>>),
}

impl JwksSource {
    pub(super) fn new(keys: &KeySource, refresh: Duration, guard: &AddressGuard) -> Self {
        match keys {
            KeySource::File(path) => Self::File { path: path.clone(), key_use: KeyUse::Signatures },
            KeySource::Url { url, ca } => {
                let url = url.clone();
                let ca = ca.clone();
                let guard = Some(guard.clone());
                let service = RemoteService { url, ca, client: None, guard, uid: None };
                Self::Url { service: Box::new(service), refresh }
            }
        }
    }

    pub(super) fn for_svids(keys: TokenKeys) -> Self {
        match keys {
            TokenKeys::File(path) => Self::File { path, key_use: KeyUse::Svids },
            TokenKeys::Pushed(bundles) => Self::Identity(bundles),
        }
    }

    /// Returns whether the keys are held remotely, so that they can change without an update arriving.
    pub(super) fn is_remote(&self) -> bool {
        !matches!(self, Self::File { .. })
    }
}

pub(super) fn read_jwks(path: &Path, key_use: KeyUse) -> Result<KeySet, JwksError> {
    let bytes = file_watch::read(path, MAX_BUNDLE_BYTES)?;
    KeySet::parse_for(&path.display().to_string(), &bytes, key_use)
}
