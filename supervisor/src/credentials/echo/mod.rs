//! Detects an injected credential in the response. An upstream that echoes the request in a header or in its body would
//! otherwise leak the credential to the app.
//!
//! The secret is searched for verbatim, in base64 and in hex, both in the raw response and after unescaping it.

mod redact;
mod search;
mod unescape;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use memchr::memmem;
use nova_engine::data::CredentialForm;
use zeroize::Zeroizing;

pub use self::redact::Redactor;
pub use self::search::{EchoError, EchoScanner};
use self::unescape::Unescaped;
use super::Credential;
use super::value::AwsKeys;
use crate::protocol::message::Headers;

/// Shorter secrets are not searched for, because they would match by chance.
const MIN_SECRET_LEN: usize = 8;
/// Dummy passwords that GitHub and Toggl use when the user name is the API key.
const DUMMY_PASSWORDS: [&[u8]; 2] = [b"x-oauth-basic", b"api_token"];

/// An injected secret, in every encoding in which a response might echo it.
pub struct Secret {
    encodings: Vec<Zeroizing<Vec<u8>>>,
}

impl Credential {
    /// Returns the secret contained in a request injected as `form`, or `None` if there is none or it is too short to
    /// search for.
    pub(crate) fn injected_secret(&self, form: &CredentialForm) -> Option<Secret> {
        let text = || self.value.text().unwrap_or_default();
        let secret = match form {
            CredentialForm::Sigv4 { .. } => return session_secret(self.value.keys()?),
            CredentialForm::Basic => basic_secret(text()),
            // Strip the scheme and parameter name, as in `Token token="s3cr3t"`.
            CredentialForm::Header { .. } => unquote(after_delimiter(after_delimiter(text(), b' '), b'=')),
            CredentialForm::Bearer | CredentialForm::Query { .. } | CredentialForm::Placeholder(_) => text(),
            CredentialForm::Svid | CredentialForm::Certificate => return None,
        };

        token_secret(secret)
    }
}

fn token_secret(token: &[u8]) -> Option<Secret> {
    let whole = Secret::new(token)?;
    match jwt_signature(token).and_then(Secret::new) {
        Some(signature) => Some(whole.merge(signature)),
        None => Some(whole),
    }
}

/// Returns the secrets of temporary keys. Permanent keys have none in a request, because a signature does not reveal
/// its key.
fn session_secret(keys: &AwsKeys) -> Option<Secret> {
    let session = token_secret(keys.session.as_deref()?);

    // The secret key is not sent either, but the server may also be the STS that issued it.
    session.into_iter().chain(Secret::new(&keys.secret)).reduce(Secret::merge)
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

        let mut encodings = vec![
            Zeroizing::new(secret.to_vec()),
            Zeroizing::new(hex::encode(secret).into_bytes()),
            Zeroizing::new(hex::encode_upper(secret).into_bytes()),
        ];

        // Form URL encoding writes a space as `+`.
        encodings.push(Zeroizing::new(secret.iter().map(|byte| if *byte == b' ' { b'+' } else { *byte }).collect()));
        for offset in 0..3 {
            encodings.extend(base64_patterns(secret, offset));
        }

        encodings.sort_unstable_by(|a, b| a.as_slice().cmp(b.as_slice()));
        encodings.dedup();
        Some(Self { encodings })
    }

    /// Returns a value that matches both secrets.
    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.encodings.extend(other.encodings);
        self
    }

    pub(crate) fn appears_in_headers(&self, headers: &impl Headers) -> bool {
        headers.fields().any(|(name, value)| self.appears_in_name(name) || self.appears_in(value))
    }

    /// Like [`Self::appears_in`], but ignores case, which servers and HTTP/2 change in names.
    fn appears_in_name(&self, name: &[u8]) -> bool {
        if self.encodings.iter().all(|encoding| encoding.len() > name.len()) {
            return false;
        }

        let lowercase = |text: &[u8]| Zeroizing::new(text.to_ascii_lowercase());
        let encodings: Vec<_> = self.encodings.iter().map(|encoding| lowercase(encoding)).collect();
        let contains = |text: &[u8]| {
            let text = lowercase(text);
            encodings.iter().any(|encoding| memmem::find(&text, encoding).is_some())
        };

        contains(name) || Unescaped::layers(name).any(|plain| contains(plain.bytes()))
    }

    /// Returns whether `text` contains the secret, literally or escaped.
    pub(crate) fn appears_in(&self, text: &[u8]) -> bool {
        let contains = |text: &[u8]| self.encodings.iter().any(|encoding| memmem::find(text, encoding).is_some());
        contains(text) || Unescaped::layers(text).any(|plain| contains(plain.bytes()))
    }

    fn max_len(&self) -> usize {
        self.encodings.iter().map(|encoding| encoding.len()).max().unwrap_or_default()
    }
}

/// Returns the base64 characters that depend only on `secret` when it starts at `offset` (modulo 3) in the encoded
/// data, in the standard and URL-safe alphabets.
fn base64_patterns(secret: &[u8], offset: usize) -> [Zeroizing<Vec<u8>>; 2] {
    let mut text = Zeroizing::new(vec![0; offset]);
    text.reserve_exact(secret.len());
    text.extend_from_slice(secret);

    let range = (8 * offset).div_ceil(6)..8 * text.len() / 6;
    let trim = |encoded: String| {
        let encoded = Zeroizing::new(encoded);
        Zeroizing::new(encoded.as_bytes().get(range.clone()).unwrap_or_default().to_vec())
    };
    [trim(STANDARD_NO_PAD.encode(&*text)), trim(URL_SAFE_NO_PAD.encode(&*text))]
}

#[cfg(test)]
mod tests;
