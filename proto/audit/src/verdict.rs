//! The result of a call, as a supervisor records it and as the app sees it.

use strum::{EnumString, IntoStaticStr, VariantNames};

/// The recorded result of a network call or a syscall.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Verdict {
    /// Allowed by a rule or a profile.
    Allow,
    /// Rejected before it had any effect.
    Deny,
    /// No rule matched, but the network call was let through because every candidate rule is in audit mode.
    WouldDeny,
    /// Allowed, but the network call then failed.
    Error,
    /// The syscall was allowed only because the node or the pod is in record mode.
    Recorded,
    /// The client closed its connection without sending a byte, and nothing reached the app.
    Unused,
}

/// The result of a call for the app. [`Verdict::Deny`] and [`Verdict::Error`] also cover connections that need no
/// attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The call went through.
    Allowed,
    /// The caller's or the callee's supervisor refused the call.
    Denied,
    /// The call failed before a response.
    Failed,
    /// The server ended a response by closing the connection, or by stalling.
    Closed,
    /// A connection ended without carrying a call.
    Unused,
}

impl Verdict {
    /// Returns the label used in audit records and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
