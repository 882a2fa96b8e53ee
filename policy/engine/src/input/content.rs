//! The parts of a request that a rule's filters can refuse.

use serde::{Deserialize, Serialize};

/// Content that keeps a request from matching the rules that refuse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum FilteredContent {
    /// A credential that the app chose itself, which `app_credentials: deny` refuses.
    AppCredential,
    /// A body on GET or HEAD, which `get_body: deny` refuses.
    GetBody,
}
