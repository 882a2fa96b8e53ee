//! Readable rule IDs that are unique on the node, although each depends only on its own workload.
//!
//! An ID is `NAME-to-DESTINATION` or `host-PORT-to-NAME`. If the workload's name could not be recovered from that, the
//! ID also has `--` and a digest of the name.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

use crate::grant::join;

/// Leaves room for a counter within the 63 characters of a rule ID.
const MAX_ID_LEN: usize = 56;
/// The longest name that is never truncated, even after `host-65535-999-to-`.
const MAX_PLAIN_NAME_LEN: usize = 38;
const DIGEST_BYTES: usize = 4;

/// A generator of the rule IDs of one workload.
pub(super) struct RuleIds<'a> {
    workload: &'a str,
    /// `--` and the digest, or empty.
    suffix: String,
    taken: BTreeSet<String>,
}

impl<'a> RuleIds<'a> {
    pub(super) fn new(workload: &'a str) -> Self {
        let suffix = if is_ambiguous(workload) {
            format!("--{}", hex::encode(&Sha256::digest(workload)[..DIGEST_BYTES]))
        } else {
            String::new()
        };
        Self { workload, suffix, taken: BTreeSet::new() }
    }

    /// Returns a new ID for a rule to `destination`.
    pub(super) fn egress(&mut self, destination: &str) -> String {
        let base = self.format(&format!("{} to {destination}", self.workload));
        let mut id = base.clone();
        let mut number = 1;
        while !self.taken.insert(id.clone()) {
            number += 1;
            id = format!("{base}-{number}");
        }

        id
    }

    /// Returns a new ID for a rule from the host's `port`.
    pub(super) fn published(&mut self, port: u16) -> String {
        let mut id = self.format(&format!("host {port} to {}", self.workload));
        let mut number = 1;
        while !self.taken.insert(id.clone()) {
            // At the end, the number would read as part of another workload's name.
            number += 1;
            id = self.format(&format!("host {port} {number} to {}", self.workload));
        }

        id
    }

    fn format(&self, words: &str) -> String {
        let mut id = slug(words);
        id.truncate(MAX_ID_LEN - self.suffix.len());
        id.trim_end_matches('-').to_owned() + &self.suffix
    }
}

/// Reduces `text` to at most 56 lower-case letters, digits and single hyphens.
pub fn slug(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut slug = join(words, "-").to_ascii_lowercase();
    slug.truncate(MAX_ID_LEN);
    slug.trim_end_matches('-').to_owned()
}

fn is_ambiguous(name: &str) -> bool {
    name.len() > MAX_PLAIN_NAME_LEN
        || name.starts_with("host-")
        || name.split('-').any(|word| matches!(word, "" | "to"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_never_share_an_id() {
        let long = ["x", "y"].map(|last| "n".repeat(62) + last);
        let mut seen = BTreeSet::new();
        for name in ["a", "a-2", "a--2", "a-to-b", "host-80", &long[0], &long[1]] {
            let mut ids = RuleIds::new(name);
            let egress = ["a", "a", "b-to-a"].map(|destination| ids.egress(destination));
            for id in egress.into_iter().chain([ids.published(80), ids.published(80)]) {
                assert!(nova_proto::ids::RuleId::new(id.as_str()).is_ok(), "{id}");
                assert!(seen.insert(id.clone()), "{id}");
            }
        }
    }
}
