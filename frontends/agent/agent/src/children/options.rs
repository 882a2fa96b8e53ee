//! Command-line options for child processes.

use std::str::FromStr;

use clap::Args;

/// Options for the lifetime and users of child processes.
#[derive(Debug, Clone, Default, Args)]
pub struct ChildOptions {
    /// Keep guests and supervisors running when the agent exits
    ///
    /// A restarted agent adopts them without interrupting their connections. Use `nova-agent stop` to stop everything.
    #[arg(long)]
    pub keep: bool,
    /// UID range for running each pod's VMM as a separate user
    ///
    /// Isolates each VMM from other pods and from the node. The same numbers are used as GIDs. Any other process
    /// running as one of these users is killed. Requires root.
    #[arg(long, value_name = "FIRST-LAST")]
    pub vmm_users: Option<IdRange>,
}

/// An inclusive range of IDs reserved for the agent, written as `70000-70999`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdRange {
    pub first: u32,
    pub last: u32,
}

impl IdRange {
    pub fn contains(&self, id: u32) -> bool {
        (self.first..=self.last).contains(&id)
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Returns the first free ID after `last_allocated`, wrapping around, so that IDs are reused as late as possible.
    pub(crate) fn next_free(&self, last_allocated: Option<u32>, is_taken: impl Fn(u32) -> bool) -> Option<u32> {
        let start = match last_allocated {
            Some(last) if self.contains(last) && last < self.last => last + 1,
            _ => self.first,
        };
        (start..=self.last).chain(self.first..start).find(|id| !is_taken(*id))
    }
}

/// The text is not a usable [`IdRange`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a range such as 70000-70999 that does not include 0 (root)")]
pub struct ParseIdRangeError;

impl FromStr for IdRange {
    type Err = ParseIdRangeError;

    fn from_str(text: &str) -> Result<Self, ParseIdRangeError> {
        let (first, last) = text.split_once('-').ok_or(ParseIdRangeError)?;
        let first: u32 = first.parse().map_err(|_| ParseIdRangeError)?;
        let last: u32 = last.parse().map_err(|_| ParseIdRangeError)?;

        if first == 0 || first > last || last == u32::MAX {
            return Err(ParseIdRangeError);
        }
        Ok(Self { first, last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_root_and_malformed_ranges() {
        assert_eq!("5-7".parse::<IdRange>(), Ok(IdRange { first: 5, last: 7 }));
        for invalid in ["", "5", "7-5", "0-5", "5-4294967295", "a-b", "-5"] {
            assert!(invalid.parse::<IdRange>().is_err(), "{invalid:?}");
        }
    }
}
