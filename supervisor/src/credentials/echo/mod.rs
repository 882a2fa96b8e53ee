//! Looks for the credential of a request in the answer. A destination that repeats the request, in a header field or in
//! its body, would show the app its credential.
//!
//! ```text
//! what was sent of the credential --> as it is, in base64 and in hex      looked for in the answer as it comes,
//!                                                                         and with its escapes taken away
//! ```

mod search;
mod unescape;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use http::HeaderMap;
use memchr::memmem;
use nova_engine::data::CredentialForm;
use zeroize::Zeroizing;

pub use self::search::{EchoError, EchoScanner};
use self::unescape::Unescaped;
use super::Credential;

/// Secrets with fewer bytes are not looked for: they stand in answers by chance.
const MIN_SECRET_LEN: usize = 8;
/// What stands in the place of a password where the user name is the key: at GitHub, at Toggl.
const DUMMY_PASSWORDS: [&[u8]; 2] = [b"x-oauth-basic", b"api_token"];

/// The secret that was sent, in all spellings in which an answer may repeat it.
pub struct Secret {
    encodings: Vec<Zeroizing<Vec<u8>>>,
}

impl Credential {
    /// The secret that a request of this form contains. `None`: it contains none, or one that is too short to look for.
    #[must_use]
    pub fn injected_secret(&self, form: &CredentialForm) -> Option<Secret> {
        let text = || self.value.text().unwrap_or_default();
        let secret = match form {
            // A signature names its key, but does not contain the secret.
            CredentialForm::Sigv4 { .. } => self.value.keys()?.session.as_deref()?,
            CredentialForm::Basic => basic_secret(text()),
            // `Token token="s3cr3t"`: the scheme and a name are in front.
            CredentialForm::Header { .. } => unquote(after_delimiter(after_delimiter(text(), b' '), b'=')),
            CredentialForm::Bearer | CredentialForm::Query { .. } | CredentialForm::Placeholder(_) => text(),
        };
        Secret::new(secret)
    }
}

/// The password of `user:password`, or the user name if that must be the key; all of it if that is short.
fn basic_secret(text: &[u8]) -> &[u8] {
    let index = memchr::memchr(b':', text).unwrap_or(text.len());
    let (user, password) = (&text[..index], text.get(index + 1..).unwrap_or_default());
    // Some want one letter there, any.
    let secret = if password.len() < 2 || DUMMY_PASSWORDS.contains(&password) { user } else { password };
    if secret.len() < MIN_SECRET_LEN { text } else { secret }
}

/// The part behind the first `mark`, if it is long enough to be found alone.
fn after_delimiter(text: &[u8], delimiter: u8) -> &[u8] {
    let index = memchr::memchr(delimiter, text);
    index.map(|index| &text[index + 1..]).filter(|part| part.len() >= MIN_SECRET_LEN).unwrap_or(text)
}

/// The text without double quotes around it, if it is long enough then.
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
        // HTML forms write a space as `+`.
        encodings.push(Zeroizing::new(secret.iter().map(|byte| if *byte == b' ' { b'+' } else { *byte }).collect()));
        for offset in 0..3 {
            encodings.extend(base64_patterns(secret, offset));
        }
        encodings.sort_unstable_by(|a, b| a.as_slice().cmp(b.as_slice()));
        encodings.dedup();
        Some(Self { encodings })
    }

    /// Whether a header field contains the secret.
    #[must_use]
    pub fn appears_in_headers(&self, headers: &HeaderMap) -> bool {
        headers.values().any(|value| self.appears_in(value.as_bytes()))
    }

    /// Whether a text contains the secret, as it is or escaped.
    #[must_use]
    pub fn appears_in(&self, text: &[u8]) -> bool {
        let contains = |text: &[u8]| self.encodings.iter().any(|encoding| memmem::find(text, encoding).is_some());
        contains(text) || Unescaped::layers(text).any(|plain| contains(plain.bytes()))
    }

    fn max_len(&self) -> usize {
        self.encodings.iter().map(|encoding| encoding.len()).max().unwrap_or_default()
    }
}

/// The letters that `secret` alone decides in the base64 of a text that has it behind `before` bytes, or behind 3, 6,
/// and so on, more. In both alphabets.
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
