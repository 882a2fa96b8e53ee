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

pub use self::search::{Said, Search};
use self::unescape::Unescaped;
use super::Credential;

/// Secrets with fewer bytes are not looked for: they stand in answers by chance.
const SHORTEST: usize = 8;
/// What stands in the place of a password where the user name is the key: at GitHub, at Toggl.
const NO_PASSWORDS: [&[u8]; 2] = [b"x-oauth-basic", b"api_token"];

/// The secret that was sent, in all spellings in which an answer may repeat it.
pub struct Secret {
    spellings: Vec<Zeroizing<Vec<u8>>>,
}

impl Credential {
    /// The secret that a request of this form contains. `None`: it contains none, or one that is too short to look for.
    #[must_use]
    pub fn sent_as(&self, form: &CredentialForm) -> Option<Secret> {
        let text = || self.value.text().unwrap_or_default();
        let secret = match form {
            // A signature names its key, but does not contain the secret.
            CredentialForm::Sigv4 { .. } => self.value.keys()?.session.as_deref()?,
            CredentialForm::Basic => of_basic(text()),
            // `Token token="s3cr3t"`: the scheme and a name are in front.
            CredentialForm::Header { .. } => unquoted(behind(behind(text(), b' '), b'=')),
            CredentialForm::Bearer | CredentialForm::Query { .. } | CredentialForm::Placeholder(_) => text(),
        };
        Secret::of(secret)
    }
}

/// The password of `user:password`, or the user name if that must be the key; all of it if that is short.
fn of_basic(text: &[u8]) -> &[u8] {
    let at = memchr::memchr(b':', text).unwrap_or(text.len());
    let (user, password) = (&text[..at], text.get(at + 1..).unwrap_or_default());
    // Some want one letter there, any.
    let secret = if password.len() < 2 || NO_PASSWORDS.contains(&password) { user } else { password };
    if secret.len() < SHORTEST { text } else { secret }
}

/// The part behind the first `mark`, if it is long enough to be found alone.
fn behind(text: &[u8], mark: u8) -> &[u8] {
    let at = memchr::memchr(mark, text);
    at.map(|at| &text[at + 1..]).filter(|part| part.len() >= SHORTEST).unwrap_or(text)
}

/// The text without double quotes around it, if it is long enough then.
fn unquoted(text: &[u8]) -> &[u8] {
    let inner = text.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
    inner.filter(|inner| inner.len() >= SHORTEST).unwrap_or(text)
}

impl Secret {
    fn of(secret: &[u8]) -> Option<Self> {
        if secret.len() < SHORTEST {
            return None;
        }
        let mut spellings = vec![
            Zeroizing::new(secret.to_vec()),
            Zeroizing::new(hex::encode(secret).into_bytes()),
            Zeroizing::new(hex::encode_upper(secret).into_bytes()),
        ];
        // HTML forms write a space as `+`.
        spellings.push(Zeroizing::new(secret.iter().map(|byte| if *byte == b' ' { b'+' } else { *byte }).collect()));
        for before in 0..3 {
            spellings.extend(in_base64(secret, before));
        }
        spellings.sort_unstable_by(|one, other| one.as_slice().cmp(other.as_slice()));
        spellings.dedup();
        Some(Self { spellings })
    }

    /// Whether a header field contains the secret.
    #[must_use]
    pub fn is_said_by(&self, fields: &HeaderMap) -> bool {
        fields.values().any(|field| self.is_in(field.as_bytes()))
    }

    /// Whether a text contains the secret, as it is or escaped.
    #[must_use]
    pub fn is_in(&self, text: &[u8]) -> bool {
        let says = |text: &[u8]| self.spellings.iter().any(|spelling| memmem::find(text, spelling).is_some());
        says(text) || Unescaped::of(text).any(|plain| says(plain.bytes()))
    }

    fn longest(&self) -> usize {
        self.spellings.iter().map(|spelling| spelling.len()).max().unwrap_or_default()
    }
}

/// The letters that `secret` alone decides in the base64 of a text that has it behind `before` bytes, or behind 3, 6,
/// and so on, more. In both alphabets.
fn in_base64(secret: &[u8], before: usize) -> [Zeroizing<Vec<u8>>; 2] {
    let mut text = Zeroizing::new(vec![0; before]);
    text.reserve_exact(secret.len());
    text.extend_from_slice(secret);
    let letters = (8 * before).div_ceil(6)..8 * text.len() / 6;
    let cut = |written: String| {
        let written = Zeroizing::new(written);
        Zeroizing::new(written.as_bytes().get(letters.clone()).unwrap_or_default().to_vec())
    };
    [cut(STANDARD_NO_PAD.encode(&*text)), cut(URL_SAFE_NO_PAD.encode(&*text))]
}

#[cfg(test)]
mod tests;
