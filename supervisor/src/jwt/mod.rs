//! JWT bearer token verification: issuers, their keys and claim validation.
//!
//! 1. Parse the token without trusting it: three parts, no `crit`, at most 8 KiB.
//! 2. Select a configured issuer by `iss`. Keys and key URLs in the header are ignored.
//! 3. Check that `alg` is allowed for that issuer and that `kid` names one of its keys.
//! 4. Verify the signature, `aud`, `exp` and `nbf`. Claims used by rules then become policy input.
//!
//! Keys come from a file or a URL and are refreshed on the control runtime. Data-plane threads only read them.

mod error;
mod issuer;
mod keys;
mod refresh;
mod source;
mod unverified;

use std::sync::Arc;

use nova_identity::TokenKeys;
use nova_model::ssrf_guard::AddressGuard;
use nova_proto::ids::SpiffeId;
use nova_supervisor_config::TokenConfig;

pub use error::TokenError;
pub use issuer::{TokenIssuer, VerifiedToken};
pub use keys::{JwksError, KeySet};
pub use refresh::RefreshTiming;
pub use unverified::{MAX_TOKEN_LEN, UnverifiedToken};

/// The set of trusted token issuers.
#[derive(Default)]
pub struct TokenIssuers {
    configured: Vec<Arc<TokenIssuer>>,
    /// The issuer of JWT-SVIDs in our own trust domain, whose tokens need no `iss`.
    svid_issuer: Option<Arc<TokenIssuer>>,
}

impl TokenIssuers {
    /// Creates the configured issuers, failing on the first unusable key file.
    ///
    /// Key files are read immediately. Keys at URLs are fetched by [`TokenIssuers::refresh_keys`].
    pub fn open(configs: &[TokenConfig], guard: &AddressGuard) -> Result<Self, JwksError> {
        let open = |config| TokenIssuer::from_config(config, guard).map(Arc::new);
        Ok(Self { configured: configs.iter().map(open).collect::<Result<_, _>>()?, svid_issuer: None })
    }

    /// Adds an issuer for JWT-SVIDs of `trust_domain`, effective once `keys` are available.
    ///
    /// # Errors
    /// Fails if the key file exists but is unusable.
    pub fn with_svids(self, trust_domain: &str, keys: TokenKeys) -> Result<Self, JwksError> {
        Ok(Self { svid_issuer: Some(Arc::new(TokenIssuer::for_svids(trust_domain, keys)?)), ..self })
    }

    /// Refreshes keys from URLs and from the identity source indefinitely. Key files are handled by the daemon's file
    /// watcher.
    pub async fn refresh_keys(self: Arc<Self>, timing: RefreshTiming) {
        let issuers = self.iter().cloned();
        futures_util::future::join_all(issuers.map(|issuer| async move { issuer.refresh_keys(timing).await })).await;
    }

    /// Verifies a token that was presented to `workload`.
    pub fn verify(&self, token: &str, workload: &SpiffeId) -> Result<VerifiedToken, TokenError> {
        let unverified = UnverifiedToken::parse(token.as_bytes())?;
        self.select_issuer(&unverified)?.verify(token, &unverified, workload)
    }

    /// Returns whether a previously verified token is still valid.
    pub(crate) fn is_still_valid(&self, verified: &VerifiedToken) -> bool {
        let issuer = self.iter().find(|issuer| &*issuer.name == verified.issuer());
        issuer.is_some_and(|issuer| issuer.is_still_valid(verified))
    }

    /// Iterates over all issuers, ending with that of our own trust domain.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<TokenIssuer>> {
        self.configured.iter().chain(&self.svid_issuer)
    }

    fn select_issuer(&self, unverified: &UnverifiedToken) -> Result<&TokenIssuer, TokenError> {
        let by_name = self.configured.iter().find(|issuer| unverified.issuer.as_deref() == Some(&*issuer.name));
        let svid_issuer = || {
            self.svid_issuer.as_ref().filter(|svid_issuer| {
                svid_issuer.has_loaded_keys() && svid_issuer.is_in_trust_domain(unverified.subject.as_deref())
            })
        };
        by_name.or_else(svid_issuer).map(Arc::as_ref).ok_or(TokenError::Issuer)
    }
}
