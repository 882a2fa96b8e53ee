//! A token issuer: its validation rules and current keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::{ArcSwap, ArcSwapOption};
use jsonwebtoken::{Algorithm, Validation, decode};
use nova_engine::input::Token;
use nova_identity::TokenKeys;
use nova_model::ssrf_guard::AddressGuard;
use nova_proto::ids::SpiffeId;
use nova_supervisor_config::TokenConfig;
use serde_json::Value;
use tokio::sync::Notify;

use super::keys::{JwksError, KeySet};
use super::source::{JwksSource, read_jwks};
use super::{TokenError, UnverifiedToken};

/// Maximum values taken from one claim. Further values are ignored.
const MAX_CLAIM_VALUES: usize = 100;
/// Maximum length in bytes of a claim in an audit record. The policy input has the full value.
const MAX_LABEL_LEN: usize = 256;
/// Signature algorithms for JWT-SVIDs (JWT-SVID specification, section 2.1).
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
/// Allowed clock skew within a trust domain.
const SVID_LEEWAY: Duration = Duration::from_secs(30);
/// How long JWT-SVID keys stay usable without an update from the identity source. Matches the default for JWKS URLs.
const SVID_MAX_AGE: Duration = Duration::from_hours(24);

#[derive(Default)]
pub(super) struct LoadedKeys {
    pub(super) keys: KeySet,
    /// `None` until keys have been loaded for the first time.
    pub(super) loaded_at: Option<SystemTime>,
}

/// A trusted token issuer.
pub struct TokenIssuer {
    /// The `iss` claim of its tokens, which is also how rules refer to it.
    pub(super) name: Arc<str>,
    /// Accepted audiences. `None` for JWT-SVIDs, whose audience must be the workload's SPIFFE ID.
    audiences: Option<Vec<String>>,
    algorithms: Vec<Algorithm>,
    leeway: Duration,
    /// How long keys stay usable without a successful refresh. `None` means indefinitely.
    max_age: Option<Duration>,
    pub(super) source: JwksSource,
    pub(super) loaded: ArcSwap<LoadedKeys>,
    /// The error from the last refresh, if it failed.
    pub(super) last_error: ArcSwapOption<String>,
    /// Notified when a token names an unknown key.
    pub(super) refresh_requested: Notify,
}

/// A token whose signature, audience and validity period have been verified.
pub struct VerifiedToken {
    issuer: Arc<str>,
    subject: Option<Arc<str>>,
    claims: BTreeMap<String, Value>,
    /// The token's expiry, including leeway.
    pub expires_at: SystemTime,
    /// The key set that verified it.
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

        // JWT keys are optional for a trust domain.
        if matches!(&issuer.source, JwksSource::File { path, .. } if path.exists()) {
            issuer.read_file()?;
        }

        Ok(issuer)
    }

    /// Returns whether keys have ever been loaded. A trust domain may have no JWT keys at all.
    pub(super) fn has_loaded_keys(&self) -> bool {
        self.loaded.load().loaded_at.is_some()
    }

    /// Returns whether `subject` is a SPIFFE ID in this issuer's trust domain.
    pub(super) fn is_in_trust_domain(&self, subject: Option<&str>) -> bool {
        let id = subject.and_then(|subject| SpiffeId::new(subject).ok());
        id.is_some_and(|id| self.name.strip_prefix("spiffe://") == Some(id.trust_domain()))
    }

    pub(super) fn verify(
        &self,
        token: &str,
        unverified: &UnverifiedToken,
        workload: &SpiffeId,
    ) -> Result<VerifiedToken, TokenError> {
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

        // jsonwebtoken accepts an array for `iss`, but RFC 7519 requires a string.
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

    pub(super) fn is_still_valid(&self, verified: &VerifiedToken) -> bool {
        let loaded = self.loaded.load();
        let now = SystemTime::now();
        Arc::ptr_eq(&loaded, &verified.loaded) && !self.is_stale(&loaded, now) && now < verified.expires_at
    }

    /// Returns a warning for the operator if the keys are missing, stale or failing to refresh.
    pub(super) fn warning(&self, now: SystemTime) -> Option<String> {
        let loaded = self.loaded.load();
        let last_error = self.last_error.load();

        // JWT keys are optional for a trust domain.
        if self.audiences.is_none() && loaded.loaded_at.is_none() && last_error.is_none() {
            return None;
        }

        let effect = match loaded.loaded_at {
            None => "its tokens are rejected",
            Some(_) if self.is_stale(&loaded, now) => "the previous keys are stale, so its tokens are rejected",
            Some(_) if last_error.is_some() => "using the previous keys",
            Some(_) => return None,
        };

        let default_cause = if loaded.loaded_at.is_none() { "not loaded yet" } else { "no update from the key source" };
        let cause = last_error.as_deref().map_or(default_cause, String::as_str);
        Some(format!("keys of the token issuer {}: {effect}: {cause}", self.name))
    }

    /// Parses the token's `alg` and checks that it is allowed for this issuer.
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
        if let JwksSource::File { path, key_use } = &self.source {
            self.set_keys(read_jwks(path, *key_use)?);
        }
        Ok(())
    }

    pub(super) fn set_keys(&self, keys: KeySet) {
        self.last_error.store(None);
        self.loaded.store(Arc::new(LoadedKeys { keys, loaded_at: Some(SystemTime::now()) }));
    }
}

impl VerifiedToken {
    /// Builds the policy input: the issuer, the subject, and any of `claim_names` that are present.
    pub fn to_policy_token<'a>(&self, claim_names: impl Iterator<Item = &'a str>) -> Arc<Token> {
        let claim = |name: &'a str| Some((Arc::from(name), claim_values(name, self.claims.get(name)?)));
        let claims = claim_names.filter_map(claim).filter(|(_, values)| !values.is_empty()).collect();
        Arc::new(Token { issuer: Arc::clone(&self.issuer), subject: self.subject.clone(), claims })
    }

    /// Returns the subject and issuer, formatted for the audit record.
    pub(crate) fn audit_labels(&self) -> (String, String) {
        (format!("token:{}", escape_label(self.subject.as_deref().unwrap_or_default())), escape_label(&self.issuer))
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }
}

/// Converts a claim to a list of strings. `scope` is split on spaces (RFC 8693, section 4.2), and objects are ignored.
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

/// Escapes and truncates an issuer-controlled string for an audit record.
///
/// Backslashes and all characters other than printable ASCII become `\u{...}`. This prevents lookalike strings and
/// terminal control sequences.
fn escape_label(text: &str) -> String {
    let mut escaped = String::new();
    for ch in text.chars() {
        let prev_len = escaped.len();
        match ch {
            ' '..='~' if ch != '\\' => escaped.push(ch),
            other => escaped.extend(other.escape_unicode()),
        }

        if escaped.len() > MAX_LABEL_LEN {
            escaped.truncate(prev_len);
            escaped.push_str("...");
            break;
        }
    }

    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_and_truncates() {
        assert_eq!(escape_label("alice@example.com"), "alice@example.com");
        assert_eq!(escape_label("a\\u{62}\n\u{202e}\u{e9}"), "a\\u{5c}u{62}\\u{a}\\u{202e}\\u{e9}");
        assert_eq!(escape_label(&"x".repeat(256)), "x".repeat(256));
        assert_eq!(escape_label(&"x".repeat(257)), format!("{}...", "x".repeat(256)));
        assert_eq!(escape_label(&"\u{e9}".repeat(1000)), format!("{}...", "\\u{e9}".repeat(42)));
    }
}
