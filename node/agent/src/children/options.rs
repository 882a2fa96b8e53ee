//! The part of the command line that is about children.

use std::str::FromStr;

use clap::Args;

/// Options for what becomes of guests and supervisors, and for whom VMMs run as.
#[derive(Debug, Clone, Default, Args)]
pub struct ChildOptions {
    /// Lets guests and supervisors outlive this agent: after a restart it finds them again, and their connections go on. `nova-agent
    /// stop` ends them all.
    #[arg(long)]
    pub keep: bool,
    /// Users for the VMMs of microVMs, each pod's its own, so that none can reach what belongs to another pod or to the node. Their
    /// groups have the same numbers. Nothing else may run as one of them: it would end. Needs root.
    #[arg(long, value_name = "FIRST-LAST")]
    pub vmm_users: Option<IdRange>,
}

/// Numbers of users and groups that belong to this agent. As text: `70000-70999`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdRange {
    /// The first.
    pub first: u32,
    /// The last.
    pub last: u32,
}

impl IdRange {
    /// Whether a number is one of them.
    #[must_use]
    pub fn contains(&self, id: u32) -> bool {
        (self.first..=self.last).contains(&id)
    }

    /// Whether another range has one of them.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// The first number that is not taken, looked for behind `last_given`, so that a user is used again as late as possible.
    pub(crate) fn next_free(&self, last_allocated: Option<u32>, is_taken: impl Fn(u32) -> bool) -> Option<u32> {
        let start =
            last_allocated.filter(|last| self.contains(*last) && *last < self.last).map_or(self.first, |last| last + 1);
        (start..=self.last).chain(self.first..start).find(|id| !is_taken(*id))
    }
}

impl FromStr for IdRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text.split_once('-').and_then(|(first, last)| Some((first.parse().ok()?, last.parse().ok()?)));
        let invalid = || "write the first and the last number, such as 70000-70999; 0 is root's".to_owned();
        let (first, last) =
            parsed.filter(|(first, last)| 0 < *first && first <= last && *last < u32::MAX).ok_or_else(invalid)?;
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
