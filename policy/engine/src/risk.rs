//! The risks that a review can report.

use std::collections::BTreeSet;
use std::fmt;

use aws_lc_rs::digest;
use serde::Serialize;

/// Maximum length in bytes of a risk's description. Path lists can be long.
const MAX_TEXT_LEN: usize = 300;

/// Defines the risk kinds and their names from a single list, so that no table can miss one.
macro_rules! risk_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// The closed set of risk kinds.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum RiskKind {
            $($(#[$doc])* $kind,)*
        }

        impl RiskKind {
            /// All variants, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the name used in JSON.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

risk_kinds! {
    /// A new external destination receives a credential.
    NewExternalCredential = "new_external_credential",
    /// A new destination has a wildcard host.
    WildcardHost = "wildcard_host",
    /// A new path has a wildcard, or a new rule has no `http` block.
    WildcardPath = "wildcard_path",
    /// A pair gains a write method that it did not have.
    NewWriteMethod = "new_write_method",
    /// A new peer can reach a port whose traffic is not inspected.
    NewTcpPeer = "new_tcp_peer",
    /// Requests may upgrade to an uninspected stream.
    UpgradeAdded = "upgrade_added",
    /// Paths may contain encoded slashes, which some servers treat as separators.
    EncodedSlashAdded = "encoded_slash_added",
    /// Paths may be double-encoded, which some servers decode twice.
    EncodedPercentAdded = "encoded_percent_added",
    /// Paths may contain empty segments, which some servers merge.
    EmptySegmentsAdded = "empty_segments_added",
    /// Paths may contain dot segments, which servers other than object stores resolve.
    LiteralPathsAdded = "literal_paths_added",
    /// A rule that is in use was removed.
    RuleRemoved = "rule_removed",
    /// An existing pair starts allowing would-be denials.
    AuditOn = "audit_on",
    /// An existing pair starts enforcing denials.
    AuditOff = "audit_off",
    /// A new pair is in audit mode, which allows requests that match no rule.
    NewAuditPair = "new_audit_pair",
    /// A workload's labels changed, which affects selectors in other bundles.
    LabelsChanged = "labels_changed",
    /// A port's number, mode or protocol changed.
    PortChanged = "port_changed",
    /// A CA's certificates or a destination's CA changed.
    CaChanged = "ca_changed",
    /// The TLS mode for a destination changed.
    TlsChanged = "tls_changed",
    /// The parent proxy for a destination changed.
    RouteChanged = "route_changed",
    /// A pair that was authorized per request may now exchange arbitrary bytes.
    HttpBlockDropped = "http_block_dropped",
    /// A source, destination or resolvable address range grew.
    WiderRange = "wider_range",
    /// The set of callers under one CA or issuer grew.
    WiderPeer = "wider_peer",
    /// A pair's credential was added or changed.
    CredentialChanged = "credential_changed",
    /// A credential's definition changed.
    CredentialDefinition = "credential_definition",
    /// A workload's identity changed or has an unusual form.
    IdentityChanged = "identity_changed",
    /// A different existing rule now wins, and its settings differ.
    RuleOrder = "rule_order",
    /// The Rego, Wasm or manifest changed.
    PolicyCode = "policy_code",
    /// The data schema version changed.
    SchemaChanged = "schema_changed",
    /// A difference that this build cannot classify.
    UnknownDifference = "unknown_difference",
}

impl Serialize for RiskKind {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl fmt::Display for RiskKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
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

    /// Adds a risk if `before` and `after` differ.
    pub fn add_if_changed(
        &mut self,
        kind: RiskKind,
        pair: &str,
        rule: &str,
        before: Option<String>,
        after: Option<String>,
    ) {
        if before != after {
            let text = |side: Option<String>| side.unwrap_or_else(|| "(none)".to_owned());
            self.add(kind, pair, rule, text(before), text(after));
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
    let end = (0..=MAX_TEXT_LEN).rev().find(|index| text.is_char_boundary(*index)).unwrap_or(0);
    format!("{}... ({} bytes, {})", &text[..end], text.len(), hash(text.as_bytes()))
}

/// Returns the SHA-256 digest of `content` as `sha256:<hex>`.
pub fn hash(content: &[u8]) -> String {
    format!("sha256:{}", hex::encode(digest::digest(&digest::SHA256, content)))
}
