//! The labels with which a request narrows the ceiling.

use nova_local::{grant, rules};
use nova_proto::local::{Grant, Labels};
use nova_proto::spec::Runtime;

use crate::error::{ApiError, FieldContext, Result};

/// Each grant is compiled for a supervisor that other workloads share.
const MAX_GRANTS: usize = 64;

/// The `nova.*` labels of a container or a build. An absent one leaves the ceiling as it is.
#[derive(Default)]
pub(crate) struct Narrowing {
    pub(crate) grants: Option<Vec<Grant>>,
    pub(crate) isolation: Option<Runtime>,
    pub(crate) is_nested: Option<bool>,
}

impl Narrowing {
    /// Parses the labels. A misspelled one is an error, since it would leave the container with more access.
    pub(crate) fn parse(labels: &Labels) -> Result<Self> {
        let mut narrowing = Self::default();
        for (key, value) in labels.iter().filter(|(key, _)| key.to_ascii_lowercase().starts_with("nova.")) {
            match (key.as_str(), value.as_str()) {
                ("nova.allow", _) => narrowing.grants = Some(parse_grants(value).field(key)?),
                ("nova.isolation", "microvm") => narrowing.isolation = Some(Runtime::Microvm),
                ("nova.isolation", "container") => narrowing.isolation = Some(Runtime::Container),
                ("nova.isolation", _) => return Err(ApiError::field(key, "expected microvm or container")),
                ("nova.nested", _) => narrowing.is_nested = Some(value.parse().field(key)?),
                _ => return Err(ApiError::field(key, "unknown label: use nova.allow, nova.isolation or nova.nested")),
            }
        }

        Ok(narrowing)
    }
}

fn parse_grants(list: &str) -> anyhow::Result<Vec<Grant>> {
    let mut grants = Vec::new();
    for text in list.split([';', '\n']).filter(|text| !text.trim().is_empty()) {
        anyhow::ensure!(grants.len() < MAX_GRANTS, "more than {MAX_GRANTS} grants: use wildcards");

        let grant = grant::parse(text)?;
        rules::check_grant(&grant)?;
        grants.push(grant);
    }

    Ok(grants)
}
