//! Selects lines without parsing them, since a search skips nearly all of a large log.

use std::str::FromStr;

/// A string field by which records are searched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Field {
    Time,
    /// The ID of a network record.
    DecisionId,
    /// The ID of a syscall record.
    Id,
    CallId,
    Direction,
    Phase,
    Workload,
    PodUid,
    Peer,
    DestHost,
    Verdict,
}

impl Field {
    /// Returns the field's key in a record.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the field's value in `line`. Escapes in the value are not supported.
    ///
    /// A guest cannot forge a match, because quotes inside JSON strings are escaped.
    pub fn peek(self, line: &str) -> Option<&str> {
        let (_, rest) = line.split_once(&format!("\"{}\":\"", self.name()))?;
        rest.split_once('"').map(|(value, _)| value)
    }

    /// Like [`Field::peek`], for a field that holds a label. Returns `None` for an unknown one.
    pub fn peek_code<T: FromStr>(self, line: &str) -> Option<T> {
        self.peek(line)?.parse().ok()
    }
}
