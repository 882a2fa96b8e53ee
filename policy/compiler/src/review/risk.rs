//! The risks that a review can report.

use std::collections::BTreeSet;

use aws_lc_rs::digest;
use serde::{Deserialize, Serialize};
use strum::{Display, VariantArray};

/// Maximum length in bytes of a risk's description. Path lists can be long.
const MAX_DETAIL_LEN: usize = 300;

/// The closed set of risk kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display, VariantArray)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RiskKind {
    /// A rule grants new access to or from another tenant.
    CrossTenant,
    /// A new external destination receives a credential.
    NewExternalCredential,
    /// A new destination has a wildcard host.
    WildcardHost,
    /// A new path has a wildcard.
    WildcardPath,
    /// A new or existing pair gains a write method.
    NewWriteMethod,
    /// A new pair has no `http` block, so its traffic is not inspected.
    NewTcpPeer,
    /// A new destination receives UDP datagrams, which are not inspected.
    NewUdpPeer,
    /// A workload may send UDP to port 53. A resolver there forwards queries, and the data in them, to any domain.
    DirectDns,
    /// A new destination receives ICMP, or the rate grew.
    IcmpAdded,
    /// Requests may upgrade to an uninspected stream.
    UpgradeAdded,
    /// Paths may contain encoded slashes, which some servers treat as separators.
    EncodedSlashAdded,
    /// Paths may be double-encoded, which some servers decode twice.
    EncodedPercentAdded,
    /// Paths may contain empty segments, which some servers merge.
    EmptySegmentsAdded,
    /// Paths may contain dot segments, which servers other than object stores resolve.
    LiteralPathsAdded,
    /// A tenant or an existing pair starts allowing would-be denials.
    AuditOn,
    /// A new pair is in audit mode, which allows requests that match no rule.
    NewAuditPair,
    /// A tenant's ceiling was removed, or forbids less.
    CeilingLifted,
    /// A site module was changed or removed.
    SiteModuleChanged,
    /// A port's new number, mode or protocol widens a rule.
    PortChanged,
    /// A CA's certificates or a destination's CA changed.
    CaChanged,
    /// The TLS mode or the SPIFFE ID of a destination changed.
    TlsChanged,
    /// The parent proxy for a destination changed.
    RouteChanged,
    /// A pair that was authorized per request may now exchange arbitrary bytes.
    HttpBlockDropped,
    /// A source, destination or resolvable address range grew.
    WiderRange,
    /// The set of callers under one CA or issuer grew.
    WiderPeer,
    /// A pair's credential was added or replaced.
    CredentialChanged,
    /// Requests may carry more than before: the app's own credentials, or a body on GET and HEAD.
    FilterRelaxed,
    /// A caller gains an MCP tool or method.
    McpWidened,
    /// The definition of a credential that is in use changed.
    CredentialDefinition,
    /// A syscall profile is no longer revoked.
    ProfileUnrevoked,
    /// The tenant changed too many overlapping rules at once for the gate to compare them.
    ReviewLimit,
    /// A rule allows requests that the approved rules do not, and no more specific kind applies.
    NewAccess,
}

/// One reason why a change is held.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Risk {
    /// Category of the risk.
    pub kind: RiskKind,
    /// Human-readable description.
    pub detail: String,
}

/// Sorted risks without duplicates.
pub(super) type Risks = BTreeSet<Risk>;

impl Risk {
    /// Truncates a long description and appends its digest, so that an approval still covers all of it.
    pub(super) fn new(kind: RiskKind, detail: impl Into<String>) -> Self {
        let mut detail = detail.into();
        if detail.len() > MAX_DETAIL_LEN {
            let start = &detail[..detail.floor_char_boundary(MAX_DETAIL_LEN)];
            detail = format!("{start}... (sha256 {})", sha256(detail.as_bytes()));
        }
        Self { kind, detail }
    }
}

/// Returns the hex SHA-256 digest of `content`.
pub(super) fn sha256(content: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, content))
}

pub(super) fn join(values: impl IntoIterator<Item = impl ToString>) -> String {
    values.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
