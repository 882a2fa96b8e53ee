//! The audit budget of each workload, which the node takes from the environment of the command that starts it.

use std::ops::RangeInclusive;

use crate::compat::parse_size;
use crate::home::{Home, StateError, write_private};

/// Sets the supervisors' `[audit] bytes_per_hour`, as a size such as `2g`.
pub const VARIABLE: &str = "NOVA_AUDIT_BYTES_PER_HOUR";
/// From `1m` to `100t`, which is within the supervisor's own range.
const RANGE: RangeInclusive<u64> = 1 << 20..=100 << 40;
const RECORD: &str = "node/audit-budget.json";

/// A failure to take the audit budget from the environment.
#[derive(Debug, thiserror::Error)]
pub enum AuditBudgetError {
    #[error("cannot use {VARIABLE}={0:?}: set it to a size from 1m to 100t, such as 2g, or unset it")]
    Invalid(String),
    #[error(transparent)]
    State(#[from] StateError),
}

/// Returns the bytes per hour that the environment of this process sets.
///
/// # Errors
/// Fails if the value is not a size, or is out of range.
pub fn from_env() -> Result<Option<u64>, AuditBudgetError> {
    let value = std::env::var_os(VARIABLE).unwrap_or_default();
    if value.is_empty() {
        return Ok(None);
    }

    let text = value.to_string_lossy();
    match parse_size(&text) {
        Ok(bytes) if RANGE.contains(&bytes) => Ok(Some(bytes)),
        _ => Err(AuditBudgetError::Invalid(text.into_owned())),
    }
}

/// Returns the bytes per hour with which the node was last started, or `None` for the default.
pub fn load(home: &Home) -> Result<Option<u64>, StateError> {
    home.read_json(RECORD)
}

/// Saves the setting of this process for a daemon that is about to start.
pub(crate) fn capture(home: &Home) -> Result<(), AuditBudgetError> {
    let json = serde_json::to_vec(&from_env()?).map_err(StateError::Json)?;
    write_private(&home.join(RECORD), &json)?;
    Ok(())
}
