//! The labels with which a request chooses within the ceiling.

use nova_local_api::Labels;
use nova_proto::spec::Runtime;

use crate::error::{ApiError, FieldContext, Result};

const GRANT_LIST_ERROR: &str =
    "it can only be empty, for no grants; for other grants, run a second server with `nova serve --name NAME`";

/// The `nova.*` labels of a container or a build.
#[derive(Default)]
pub(crate) struct NovaLabels {
    /// Whether it gets none of the server's grants and secrets.
    pub(crate) declines_access: bool,
    pub(crate) isolation: Option<Runtime>,
    pub(crate) is_nested: Option<bool>,
}

impl NovaLabels {
    /// Parses the labels. A misspelled one is an error, since it would leave the container with more access.
    pub(crate) fn parse(labels: &Labels) -> Result<Self> {
        let mut nova_labels = Self::default();
        for (key, value) in labels.iter().filter(|(key, _)| key.to_ascii_lowercase().starts_with("nova.")) {
            match (key.as_str(), value.as_str()) {
                ("nova.allow", "") => nova_labels.declines_access = true,
                ("nova.allow", _) => return Err(ApiError::field(key, GRANT_LIST_ERROR)),
                ("nova.isolation", "microvm") => nova_labels.isolation = Some(Runtime::Microvm),
                ("nova.isolation", "container") => nova_labels.isolation = Some(Runtime::Container),
                ("nova.isolation", _) => return Err(ApiError::field(key, "expected microvm or container")),
                ("nova.nested", _) => nova_labels.is_nested = Some(value.parse().field(key)?),
                _ => return Err(ApiError::field(key, "unknown label: use nova.allow, nova.isolation or nova.nested")),
            }
        }

        Ok(nova_labels)
    }
}
