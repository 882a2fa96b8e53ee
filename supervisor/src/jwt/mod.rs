//! Bearer tokens: who issues them, with which keys, and the one check of a token.
//!
//! ```text
//!  token --> peek: three parts, no crit, at most 8 KiB          nothing of it is believed yet
//!        --> its iss names one of the configured issuers         key URLs and keys in its header are never looked at
//!        --> alg is one that the issuer is pinned to, kid one of its keys
//!        --> signature, aud, exp, nbf --> Verified               what rules ask for becomes a part of the decision's input
//! ```
//! Keys come from a file or a URL and are followed by a task of the control runtime; data-plane threads only read them.

mod fault;
mod follow;
mod issuer;
mod keys;
mod label;
mod peek;
mod source;

use std::sync::Arc;

use nova_proto::ids::SpiffeId;

pub use fault::TokenError;
pub use follow::RefreshTiming;
pub use issuer::{TokenIssuer, VerifiedToken};
pub use keys::{JwksError, KeySet};
pub use peek::{MAX_TOKEN_LEN, UnverifiedToken};

use crate::config::TokenConfig;
use crate::identity::TokenKeys;
use crate::net::ssrf_guard::AddressGuard;

/// All issuers whose tokens are accepted.
#[derive(Default)]
pub struct TokenIssuers {
    configured: Vec<Arc<TokenIssuer>>,
    /// Our own trust domain, whose tokens need not say who issued them.
    svid_issuer: Option<Arc<TokenIssuer>>,
}

impl TokenIssuers {
    /// The configured ones. Keys in files are read now, those behind URLs by [`Issuers::follow`].
    ///
    /// # Errors
    /// The first file of keys that cannot be used.
    pub fn open(configs: &[TokenConfig], guard: &AddressGuard) -> Result<Self, JwksError> {
        let open = |config| TokenIssuer::from_config(config, guard).map(Arc::new);
        Ok(Self { configured: configs.iter().map(open).collect::<Result<_, _>>()?, svid_issuer: None })
    }

    /// The same with JWT-SVIDs of `trust_domain`, as soon as there are `keys`.
    ///
    /// # Errors
    /// When they are in a file that is there and cannot be used.
    pub fn with_svids(self, trust_domain: &str, keys: TokenKeys) -> Result<Self, JwksError> {
        Ok(Self { svid_issuer: Some(Arc::new(TokenIssuer::for_svids(trust_domain, keys)?)), ..self })
    }

    /// Keeps the keys behind URLs fresh and takes those of the identity source, for ever. Files are followed as parts of the daemon.
    pub async fn refresh_keys(self: Arc<Self>, timing: RefreshTiming) {
        let issuers = self.iter().cloned();
        futures_util::future::join_all(issuers.map(|issuer| async move { issuer.refresh_keys(timing).await })).await;
    }

    /// Checks a token that was sent to `workload`.
    ///
    /// # Errors
    /// What is wrong with the token. Then it identifies nobody.
    pub fn verify(&self, token: &str, workload: &SpiffeId) -> Result<VerifiedToken, TokenError> {
        let unverified = UnverifiedToken::parse(token.as_bytes())?;
        self.select_issuer(&unverified)?.verify(token, &unverified, workload)
    }

    /// Whether a token that was good before would be so now.
    #[must_use]
    pub fn is_still_valid(&self, verified: &VerifiedToken) -> bool {
        let issuer = self.iter().find(|issuer| &*issuer.name == verified.issuer());
        issuer.is_some_and(|issuer| issuer.is_still_valid(verified))
    }

    /// All of them, our own trust domain last.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<TokenIssuer>> {
        self.configured.iter().chain(&self.svid_issuer)
    }

    fn select_issuer(&self, unverified: &UnverifiedToken) -> Result<&TokenIssuer, TokenError> {
        let by_name = self.configured.iter().find(|issuer| unverified.issuer.as_deref() == Some(&*issuer.name));
        let svid_issuer = || self.svid_issuer.as_ref().filter(|svid_issuer| svid_issuer.has_loaded_keys() && svid_issuer.is_in_trust_domain(unverified.subject.as_deref()));
        by_name.or_else(svid_issuer).map(Arc::as_ref).ok_or(TokenError::Issuer)
    }
}
