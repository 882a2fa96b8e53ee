//! Detects an injected credential in the response. An upstream that echoes the request in a header or in its body would
//! otherwise leak the credential to the app.
//!
//! The secret is searched for verbatim, in base64 and in hex, both in the raw response and after unescaping it. A
//! compressed body is searched both as it is and decoded.

mod compressed;
mod error;
mod patterns;
mod redact;
mod response;
mod search;
mod unescape;

use std::sync::{Arc, OnceLock};

use nova_engine::data::CredentialForm;

pub(crate) use self::error::ScanError;
use self::patterns::Patterns;
pub use self::redact::Redactor;
pub(crate) use self::response::ResponseScanner;
pub(crate) use self::search::EchoError;
use self::search::EchoScanner;
use self::unescape::Unescaped;
use super::Credential;
use super::value::AwsKeys;
use crate::limits::memory;
use crate::protocol::message::Headers;

/// Shorter secrets are not searched for, because they would match by chance.
const MIN_SECRET_LEN: usize = 8;
/// Dummy passwords that GitHub and Toggl use when the user name is the API key.
const DUMMY_PASSWORDS: [&[u8]; 2] = [b"x-oauth-basic", b"api_token"];

/// An injected secret, in every encoding in which a response might echo it.
pub struct Secret {
    /// One for each part that is searched for, such as a JWT and its signature.
    parts: Vec<Arc<Patterns>>,
}

/// The secrets of one credential value, by form. Each is built on first use, and wiped with the value.
#[derive(Default)]
pub(super) struct SecretCache {
    sigv4: OnceLock<Option<Arc<Secret>>>,
    basic: OnceLock<Option<Arc<Secret>>>,
    header: OnceLock<Option<Arc<Secret>>>,
    verbatim: OnceLock<Option<Arc<Secret>>>,
}

impl Credential {
    /// Returns the secret contained in a request injected as `form`, or `None` if there is none or it is too short to
    /// search for.
    pub(crate) fn injected_secret(&self, form: &CredentialForm) -> Option<Arc<Secret>> {
        let SecretCache { sigv4, basic, header, verbatim } = &self.secrets;
        let text = self.value.text().unwrap_or_default();

        match form {
            CredentialForm::Sigv4 { .. } => get_or_build(sigv4, || session_secret(self.value.keys()?)),
            CredentialForm::Basic => get_or_build(basic, || token_secret(basic_secret(text))),
            CredentialForm::Header { .. } => get_or_build(header, || token_secret(header_secret(text))),
            CredentialForm::Bearer | CredentialForm::Query { .. } | CredentialForm::Placeholder(_) => {
                get_or_build(verbatim, || token_secret(text))
            }
            CredentialForm::Svid | CredentialForm::Certificate => None,
        }
    }
}

fn get_or_build(slot: &OnceLock<Option<Arc<Secret>>>, build: impl FnOnce() -> Option<Secret>) -> Option<Arc<Secret>> {
    // It outlasts the connection that first needs it.
    slot.get_or_init(|| memory::uncharged(|| build().map(Arc::new))).clone()
}

fn token_secret(token: &[u8]) -> Option<Secret> {
    let whole = Secret::new(token)?;
    match jwt_signature(token).and_then(Secret::new) {
        Some(signature) => Some(whole.merge(&signature)),
        None => Some(whole),
    }
}

/// Returns the secrets of temporary keys. Permanent keys have none in a request, because a signature does not reveal
/// its key.
fn session_secret(keys: &AwsKeys) -> Option<Secret> {
    let session = token_secret(keys.session.as_deref()?);

    // The secret key is not sent either, but the server may also be the STS that issued it.
    session.into_iter().chain(Secret::new(&keys.secret)).reduce(|session, key| session.merge(&key))
}

/// Returns the last part of a JWT. A server may echo it beside the decoded claims, from which the token can be rebuilt.
fn jwt_signature(token: &[u8]) -> Option<&[u8]> {
    // The base64 encoding of `{"`.
    token.strip_prefix(b"eyJ")?.split(|byte| *byte == b'.').nth(2)
}

/// Returns the password of `user:password`, or the user name if the password is a dummy. Falls back to the whole text
/// if that part is too short.
fn basic_secret(text: &[u8]) -> &[u8] {
    let index = memchr::memchr(b':', text).unwrap_or(text.len());
    let user = &text[..index];
    let password = text.get(index + 1..).unwrap_or_default();
    // Some APIs expect an arbitrary single character as the password.
    let secret = if password.len() < 2 || DUMMY_PASSWORDS.contains(&password) { user } else { password };
    if secret.len() < MIN_SECRET_LEN { text } else { secret }
}

/// Strips the scheme and parameter name, as in `Token token="s3cr3t"`.
fn header_secret(text: &[u8]) -> &[u8] {
    unquote(after_delimiter(after_delimiter(text, b' '), b'='))
}

/// Returns the part after the first `delimiter` if it is long enough to search for, or else `text`.
fn after_delimiter(text: &[u8], delimiter: u8) -> &[u8] {
    let index = memchr::memchr(delimiter, text);
    index.map(|index| &text[index + 1..]).filter(|part| part.len() >= MIN_SECRET_LEN).unwrap_or(text)
}

/// Strips enclosing double quotes if the remainder is long enough to search for.
fn unquote(text: &[u8]) -> &[u8] {
    let inner = text.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
    inner.filter(|inner| inner.len() >= MIN_SECRET_LEN).unwrap_or(text)
}

impl Secret {
    fn new(secret: &[u8]) -> Option<Self> {
        if secret.len() < MIN_SECRET_LEN {
            return None;
        }

        Some(Self { parts: vec![Arc::new(Patterns::new(secret))] })
    }

    /// Returns a value that matches both secrets.
    pub(crate) fn merge(&self, other: &Self) -> Self {
        Self { parts: [self.parts.as_slice(), &other.parts].concat() }
    }

    pub(crate) fn appears_in_headers(&self, headers: &impl Headers) -> bool {
        headers.fields().any(|(name, value)| self.appears_in_name(name) || self.appears_in(value))
    }

    /// Like [`Self::appears_in`], but ignores case, which servers and HTTP/2 change in names.
    fn appears_in_name(&self, name: &[u8]) -> bool {
        if self.encodings().all(|encoding| encoding.len() > name.len()) {
            return false;
        }

        let contains = |text: &[u8]| self.parts.iter().any(|part| part.matches_ignoring_case(text));
        contains(name) || Unescaped::layers(name).any(|plain| contains(plain.bytes()))
    }

    /// Returns whether `text` contains the secret, literally or escaped.
    pub(crate) fn appears_in(&self, text: &[u8]) -> bool {
        let contains = |text: &[u8]| self.parts.iter().any(|part| part.matches(text));
        contains(text) || Unescaped::layers(text).any(|plain| contains(plain.bytes()))
    }

    fn encodings(&self) -> impl Iterator<Item = &[u8]> {
        self.parts.iter().flat_map(|part| part.encodings())
    }

    fn max_len(&self) -> usize {
        self.encodings().map(<[u8]>::len).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
