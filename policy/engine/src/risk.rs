//! The risks that a review can report.

use std::collections::BTreeSet;

use aws_lc_rs::digest;
use serde::Serialize;
use strum::{Display, IntoStaticStr, VariantArray};

/// Maximum length in bytes of a risk's description. Path lists can be long.
const MAX_TEXT_LEN: usize = 300;

/// The closed set of risk kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Display, IntoStaticStr, VariantArray)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RiskKind {
    /// A new external destination receives a credential.
    NewExternalCredential,
    /// A new destination has a wildcard host.
    WildcardHost,
    /// A new path has a wildcard, or a new rule has no `http` block.
    WildcardPath,
    /// A pair gains a write method that it did not have.
    NewWriteMethod,
    /// A new peer can reach a port whose traffic is not inspected.
    NewTcpPeer,
    /// A new destination receives UDP datagrams, which are not inspected.
    NewUdpPeer,
    /// A workload may send UDP to port 53. A resolver there forwards queries, and the data in them, to any domain.
    DirectDns,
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
    /// A rule that is in use was removed.
    RuleRemoved,
    /// An existing pair starts allowing would-be denials.
    AuditOn,
    /// An existing pair starts enforcing denials.
    AuditOff,
    /// A new pair is in audit mode, which allows requests that match no rule.
    NewAuditPair,
    /// A workload's labels changed, which affects selectors in other bundles.
    LabelsChanged,
    /// A port's number, mode or protocol changed.
    PortChanged,
    /// A CA's certificates or a destination's CA changed.
    CaChanged,
    /// The TLS mode for a destination changed.
    TlsChanged,
    /// The parent proxy for a destination changed.
    RouteChanged,
    /// A pair that was authorized per request may now exchange arbitrary bytes.
    HttpBlockDropped,
    /// A source, destination or resolvable address range grew.
    WiderRange,
    /// The set of callers under one CA or issuer grew.
    WiderPeer,
    /// A pair's credential was added or changed.
    CredentialChanged,
    /// A credential's definition changed.
    CredentialDefinition,
    /// A workload's identity changed or has an unusual form.
    IdentityChanged,
    /// A different existing rule now wins, and its settings differ.
    RuleOrder,
    /// The Rego, Wasm or manifest changed.
    PolicyCode,
    /// The data schema version changed.
    SchemaChanged,
    /// A difference that this build cannot classify.
    UnknownDifference,
}

impl RiskKind {
    /// All variants, in declaration order.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// Returns the name used in JSON.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A risk found by a review. The strings are human-readable, and field order defines the sort order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Risk {
    /// Category of the risk.
    pub kind: RiskKind,
    /// The affected pair, workload or file.
    pub pair: String,
    /// ID of the affected rule, or empty if there is none.
    pub rule: String,
    /// The state in the live bundle.
    pub before: String,
    /// The state in the next bundle.
    pub after: String,
}

/// Deduplicates risks, since one change shows up at the caller, at the callee and under every alias.
#[derive(Default)]
pub struct RiskSet(BTreeSet<Risk>);

impl RiskSet {
    /// Records a risk.
    pub fn add(
        &mut self,
        kind: RiskKind,
        pair: impl Into<String>,
        rule: &str,
        before: impl Into<String>,
        after: impl Into<String>,
    ) {
        let (before, after) = (truncate(before.into()), truncate(after.into()));
        self.0.insert(Risk { kind, pair: pair.into(), rule: rule.to_owned(), before, after });
    }

    /// Records a risk that concerns no particular rule, if `before` and `after` differ.
    pub fn add_if_changed(&mut self, kind: RiskKind, pair: &str, before: Option<String>, after: Option<String>) {
        if before != after {
            let text = |side: Option<String>| side.unwrap_or_else(|| "(none)".to_owned());
            self.add(kind, pair, "", text(before), text(after));
        }
    }

    /// Returns the recorded risks.
    pub fn into_risks(self) -> Vec<Risk> {
        self.0.into_iter().collect()
    }
}

/// Returns `text`, or `(none)` if it is empty.
pub fn or_none(text: &str) -> String {
    if text.is_empty() { "(none)".to_owned() } else { text.to_owned() }
}

/// Truncates long text and appends its digest, so that the hash of the risks still covers all of it.
fn truncate(text: String) -> String {
    if text.len() <= MAX_TEXT_LEN {
        return text;
    }
    let end = text.floor_char_boundary(MAX_TEXT_LEN);
    format!("{}... ({} bytes, {})", &text[..end], text.len(), hash(text.as_bytes()))
}

/// Returns the SHA-256 digest of `content` as `sha256:<hex>`.
pub fn hash(content: &[u8]) -> String {
    format!("sha256:{}", hex::encode(digest::digest(&digest::SHA256, content)))
}
