//! The parts of a request or a stream that a rule can refuse.

use nova_audit::Phase;
use serde::{Deserialize, Serialize};

/// Content that keeps a call from matching the rules that refuse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum FilteredContent {
    /// A credential that the app chose itself, which `app_credentials: deny` refuses.
    AppCredential,
    /// A body on GET or HEAD, which `get_body: deny` refuses.
    GetBody,
    /// The app's own TLS in an opaque stream. A rule that presents a client certificate refuses it, because the
    /// supervisor can present one only in its own handshake.
    AppTls,
}

impl FilteredContent {
    /// Returns the only phase in which an input can carry this content.
    pub fn phase(self) -> Phase {
        match self {
            Self::AppCredential | Self::GetBody => Phase::Request,
            Self::AppTls => Phase::Opaque,
        }
    }
}
