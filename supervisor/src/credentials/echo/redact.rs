//! Removes secrets from a server's text before it is logged.

use super::{MIN_SECRET_LEN, Secret};
use crate::credentials::Credential;

const REDACTED: &str = "[redacted]";
/// The shortest run of base64 that is taken for a secret. AWS's secret keys have 40 characters.
const MIN_RANDOM_LEN: usize = 32;
/// The capitals in such a run. Random text has about 13, and names such as `AssumeRoleWithWebIdentity` have fewer.
const MIN_RANDOM_CAPITALS: usize = 7;

/// The secrets that a token endpoint knows, and may therefore quote in an error.
#[derive(Clone, Copy, Default)]
pub struct Redactor<'a> {
    /// The JWT-SVID in the request.
    pub assertion: &'a str,
    /// The token that the request is to replace.
    pub current: Option<&'a Credential>,
}

impl Redactor<'_> {
    /// Returns the words of `text` on one line. Each word that contains a part of a secret, or looks like one, is
    /// replaced.
    pub(in crate::credentials) fn redact(&self, text: &str) -> String {
        let fragments = self.fragments();

        let mut words = Vec::new();
        for word in text.split_whitespace() {
            let is_secret = word.len() >= MIN_SECRET_LEN && fragments.appears_in(word.as_bytes());
            words.push(if is_secret || looks_random(word) { REDACTED } else { word });
        }

        words.join(" ")
    }

    /// Returns a value that matches parts of the secrets, because servers shorten and wrap the values that they quote.
    fn fragments(&self) -> Secret {
        let current = self.current.into_iter().flat_map(|credential| credential.value.secrets());
        let secrets = current.map(|secret| &secret[..]).chain([self.assertion.as_bytes()]);

        let fragments = secrets.flat_map(|secret| secret.chunks(MIN_SECRET_LEN)).filter_map(Secret::new);
        Secret { parts: fragments.flat_map(|fragment| fragment.parts).collect() }
    }
}

/// Returns whether `word` may be a secret that we no longer hold, such as an earlier token.
fn looks_random(word: &str) -> bool {
    let mut runs = word.split(|c: char| !c.is_ascii_alphanumeric() && !"+/-_".contains(c));
    runs.any(|run| {
        let capitals = run.bytes().filter(u8::is_ascii_uppercase).count();
        run.len() >= MIN_RANDOM_LEN && capitals >= MIN_RANDOM_CAPITALS
    })
}
