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
use crate::jwt::{Fault, Issuers, Verified};
use crate::reason::Reason;

/// The scheme of bearer tokens.
const BEARER: &str = "bearer";

/// The last good token of a connection, with its digest. Clients send the same one again and again.
type Last = ([u8; 32], Rc<Verified>);

/// What a connection's port does about tokens.
pub(super) struct Bearer {
    issuers: Arc<Issuers>,
    spec: Arc<EndpointSpec>,
    /// Whether tokens are read: on a port without client certificates, a token may say who calls.
    reads: bool,
    strip: bool,
    last: RefCell<Option<Last>>,
}

impl Bearer {
    /// For connections to the port that `connect` is about.
    pub(super) fn of(issuers: &Arc<Issuers>, spec: &Arc<EndpointSpec>, connect: &Permit) -> Self {
        let port = connect.input().port().and_then(|name| spec.workload.port(name));
        Self {
            issuers: Arc::clone(issuers),
            spec: Arc::clone(spec),
            reads: port.is_some_and(|port| port.mode.terms().tokens),
            strip: port.is_some_and(|port| port.tls.strip_token),
            last: RefCell::new(None),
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
        let policy = self.reads.then(|| ingress.policy.peek());
        let policy = policy.as_ref().and_then(|policy| policy.as_deref());
        let rules = policy.and_then(|policy| rules(policy, &input)).filter(|port| !port.jwt.is_empty());
        let presented = rules.map(|_| bearer(headers).map(|token| token.map(ToOwned::to_owned)));
        if self.strip {
            headers.remove(header::AUTHORIZATION);
        }
        let Some((rules, presented)) = rules.zip(presented) else { return ingress.decider.decide(input, record) };
        let verified = match presented {
            Err(fault) => return Err(refuse(record, fault)),
            Ok(None) => return without(ingress.decider.decide(input, record), record),
            Ok(Some(token)) => self.verify(&token).map_err(|fault| refuse(record, fault))?,
        };
        let (peer, issuer) = verified.label();
        record.peer(&peer, Some(&issuer));
        let asked = rules.jwt.get(verified.issuer()).into_iter().flatten();
        let claims = asked.filter_map(|rule| rule.jwt.as_ref()).flat_map(|jwt| jwt.claims.keys());
        let input = input.with_token(verified.token(claims.map(String::as_str)));
        ingress.decider.decide(input, record)
    }

    /// When the last good token ends, which is that of the request that was decided last.
    pub(super) fn last_until(&self) -> Option<SystemTime> {
        self.last.borrow().as_ref().map(|(_, verified)| verified.until)
    }

    fn verify(&self, token: &str) -> Result<Rc<Verified>, Fault> {
        let digest = digest(token);
        if let Some((_, known)) = self.last.borrow().as_ref().filter(|(last, _)| *last == digest)
            && self.issuers.still_verifies(known)
        {
            return Ok(Rc::clone(known));
        }
        let verified = Rc::new(self.issuers.verify(token, &self.spec.workload.spiffe_id)?);
        self.last.replace(Some((digest, Rc::clone(&verified))));
        Ok(verified)
    }
}

/// The rules of the port that the request came to.
fn rules<'p>(policy: &'p Policy, input: &Input) -> Option<&'p IngressPort> {
    policy.data().ingress.get(input.workload())?.get(input.port()?)
}

/// The bearer token of a request. Other schemes are ignored: they may be the app's own. But if an app might read a
/// token behind the word `bearer` anywhere in the field, the field must be one whole token, or the request is refused.
fn bearer(headers: &HeaderMap) -> Result<Option<&str>, Fault> {
    let mut fields = headers.get_all(header::AUTHORIZATION).iter();
    let Some(field) = fields.next() else { return Ok(None) };
    if fields.next().is_some() {
        return Err(Fault::Repeated);
    }
    if !names_bearer(field.as_bytes()) {
        return Ok(None);
    }
    let text = HeaderValue::to_str(field).map_err(|_| Fault::Malformed)?;
    let (scheme, token) = text.split_once(' ').ok_or(Fault::Malformed)?;
    let token = token.trim_start_matches(' ');
    // RFC 6750, section 2.1: one token, and nothing beside it.
    let is_one = !token.is_empty() && token.bytes().all(is_letter);
    if scheme.eq_ignore_ascii_case(BEARER) && is_one { Ok(Some(token)) } else { Err(Fault::Malformed) }
}

/// Whether a word begins with `bearer`, in any case: also in a list, behind other credentials or a tab, or grown together with its token.
fn names_bearer(field: &[u8]) -> bool {
    // Within base64, as in Basic credentials, the letters stand by chance.
    let is_inside = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/-_".contains(byte);
    let begins = |at: usize| !at.checked_sub(1).and_then(|before| field.get(before)).is_some_and(is_inside);
    field.windows(BEARER.len()).enumerate().any(|(at, word)| word.eq_ignore_ascii_case(BEARER.as_bytes()) && begins(at))
}

/// Whether a token may have this byte.
fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte)
}

fn refuse(record: &mut Record, fault: Fault) -> Reason {
    let reason = if fault == Fault::KeysUnavailable { Reason::TokenKeysUnavailable } else { Reason::TokenInvalid };
    record.deny(reason);
    record.detail(fault.as_str());
    reason
}

/// Turns `no_grant` into `token_missing`: with a token, a rule of the port might let the request in.
fn without(decided: Result<Permit, Reason>, record: &mut Record) -> Result<Permit, Reason> {
    decided.map_err(|reason| {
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

    fn read(fields: &[&[u8]]) -> Result<Option<String>, Fault> {
        let value = |field: &&[u8]| (header::AUTHORIZATION, HeaderValue::from_bytes(field).expect("a value"));
        let headers = fields.iter().map(value).fold(HeaderMap::new(), |mut headers, (name, value)| {
            headers.append(name, value);
            headers
        });
        bearer(&headers).map(|token| token.map(str::to_owned))
    }

    #[test]
    fn whatever_an_app_may_take_for_a_bearer_token_is_one_or_is_refused() {
        for good in ["Bearer a.b.c", "bearer a.b.c", "BEARER   a.b.c"] {
            assert_eq!(read(&[good.as_bytes()]), Ok(Some("a.b.c".to_owned())), "{good}");
        }
        let refused: [&[u8]; 17] = [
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
        for bad in refused {
            assert_eq!(read(&[bad]), Err(Fault::Malformed), "{}", String::from_utf8_lossy(bad));
        }
        assert_eq!(read(&[b"Basic dTpw", b"Bearer a.b.c"]), Err(Fault::Repeated));
        for other in
            ["Basic dTpw", "Basic dTpwBearerdTpw", "Digest username=\"u\", realm=\"r\"", "Negotiate a/bearer+", ""]
        {
            assert_eq!(read(&[other.as_bytes()]), Ok(None), "{other}");
        }
        assert_eq!(read(&[b"Basic \xff"]), Ok(None));
        assert_eq!(read(&[]), Ok(None));
    }
}
