//! Bearer token authentication (RFC 6750) on `tls` ports.
//!
//! | Case | Outcome |
//! |---|---|
//! | No rule for the port uses tokens | Forwarded to the app without inspection |
//! | No token | Authorized without one; 401 if a token might have been accepted |
//! | Invalid token | 401, even if another rule would allow the request |
//! | Valid token | The issuer, subject and claims used by rules become policy input |
//!
//! A decision lasts for the whole exchange, so token expiry does not abort a response in progress. The next request is
//! authorized again. A WebSocket has no next request, so it is closed when its token expires.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use http::header;
use nova_audit::Reason;
use nova_engine::engine::Policy;
use nova_engine::input::{Input, Token};
use nova_engine::reference::port_tables;

use super::Ingress;
use crate::audit::Record;
use crate::authz::Permit;
use crate::endpoint::EndpointSpec;
use crate::jwt::{TokenError, TokenIssuers, VerifiedToken};
use crate::protocol::message::Headers;

const BEARER_SCHEME: &str = "bearer";

/// A verified token and what each request needs of it, cached because clients reuse one token for many requests.
struct CachedToken {
    /// The SHA-256 digest of its text.
    digest: [u8; 32],
    verified: VerifiedToken,
    peer_label: Arc<str>,
    issuer_label: String,
    /// The policy whose rules have selected the claims of `input`. They are the same for the whole connection.
    policy: Weak<Policy>,
    input: Arc<Token>,
}

/// Per-connection bearer token authenticator.
pub(super) struct BearerAuth {
    issuers: Arc<TokenIssuers>,
    spec: Arc<EndpointSpec>,
    /// Whether the port accepts tokens, which identify callers in the absence of client certificates.
    enabled: bool,
    strip: bool,
    cached: RefCell<Option<Rc<CachedToken>>>,
}

impl BearerAuth {
    /// Creates an authenticator for the port that `connect_permit` covers.
    pub(super) fn new(issuers: &Arc<TokenIssuers>, spec: &Arc<EndpointSpec>, connect_permit: &Permit) -> Self {
        let port = connect_permit.input().port().and_then(|name| spec.workload.port(name));
        Self {
            issuers: Arc::clone(issuers),
            spec: Arc::clone(spec),
            enabled: port.is_some_and(|port| port.mode.properties().tokens),
            strip: port.is_some_and(|port| port.tls.strip_token),
            cached: RefCell::new(None),
        }
    }

    /// Authorizes a request with its token.
    pub(super) fn decide(
        &self,
        ingress: &Ingress,
        headers: &impl Headers,
        input: Input,
        record: &mut Record,
    ) -> Result<Permit, Reason> {
        // `peek` avoids contention on the reference count shared by all threads.
        let policy = self.enabled.then(|| ingress.policy.peek());
        let policy = policy.as_ref().and_then(|policy| policy.as_ref());
        let policy = policy.filter(|policy| port_tables(policy.data(), &input).any(|port| !port.jwt.is_empty()));
        let presented = policy.map(|_| extract_bearer_token(headers));

        let Some((policy, presented)) = policy.zip(presented) else { return ingress.decider.decide(input, record) };
        let token = match presented {
            Err(error) => return Err(deny(record, error)),
            Ok(None) => {
                return ingress.decider.decide(input, record).map_err(|reason| map_missing_token(reason, record));
            }
            Ok(Some(token)) => self.verify(token, policy, &input).map_err(|error| deny(record, error))?,
        };

        record.set_peer(Arc::clone(&token.peer_label), Some(&token.issuer_label));
        ingress.decider.decide(input.with_token(Arc::clone(&token.input)), record)
    }

    /// Removes `Authorization` if the port is configured to hide it from the app.
    pub(super) fn strip_token(&self, headers: &mut impl Headers) {
        if self.strip {
            headers.unset(header::AUTHORIZATION);
        }
    }

    /// Returns the expiry of the most recently verified token, which belongs to the latest request.
    pub(super) fn token_expiry(&self) -> Option<SystemTime> {
        self.cached.borrow().as_ref().map(|cached| cached.verified.expires_at)
    }

    fn verify(&self, token: &str, policy: &Arc<Policy>, request: &Input) -> Result<Rc<CachedToken>, TokenError> {
        let digest = digest(token);
        if let Some(cached) = self.cached.borrow().as_ref()
            && cached.digest == digest
            && cached.policy.as_ptr() == Arc::as_ptr(policy)
            && self.issuers.is_still_valid(&cached.verified)
        {
            return Ok(Rc::clone(cached));
        }

        let verified = self.issuers.verify(token, &self.spec.workload.spiffe_id)?;
        let (peer_label, issuer_label) = verified.audit_labels();

        let rules = port_tables(policy.data(), request).filter_map(|port| port.jwt.get(verified.issuer())).flatten();
        let claims = rules.filter_map(|rule| rule.jwt.as_ref()).flat_map(|jwt| jwt.claims.keys());
        let input = verified.to_policy_token(claims.map(String::as_str));

        let policy = Arc::downgrade(policy);
        let cached =
            Rc::new(CachedToken { digest, verified, peer_label: peer_label.into(), issuer_label, policy, input });
        self.cached.replace(Some(Rc::clone(&cached)));
        Ok(cached)
    }
}

