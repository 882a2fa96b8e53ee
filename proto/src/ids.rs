//! Identifier newtypes. Constructors validate their input, so every value is well formed.

use std::fmt;

use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

/// The error returned when a string is not a valid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {value:?} is not valid: {rule}")]
pub struct InvalidIdError {
    /// The kind of identifier that was expected, such as `"tenant"`.
    pub kind: &'static str,
    /// The rejected input, truncated to 128 characters.
    pub value: String,
    /// A description of the required syntax.
    pub rule: &'static str,
}

fn invalid_id(kind: &'static str, value: &str, rule: &'static str) -> InvalidIdError {
    InvalidIdError { kind, value: value.chars().take(128).collect(), rule }
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $check:ident, $rule:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(String);

        impl $name {
            /// Validates `text` against this identifier's syntax.
            pub fn new(text: impl Into<String>) -> Result<Self, InvalidIdError> {
                let text = text.into();
                if $check(&text) { Ok(Self(text)) } else { Err(invalid_id($kind, &text, $rule)) }
            }

            /// Returns the identifier as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidIdError;
            fn try_from(text: String) -> Result<Self, InvalidIdError> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = InvalidIdError;
            fn from_str(text: &str) -> Result<Self, InvalidIdError> {
                Self::new(text)
            }
        }
    };
}

fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

fn is_dns_label(text: &str) -> bool {
    is_label(text) && !text.starts_with('-') && !text.ends_with('-')
}

fn is_pod_uid(text: &str) -> bool {
    (1..=64).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !text.starts_with('-')
}

fn is_image_digest(text: &str) -> bool {
    text.strip_prefix("sha256:").is_some_and(is_sha256)
}

/// Returns `true` if `text` is a SHA-256 digest in canonical form (64 lower-case hex digits).
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// Validates against section 2 of the SPIFFE ID specification.
///
/// IDs are compared as strings, so only the canonical form is accepted. The `spiffe` crate alone would also accept
/// upper case in the scheme and trust domain, an empty path, and any length.
fn is_spiffe_id(text: &str) -> bool {
    const MAX_LEN: usize = 2048;
    text.len() <= MAX_LEN && spiffe::SpiffeId::new(text).is_ok_and(|id| !id.path().is_empty() && id.to_string() == text)
}

name_type!(
    /// The name of a workload, the subject of policy rules. A DNS label, unique within its tenant.
    WorkloadId, "workload id", is_dns_label, "1 to 63 of a-z, 0-9 and '-', no '-' at either end"
);
name_type!(
    /// The name of a tenant. A DNS label.
    TenantId, "tenant", is_dns_label, "1 to 63 of a-z, 0-9 and '-', no '-' at either end"
);
name_type!(
    /// The identifier of a policy rule.
    RuleId, "rule id", is_label, "1 to 63 of a-z, 0-9 and '-'"
);
name_type!(
    /// The name of a workload's port. A DNS label.
    PortName, "port name", is_dns_label, "1 to 63 of a-z, 0-9 and '-', no '-' at either end"
);
name_type!(
    /// A pod's UID, as assigned by novalet. Also used as a path segment under the socket root.
    PodUid, "pod uid", is_pod_uid, "1 to 64 of a-z, 0-9 and '-', not starting with '-'"
);
name_type!(
    /// The digest of a container image manifest (`sha256:<hex>`).
    ImageDigest, "image digest", is_image_digest, "'sha256:' followed by 64 of 0-9 and a-f"
);
name_type!(
    /// A canonical SPIFFE ID with a path (SPIFFE ID specification, section 2).
    SpiffeId, "SPIFFE ID", is_spiffe_id, "spiffe://<trust domain>/<path>, no empty or dot segment"
);

/// A workload's fleet-wide identifier, written `tenant/name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WorkloadKey {
    /// The tenant that owns the workload.
    pub tenant: TenantId,
    /// The workload's name within that tenant.
    pub name: WorkloadId,
}

impl fmt::Display for WorkloadKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.tenant, self.name)
    }
}

impl std::str::FromStr for WorkloadKey {
    type Err = InvalidIdError;
    fn from_str(text: &str) -> Result<Self, InvalidIdError> {
        let (tenant, name) = text.split_once('/').ok_or_else(|| invalid_id("workload", text, "TENANT/NAME"))?;
        Ok(Self { tenant: tenant.parse()?, name: name.parse()? })
    }
}

impl TryFrom<String> for WorkloadKey {
    type Error = InvalidIdError;
    fn try_from(text: String) -> Result<Self, InvalidIdError> {
        text.parse()
    }
}

impl From<WorkloadKey> for String {
    fn from(key: WorkloadKey) -> String {
        key.to_string()
    }
}

impl SpiffeId {
    /// Returns the trust domain, without the `spiffe://` scheme.
    pub fn trust_domain(&self) -> &str {
        let rest = self.0.get("spiffe://".len()..).unwrap_or_default();
        rest.split('/').next().unwrap_or_default()
    }
}

/// A 16-byte token that novalet passes to the guest at boot and to the supervisor in the endpoint.
///
/// It proves freshness, never identity.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct BootToken(pub [u8; 16]);

impl BootToken {
    /// The token of an endpoint that has no guest. It never matches.
    pub const NONE: Self = Self([0; 16]);

    /// Compares in constant time, so that timing does not leak the token to a guest.
    pub fn matches(&self, other: &[u8; 16]) -> bool {
        bool::from(self.0.ct_eq(other)) && *other != Self::NONE.0
    }
}

impl fmt::Debug for BootToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BootToken(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_non_canonical_spiffe_ids() {
        assert_eq!(SpiffeId::new("spiffe://dev.invalid/t/t/w/x").unwrap().trust_domain(), "dev.invalid");
        for bad in [
            "spiffe://td",
            "spiffe://td/",
            "spiffe://td/a//b",
            "spiffe://td/../b",
            "spiffe://td/./b",
            "spiffe://TD/a",
            "SPIFFE://td/a",
            &format!("spiffe://td/{}", "a".repeat(2037)),
            &format!("spiffe://{}/a", "d".repeat(256)),
            "spiffe://td:1/a",
            "spiffe://u@td/a",
            "spiffe://td/a?b",
            "spiffe://td/a#b",
            "spiffe://td/a%2e",
            "https://td/a",
            "spiffe:///a",
            "spiffe://td/a/",
            "",
        ] {
            assert!(SpiffeId::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rejects_unsafe_labels() {
        for bad in ["", "-a", "a-", "A", "a_b", "a.b", "a/b", "a\n", &"a".repeat(64)] {
            assert!(WorkloadId::new(bad).is_err(), "{bad:?}");
        }

        assert!(WorkloadId::new("service-a").is_ok());
        assert!(PodUid::new("../x").is_err());
        assert!(RuleId::new("x-to-a").is_ok());

        let digest = format!("sha256:{}", "0a".repeat(32));
        assert!(ImageDigest::new(digest.as_str()).is_ok());

        for bad in [digest.to_uppercase(), digest.replace("sha256", "sha512"), format!("{digest}0"), "0a".repeat(32)] {
            assert!(ImageDigest::new(bad.as_str()).is_err(), "{bad}");
        }
    }

    #[test]
    fn redacts_and_compares_boot_token() {
        assert_eq!(format!("{:?}", BootToken([7; 16])), "BootToken(..)");
        assert!(BootToken([7; 16]).matches(&[7; 16]));
        assert!(!BootToken([7; 16]).matches(&[8; 16]));
        assert!(!BootToken::NONE.matches(&[0; 16]), "the all-zero token must never match");
    }
}
