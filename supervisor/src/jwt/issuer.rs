//! One issuer: what its tokens must be, and its keys of now.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::{ArcSwap, ArcSwapOption};
use jsonwebtoken::{Algorithm, Validation, decode};
use nova_engine::input::Token;
use nova_proto::ids::SpiffeId;
use serde_json::Value;
use tokio::sync::Notify;

use super::keys::{JwksError, KeySet};
use super::label::escape_label;
use super::source::JwksSource;
use super::{TokenError, UnverifiedToken};
use crate::config::TokenConfig;
use crate::identity::TokenKeys;
use crate::net::ssrf_guard::AddressGuard;

/// Values that one claim may have; of more, the first count.
const MAX_CLAIM_VALUES: usize = 100;
/// What SPIFFE JWT-SVIDs are signed with (section 2.1).
const SVID_ALGORITHMS: [Algorithm; 8] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
];
/// Clocks of one trust domain differ by less.
const SVID_LEEWAY: Duration = Duration::from_secs(30);
/// How long keys of JWT-SVIDs are used while the identity source does not repeat them: as those behind URLs by default.
const SVID_MAX_AGE: Duration = Duration::from_hours(24);

/// Keys, and since when.
#[derive(Default)]
pub(super) struct LoadedKeys {
    pub(super) keys: KeySet,
    /// When the keys were read; `None`: not yet.
    pub(super) loaded_at: Option<SystemTime>,
}

/// An issuer of tokens.
pub struct TokenIssuer {
    /// What rules call it: `iss` of its tokens.
    pub(super) name: Arc<str>,
    /// Whom its tokens must be for; `None`: the workload itself, since these are SVIDs.
    audiences: Option<Vec<String>>,
    algorithms: Vec<Algorithm>,
    leeway: Duration,
    /// How long keys are used without another look at their source; `None`: for ever.
    max_age: Option<Duration>,
    pub(super) source: JwksSource,
    pub(super) loaded: ArcSwap<LoadedKeys>,
    /// Why the last look at the source failed.
    pub(super) last_error: ArcSwapOption<String>,
    /// A token named a key that is not there.
    pub(super) refresh_requested: Notify,
}

/// A token whose signature, audience and times were good.
pub struct VerifiedToken {
    issuer: Arc<str>,
    subject: Option<Arc<str>>,
    claims: BTreeMap<String, Value>,
    /// End of its time, leeway included.
    pub expires_at: SystemTime,
    /// The keys that it was verified with.
    loaded: Arc<LoadedKeys>,
}

impl TokenIssuer {
    pub(super) fn from_config(config: &TokenConfig, guard: &AddressGuard) -> Result<Self, JwksError> {
        let source = JwksSource::new(&config.keys, config.refresh, guard);
        let issuer = Self {
            name: config.issuer.as_str().into(),
            audiences: Some(config.audiences.clone()),
            algorithms: config.algorithms.clone(),
            leeway: config.leeway,
            max_age: source.is_remote().then_some(config.max_age),
            source,
            loaded: ArcSwap::default(),
            last_error: ArcSwapOption::empty(),
            refresh_requested: Notify::new(),
        };
        issuer.read_file()?;
        Ok(issuer)
    }

    pub(super) fn for_svids(trust_domain: &str, keys: TokenKeys) -> Result<Self, JwksError> {
        let source = JwksSource::for_svids(keys);
        let issuer = Self {
            name: format!("spiffe://{trust_domain}").into(),
            audiences: None,
            algorithms: SVID_ALGORITHMS.to_vec(),
            leeway: SVID_LEEWAY,
            max_age: source.is_remote().then_some(SVID_MAX_AGE),
            source,
            loaded: ArcSwap::default(),
            last_error: ArcSwapOption::empty(),
            refresh_requested: Notify::new(),
        };
        // A trust domain need not have keys for tokens.
        if matches!(&issuer.source, JwksSource::File { path, .. } if path.exists()) {
            issuer.read_file()?;
        }
        Ok(issuer)
    }

    /// Whether there were keys at any time. A trust domain need not have any for tokens.
    pub(super) fn has_loaded_keys(&self) -> bool {
        self.loaded.load().loaded_at.is_some()
    }

    /// Whether a token about `subject` can be one of our own trust domain.
    pub(super) fn is_in_trust_domain(&self, subject: Option<&str>) -> bool {
        let id = subject.and_then(|subject| SpiffeId::new(subject).ok());
        id.is_some_and(|id| self.name.strip_prefix("spiffe://") == Some(id.trust_domain()))
    }

    pub(super) fn verify(&self, token: &str, unverified: &UnverifiedToken, workload: &SpiffeId) -> Result<VerifiedToken, TokenError> {
        let algorithm = self.allowed_algorithm(&unverified.algorithm)?;
        let loaded = self.loaded.load_full();
        if loaded.keys.is_empty() || self.is_stale(&loaded, SystemTime::now()) {
            return Err(TokenError::KeysUnavailable);
        }
        let Some(key) = loaded.keys.find(unverified.key_id.as_deref(), algorithm) else {
            self.refresh_requested.notify_one();
            return Err(TokenError::UnknownKey);
        };
        let data = decode::<BTreeMap<String, Value>>(token, key, &self.validation(algorithm, workload))?;
        let claims = data.claims;
        // The library takes a list for `iss`, the standard does not.
        let string_claim = |claim: &str| claims.get(claim).and_then(Value::as_str).map(Arc::<str>::from);
        if self.audiences.is_some() && string_claim("iss").as_ref() != Some(&self.name) {
            return Err(TokenError::Issuer);
        }
        let expires = claims.get("exp").and_then(Value::as_f64).filter(|exp| (0.0..1e11).contains(exp));
        let expires_at = UNIX_EPOCH + Duration::from_secs_f64(expires.ok_or(TokenError::Claims)?) + self.leeway;
        let subject = string_claim("sub");
        if self.audiences.is_none() && !self.is_in_trust_domain(subject.as_deref()) {
            return Err(TokenError::Claims);
        }
        Ok(VerifiedToken { issuer: Arc::clone(&self.name), subject, claims, expires_at, loaded })
    }