/// Extracts the bearer token from the `Authorization` header.
///
/// Other schemes are ignored, since the app may handle them. But if the word `bearer` appears anywhere that an app
/// might parse as a token, the field must be exactly one well-formed token or the request is rejected.
fn extract_bearer_token(headers: &impl Headers) -> Result<Option<&str>, TokenError> {
    let mut fields = headers.values_of(header::AUTHORIZATION);
    let Some(field) = fields.next() else { return Ok(None) };

    if fields.next().is_some() {
        return Err(TokenError::Repeated);
    }
    if !mentions_bearer(field) {
        return Ok(None);
    }

    let text = str::from_utf8(field).map_err(|_| TokenError::Malformed)?;
    let (scheme, token) = text.split_once(' ').ok_or(TokenError::Malformed)?;
    let token = token.trim_start_matches(' ');

    // RFC 6750, section 2.1: a single token with nothing after it.
    let is_single_token = !token.is_empty() && token.bytes().all(is_token_byte);
    if scheme.eq_ignore_ascii_case(BEARER_SCHEME) && is_single_token {
        Ok(Some(token))
    } else {
        Err(TokenError::Malformed)
    }
}

/// Returns whether any word in `field` starts with `bearer`, ignoring case.
///
/// This also matches inside a list, after other credentials or a tab, or with no separator before the token.
fn mentions_bearer(field: &[u8]) -> bool {
    // The letters can occur by chance inside base64, such as Basic credentials.
    let is_word_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/-_".contains(byte);
    let starts_word =
        |offset: usize| !offset.checked_sub(1).and_then(|before| field.get(before)).is_some_and(is_word_byte);
    field
        .windows(BEARER_SCHEME.len())
        .enumerate()
        .any(|(offset, word)| word.eq_ignore_ascii_case(BEARER_SCHEME.as_bytes()) && starts_word(offset))
}

/// Returns whether `byte` may appear in a `b64token`.
fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte)
}

fn deny(record: &mut Record, error: TokenError) -> Reason {
    let reason = if error == TokenError::KeysUnavailable { Reason::TokenKeysUnavailable } else { Reason::TokenInvalid };
    record.deny(reason);
    record.set_detail(error.detail());
    reason
}

/// Maps `no_grant` to `token_missing`, since a rule might allow the request if it had a token.
fn map_missing_token(reason: Reason, record: &mut Record) -> Reason {
    if reason != Reason::NoGrant {
        return reason;
    }
    record.deny(Reason::TokenMissing);
    Reason::TokenMissing
}

fn digest(token: &str) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes()).as_ref());
    out
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};

    use super::*;

    fn extract(fields: &[&[u8]]) -> Result<Option<String>, TokenError> {
        let value = |field: &&[u8]| (header::AUTHORIZATION, HeaderValue::from_bytes(field).unwrap());
        let headers: HeaderMap = fields.iter().map(value).collect();
        extract_bearer_token(&headers).map(|token| token.map(str::to_owned))
    }

    #[test]
    fn rejects_ambiguous_bearer_headers() {
        for valid in ["Bearer a.b.c", "bearer a.b.c", "BEARER   a.b.c"] {
            assert_eq!(extract(&[valid.as_bytes()]), Ok(Some("a.b.c".to_owned())), "{valid}");
        }

        let malformed: [&[u8]; 17] = [
            b"Bearer\ta.b.c",
            b"Bearer \ta.b.c",
            b"Bearer",
            b"Bearer ",
            b"Bearera.b.c",
            b"Bearer:a.b.c",
            b"Bearer=a.b.c",
            b"Bearer \"a.b.c\"",
            b"\"Bearer a.b.c\"",
            b"Bearer\xa0a.b.c",
            b"Bearer a.b.c d.e.f",
            b"Bearer a.b.c, Bearer d.e.f",
            b"Bearer a.b.c, Basic dTpw",
            b"Basic dTpw, Bearer a.b.c",
            b"Basic dTpw,bearer\ta.b.c",
            b"Basic dTpw Bearer a.b.c",
            b"Token token=Bearer a.b.c",
        ];

        for bad in malformed {
            assert_eq!(extract(&[bad]), Err(TokenError::Malformed), "{}", String::from_utf8_lossy(bad));
        }

        assert_eq!(extract(&[b"Basic dTpw", b"Bearer a.b.c"]), Err(TokenError::Repeated));
        for other in
            ["Basic dTpw", "Basic dTpwBearerdTpw", "Digest username=\"u\", realm=\"r\"", "Negotiate a/bearer+", ""]
        {
            assert_eq!(extract(&[other.as_bytes()]), Ok(None), "{other}");
        }

        assert_eq!(extract(&[b"Basic \xff"]), Ok(None));
        assert_eq!(extract(&[]), Ok(None));
    }
}
