//! Parses the durations and kinds of isolation in flags.

use nova_proto::spec::Runtime;

/// An unknown kind of isolation.
#[derive(Debug, thiserror::Error)]
#[error("expected one of microvm, container")]
pub struct IsolationError;

/// Parses a duration such as `1m30s`, and returns it in milliseconds.
pub fn parse_millis(text: &str) -> Result<u64, humantime::DurationError> {
    let duration = humantime::parse_duration(text)?;
    Ok(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Parses `microvm` or `container`.
pub fn parse_isolation(text: &str) -> Result<Runtime, IsolationError> {
    match text {
        "microvm" => Ok(Runtime::Microvm),
        "container" => Ok(Runtime::Container),
        _ => Err(IsolationError),
    }
}
