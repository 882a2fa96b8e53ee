//! The encodings of one secret, with a substring searcher for each.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use memchr::memmem::{self, Finder};
use self_cell::self_cell;
use zeroize::{Zeroize, Zeroizing};

type Encodings = Vec<Zeroizing<Vec<u8>>>;

self_cell!(
    /// The searchers borrow their encodings, because [`Finder::into_owned`] makes a copy that cannot be wiped.
    struct PatternCell {
        owner: Encodings,
        #[covariant]
        dependent: Searchers,
    }
);

/// A secret verbatim, in hex, in base64 and form-encoded. All of it is wiped on drop.
pub(super) struct Patterns {
    exact: PatternCell,
    /// The encodings in lower case. They are searched for only in header names, which are too short to need searchers.
    lowercase: Encodings,
}

struct Searchers<'a>(Vec<Finder<'a>>);

impl Patterns {
    pub(super) fn new(secret: &[u8]) -> Self {
        let encodings = encode(secret);
        let lowercase = encodings.iter().map(|encoding| Zeroizing::new(encoding.to_ascii_lowercase())).collect();
        let exact = PatternCell::new(encodings, |encodings| {
            Searchers(encodings.iter().map(|encoding| Finder::new(encoding.as_slice())).collect())
        });

        Self { exact, lowercase }
    }

    pub(super) fn encodings(&self) -> impl Iterator<Item = &[u8]> {
        self.exact.borrow_owner().iter().map(|encoding| encoding.as_slice())
    }

    /// Returns whether `text` contains any encoding.
    pub(super) fn matches(&self, text: &[u8]) -> bool {
        self.exact.borrow_dependent().0.iter().any(|searcher| searcher.find(text).is_some())
    }

    /// Like [`Self::matches`], but ignores ASCII case.
    pub(super) fn matches_ignoring_case(&self, text: &[u8]) -> bool {
        let text = Zeroizing::new(text.to_ascii_lowercase());
        self.lowercase.iter().any(|encoding| memmem::find(&text, encoding).is_some())
    }
}

impl Drop for Searchers<'_> {
    fn drop(&mut self) {
        // A searcher holds two bytes of its needle, and a hash of it.
        self.0.clear();
        self.0.spare_capacity_mut().zeroize();
    }
}

fn encode(secret: &[u8]) -> Encodings {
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
    encodings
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