    /// Whether a token that was verified before would be so now.
    pub(super) fn is_still_valid(&self, verified: &VerifiedToken) -> bool {
        let loaded = self.loaded.load();
        let now = SystemTime::now();
        Arc::ptr_eq(&loaded, &verified.loaded) && !self.is_stale(&loaded, now) && now < verified.expires_at
    }

    /// What an operator should know.
    pub(super) fn warning(&self, now: SystemTime) -> Option<String> {
        let loaded = self.loaded.load();
        let last_error = self.last_error.load();
        // A trust domain need not have keys for tokens.
        if self.audiences.is_none() && loaded.loaded_at.is_none() && last_error.is_none() {
            return None;
        }
        let effect = match loaded.loaded_at {
            None => "its tokens are refused",
            Some(_) if self.is_stale(&loaded, now) => "the old ones are too old, and its tokens are refused",
            Some(_) if last_error.is_some() => "the old ones are still used",
            Some(_) => return None,
        };
        let default_cause = if loaded.loaded_at.is_none() { "they were not read yet" } else { "their source is silent" };
        let cause = last_error.as_deref().map_or(default_cause, String::as_str);
        Some(format!("keys of the token issuer {}: {effect}: {cause}", self.name))
    }

    /// The one algorithm that the token says, if this issuer signs with it.
    fn allowed_algorithm(&self, alg: &str) -> Result<Algorithm, TokenError> {
        let algorithm: Algorithm = alg.parse().map_err(|_| TokenError::Algorithm)?;
        if self.algorithms.contains(&algorithm) { Ok(algorithm) } else { Err(TokenError::Algorithm) }
    }

    fn validation(&self, algorithm: Algorithm, workload: &SpiffeId) -> Validation {
        let mut validation = Validation::new(algorithm);
        validation.leeway = self.leeway.as_secs();
        validation.validate_nbf = true;
        match &self.audiences {
            Some(audiences) => {
                validation.set_audience(audiences);
                validation.set_issuer(&[&self.name]);
                validation.set_required_spec_claims(&["exp", "aud", "iss"]);
            }
            None => {
                validation.set_audience(&[workload.as_str()]);
                validation.set_required_spec_claims(&["exp", "aud", "sub"]);
            }
        }
        validation
    }

    fn is_stale(&self, loaded: &LoadedKeys, now: SystemTime) -> bool {
        let bound = loaded.loaded_at.zip(self.max_age);
        bound.is_some_and(|(loaded_at, max_age)| now > loaded_at + max_age)
    }

    fn read_file(&self) -> Result<(), JwksError> {
        match self.source.read_file() {
            None => Ok(()),
            Some(keys) => {
                self.set_keys(keys?);
                Ok(())
            }
        }
    }

    pub(super) fn set_keys(&self, keys: KeySet) {
        self.last_error.store(None);
        self.loaded.store(Arc::new(LoadedKeys { keys, loaded_at: Some(SystemTime::now()) }));
    }
}

impl VerifiedToken {
    /// The part that a decision needs: the issuer, the subject, and those of the `wanted` claims that the token has.
    #[must_use]
    pub fn to_policy_token<'a>(&self, claim_names: impl Iterator<Item = &'a str>) -> Arc<Token> {
        let claim = |name: &'a str| Some((Arc::from(name), claim_values(name, self.claims.get(name)?)));
        let claims = claim_names.filter_map(claim).filter(|(_, values)| !values.is_empty()).collect();
        Arc::new(Token { issuer: Arc::clone(&self.issuer), subject: self.subject.clone(), claims })
    }

    /// The token's subject and its issuer, as records name them.
    #[must_use]
    pub fn audit_labels(&self) -> (String, String) {
        (format!("token:{}", escape_label(self.subject.as_deref().unwrap_or_default())), escape_label(&self.issuer))
    }

    /// The issuer's name.
    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.issuer
    }
}

/// A claim as a list of texts. `scope` is one text of several words (RFC 8693, section 4.2); objects are no values.
fn claim_values(name: &str, value: &Value) -> Vec<Arc<str>> {
    let scalar = |value: &Value| match value {
        Value::String(text) => Some(Arc::from(text.as_str())),
        Value::Bool(_) | Value::Number(_) => Some(Arc::from(value.to_string())),
        _ => None,
    };
    match value {
        Value::String(scopes) if name == "scope" => scopes.split(' ').take(MAX_CLAIM_VALUES).map(Arc::from).collect(),
        Value::Array(items) => items.iter().take(MAX_CLAIM_VALUES).filter_map(scalar).collect(),
        other => scalar(other).into_iter().collect(),
    }
}
