//! The workload IDs of Kubernetes ServiceAccounts.

use sha2::{Digest, Sha256};

/// Returns the workload ID of a ServiceAccount. It is the same name, unless that is not a valid workload ID.
pub fn workload_id(service_account: &str) -> String {
    match crate::parse_workload_id(service_account) {
        Ok(id) => id.into(),
        Err(_) => hashed_label(service_account, 63),
    }
}

/// Returns a DNS label of at most `max_len` bytes that resembles `text` and ends in 48 bits of its digest.
pub fn hashed_label(text: &str, max_len: usize) -> String {
    let digest: String = Sha256::digest(text).iter().take(6).map(|byte| format!("{byte:02x}")).collect();
    let replace = |char: char| if char.is_ascii_alphanumeric() { char.to_ascii_lowercase() } else { '-' };
    let start: String = text.chars().map(replace).take(max_len.saturating_sub(digest.len() + 1)).collect();
    format!("{start}-{digest}").trim_start_matches('-').to_owned()
}
