//! The bearer token of a request on a `tls` port (RFC 6750): verified, and a part of what is decided.
//!
//! ```text
//! no rule of the port asks for a token     it is the app's own business: passed on unseen
//! no token                                 decided without one; 401 where a rule would let one with a token in
//! a token that is not good                 401, whatever else would let the request in
//! a good one                               its issuer, subject and the claims that rules ask for are decided on
//! ```
//! What was decided holds for the exchange: a token that ends while an answer is on its way cuts nothing. The next request
//! on the connection is decided anew. A WebSocket has no next request, so it ends with its token.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::SystemTime;

use http::{HeaderMap, HeaderValue, header};
use nova_engine::data::IngressPort;
use nova_engine::engine::Policy;
use nova_engine::input::Input;

use super::Ingress;
use crate::audit::Record;
use crate::authz::Permit;
use crate::endpoint::EndpointSpec;
use crate::jwt::{TokenError, TokenIssuers, VerifiedToken};
use crate::reason::Reason;

/// The scheme of bearer tokens.
const BEARER_SCHEME: &str = "bearer";

/// The last good token of a connection, with its digest. Clients send the same one again and again.
type CachedToken = ([u8; 32], Rc<VerifiedToken>);

/// What a connection's port does about tokens.
pub(super) struct BearerAuth {
    issuers: Arc<TokenIssuers>,
    spec: Arc<EndpointSpec>,
    /// Whether tokens are read: on a port without client certificates, a token may say who calls.
    enabled: bool,
    strip: bool,
    cached: RefCell<Option<CachedToken>>,
}

impl BearerAuth {
    /// For connections to the port that `connect` is about.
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

    /// Decides a request with its token, and takes the token away if the app must not see it.
    pub(super) fn decide(
        &self,
        ingress: &Ingress,
        headers: &mut HeaderMap,
        input: Input,
        record: &mut Record,
    ) -> Result<Permit, Reason> {
        // `peek` leaves the reference count alone that all threads share.
        let policy = self.enabled.then(|| ingress.policy.peek());
        let policy = policy.as_ref().and_then(|policy| policy.as_deref());
        let rules = policy.and_then(|policy| port_rules(policy, &input)).filter(|port| !port.jwt.is_empty());
        let presented = rules.map(|_| extract_bearer_token(headers).map(|token| token.map(ToOwned::to_owned)));
        if self.strip {
            headers.remove(header::AUTHORIZATION);
        }
        let Some((rules, presented)) = rules.zip(presented) else { return ingress.decider.decide(input, record) };
        let verified = match presented {
            Err(error) => return Err(deny(record, error)),
            Ok(None) => return map_missing_token(ingress.decider.decide(input, record), record),
            Ok(Some(token)) => self.verify(&token).map_err(|error| deny(record, error))?,
        };
        let (peer, issuer) = verified.audit_labels();
        record.set_peer(&peer, Some(&issuer));
        let issuer_rules = rules.jwt.get(verified.issuer()).into_iter().flatten();
        let claims = issuer_rules.filter_map(|rule| rule.jwt.as_ref()).flat_map(|jwt| jwt.claims.keys());
        let input = input.with_token(verified.to_policy_token(claims.map(String::as_str)));
        ingress.decider.decide(input, record)
    }

    /// When the last good token ends, which is that of the request that was decided last.
    pub(super) fn token_expiry(&self) -> Option<SystemTime> {
        self.cached.borrow().as_ref().map(|(_, verified)| verified.expires_at)
    }

    fn verify(&self, token: &str) -> Result<Rc<VerifiedToken>, TokenError> {
        let digest = digest(token);
        if let Some((_, cached)) = self.cached.borrow().as_ref().filter(|(cached_digest, _)| *cached_digest == digest)
            && self.issuers.is_still_valid(cached)
        {
            return Ok(Rc::clone(cached));
        }
        let verified = Rc::new(self.issuers.verify(token, &self.spec.workload.spiffe_id)?);
        self.cached.replace(Some((digest, Rc::clone(&verified))));
        Ok(verified)
    }
}

/// The rules of the port that the request came to.
fn port_rules<'p>(policy: &'p Policy, input: &Input) -> Option<&'p IngressPort> {
    policy.data().ingress.get(input.workload())?.get(input.port()?)
}

/// The bearer token of a request. Other schemes are ignored: they may be the app's own. But if an app might read a
/// token behind the word `bearer` anywhere in the field, the field must be one whole token, or the request is refused.
fn extract_bearer_token(headers: &HeaderMap) -> Result<Option<&str>, TokenError> {
    let mut fields = headers.get_all(header::AUTHORIZATION).iter();
    let Some(field) = fields.next() else { return Ok(None) };
    if fields.next().is_some() {
        return Err(TokenError::Repeated);
    }
    if !mentions_bearer(field.as_bytes()) {
        return Ok(None);
    }
    let text = HeaderValue::to_str(field).map_err(|_| TokenError::Malformed)?;
    let (scheme, token) = text.split_once(' ').ok_or(TokenError::Malformed)?;
    let token = token.trim_start_matches(' ');
    // RFC 6750, section 2.1: one token, and nothing beside it.
    let is_single_token = !token.is_empty() && token.bytes().all(is_token_byte);
    if scheme.eq_ignore_ascii_case(BEARER_SCHEME) && is_single_token { Ok(Some(token)) } else { Err(TokenError::Malformed) }
}

/// Whether a word begins with `bearer`, in any case: also in a list, behind other credentials or a tab, or grown together with its token.
fn mentions_bearer(field: &[u8]) -> bool {
    // Within base64, as in Basic credentials, the letters stand by chance.
    let is_word_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/-_".contains(byte);
    let starts_word = |offset: usize| !offset.checked_sub(1).and_then(|before| field.get(before)).is_some_and(is_word_byte);
    field.windows(BEARER_SCHEME.len()).enumerate().any(|(offset, word)| word.eq_ignore_ascii_case(BEARER_SCHEME.as_bytes()) && starts_word(offset))
}

/// Whether a token may have this byte.
fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte)
}

fn deny(record: &mut Record, error: TokenError) -> Reason {
    let reason = if error == TokenError::KeysUnavailable { Reason::TokenKeysUnavailable } else { Reason::TokenInvalid };
    record.deny(reason);
    record.set_detail(error.as_str());
    reason
}

/// Turns `no_grant` into `token_missing`: with a token, a rule of the port might let the request in.
fn map_missing_token(decision: Result<Permit, Reason>, record: &mut Record) -> Result<Permit, Reason> {
    decision.map_err(|reason| {
        if reason != Reason::NoGrant {
            return reason;
        }
        record.deny(Reason::TokenMissing);
        Reason::TokenMissing
    })
}

fn digest(token: &str) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes()).as_ref());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extract(fields: &[&[u8]]) -> Result<Option<String>, TokenError> {
        let value = |field: &&[u8]| (header::AUTHORIZATION, HeaderValue::from_bytes(field).expect("a value"));
        let headers = fields.iter().map(value).fold(HeaderMap::new(), |mut headers, (name, value)| {
            headers.append(name, value);
            headers
        });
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
