//! Policy decisions and their reasons.

use std::sync::Arc;

use nova_audit::Reason;
use serde::{Deserialize, Serialize};

use crate::input::FilteredContent;
use crate::path::Ambiguity;

/// The policy decision for one input. `reason` and `rule_id` are copied verbatim into the audit record.
#[must_use = "a policy decision must be enforced"]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// Whether the connection or request may proceed.
    pub allow: bool,
    /// Set if it is allowed only because the tenant or a rule of the pair is in audit mode.
    #[serde(rename = "audit")]
    pub would_deny: bool,
    /// ID of the granting rule. Empty if there is none, and in the connect phase.
    pub rule_id: Arc<str>,
    /// Name of the credential to inject, or empty for none. The node still checks that it has the credential and that
    /// the calling pod may use it.
    pub credential: Arc<str>,
    /// Reason code, consistent with `allow`.
    pub reason: DecisionReason,
    /// The name and the message or error of the site module that denied the call, as bounded printable ASCII. It must
    /// never reach the client. A thin pointer, since every open connection holds a decision.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub site_message: Option<Arc<String>>,
}

impl Decision {
    /// Creates a denial with the given reason.
    pub fn deny(reason: DecisionReason) -> Self {
        Self { allow: false, would_deny: false, rule_id: "".into(), credential: "".into(), reason, site_message: None }
    }

    /// Validates a decision returned by an engine: engines must be allowed to produce its reason, and `allow` must
    /// agree with it.
    pub(crate) fn validate_engine_output(self) -> Option<Self> {
        DecisionReason::from_engine(self.reason.as_str()).filter(|reason| reason.allows() == self.allow)?;
        Some(self)
    }
}

impl From<Ambiguity> for DecisionReason {
    fn from(ambiguity: Ambiguity) -> Self {
        match ambiguity {
            Ambiguity::Literal => Self::BadPath,
            Ambiguity::EscapedSlash => Self::EscapedSlash,
            Ambiguity::EscapedPercent => Self::EscapedPercent,
            Ambiguity::EmptySegment => Self::EmptySegment,
        }
    }
}

impl From<FilteredContent> for DecisionReason {
    fn from(content: FilteredContent) -> Self {
        match content {
            FilteredContent::AppCredential => Self::AppCredential,
            FilteredContent::GetBody => Self::GetBody,
            FilteredContent::AppTls => Self::NeedsOpaqueGrant,
        }
    }
}

/// The reason for a decision. A closed set, used as both a metric label and an audit field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, strum::IntoStaticStr, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum DecisionReason {
    /// A rule matched.
    Rule,
    /// The pair has at least one rule, so the connection is allowed.
    Connect,
    /// No rule matched, but the tenant or a rule of the pair is in audit mode.
    WouldDeny,
    /// The pair has no rule.
    NoGrant,
    /// The pair has rules, but none for this method and path.
    L7Mismatch,
    /// The path has an encoded slash and no rule of the pair allows one. This overrides other checks, because servers
    /// interpret such paths inconsistently.
    EscapedSlash,
    /// The path is double-encoded and no rule of the pair allows that.
    EscapedPercent,
    /// The path has an empty segment and no rule of the pair allows one.
    EmptySegment,
    /// The target has no canonical form, and no rule of the pair accepts it as it is.
    BadPath,
    /// A method override is invalid, and no rule of the pair ignores it.
    Malformed,
    /// No rule of the pair allows this opaque stream: each has an `http` block, or refuses the app's own TLS.
    NeedsOpaqueGrant,
    /// A tool rule matches the request's head. The supervisor reads the body, and asks again with its message.
    NeedsMcpMessage,
    /// No rule allows this MCP message.
    McpMismatch,
    /// A rule refuses the app's own credential, and no other rule allows the request.
    AppCredential,
    /// A rule refuses a body on GET or HEAD, and no other rule allows the request.
    GetBody,
    /// A ceiling of the tenant forbids the destination.
    Ceiling,
    /// A site module denies a call that the policy allows.
    SiteDenied,
    /// The policy allows the call, but not in plaintext. Only a simulation, which knows the call's past, decides this.
    TlsRequired,
    /// The engine failed, exceeded its budget or returned an invalid decision.
    EngineError,
}

impl DecisionReason {
    /// Returns the code used in logs and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns whether this reason implies `allow`.
    pub fn allows(self) -> bool {
        matches!(self, Self::Rule | Self::Connect | Self::WouldDeny)
    }

    /// Parses a reason code, accepting only those that an engine may return.
    pub(crate) fn from_engine(code: &str) -> Option<Self> {
        code.parse().ok().filter(|reason| !matches!(reason, Self::EngineError | Self::SiteDenied | Self::TlsRequired))
    }
}

impl From<DecisionReason> for Reason {
    fn from(reason: DecisionReason) -> Self {
        match reason {
            DecisionReason::Rule => Self::Rule,
            DecisionReason::Connect => Self::Connect,
            DecisionReason::WouldDeny => Self::WouldDeny,
            DecisionReason::NoGrant => Self::NoGrant,
            DecisionReason::Ceiling => Self::Ceiling,
            DecisionReason::SiteDenied => Self::SiteDenied,
            DecisionReason::TlsRequired => Self::TlsRequired,
            DecisionReason::L7Mismatch => Self::L7Mismatch,
            DecisionReason::EscapedSlash => Self::EscapedSlash,
            DecisionReason::EscapedPercent => Self::EscapedPercent,
            DecisionReason::EmptySegment => Self::EmptySegment,
            DecisionReason::BadPath => Self::BadPath,
            DecisionReason::Malformed => Self::Malformed,
            DecisionReason::NeedsOpaqueGrant => Self::NeedsOpaqueGrant,
            DecisionReason::NeedsMcpMessage => Self::NeedsMcpMessage,
            DecisionReason::McpMismatch => Self::McpMismatch,
            DecisionReason::AppCredential => Self::AppCredential,
            DecisionReason::GetBody => Self::GetBody,
            DecisionReason::EngineError => Self::EngineError,
        }
    }
}
