//! Validates the order of a `SyncEndpoints` stream: a snapshot comes first, and revisions increase or stay 0.

/// A protocol violation. The supervisor closes the stream and reconnects, keeping its current endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    #[error("the stream does not start with a snapshot")]
    NoSnapshot,
    #[error("revision {got} follows {last}; revisions must increase within a stream, or always be 0")]
    Revision { last: u64, got: u64 },
    /// The operation is missing or unknown to this build. Continuing would silently lose an update.
    #[error("revision {0} has no operation known to this version; upgrade the supervisor")]
    NoOperation(u64),
}

/// Tracks the last revision of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamValidator {
    last: Option<u64>,
}

impl StreamValidator {
    /// Returns whether the next update is the stream's first.
    pub(crate) fn is_at_start(&self) -> bool {
        self.last.is_none()
    }

    /// Validates the next update, failing if the first is not a snapshot or the revision does not increase.
    pub(crate) fn check(&mut self, revision: u64, is_snapshot: bool) -> Result<(), StreamError> {
        match self.last {
            None if !is_snapshot => return Err(StreamError::NoSnapshot),
            // The agent may not use revisions.
            Some(0) => {}
            Some(last) if revision <= last => return Err(StreamError::Revision { last, got: revision }),
            _ => {}
        }
        self.last = Some(revision);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_delta_before_snapshot() {
        assert_eq!(StreamValidator::default().check(1, false), Err(StreamError::NoSnapshot));
    }

    #[test]
    fn accepts_zero_until_revisions_start() {
        let mut validator = StreamValidator::default();
        validator.check(0, true).unwrap();
        validator.check(0, false).unwrap();
        validator.check(1, false).unwrap();
        assert_eq!(validator.check(0, false), Err(StreamError::Revision { last: 1, got: 0 }));
    }

    #[test]
    fn rejects_non_increasing_revision() {
        let mut validator = StreamValidator::default();
        validator.check(5, true).unwrap();
        validator.check(6, false).unwrap();
        assert_eq!(validator.check(6, false), Err(StreamError::Revision { last: 6, got: 6 }));
        assert_eq!(validator.check(4, true), Err(StreamError::Revision { last: 6, got: 4 }));
        validator.check(9, true).unwrap();
    }
}
