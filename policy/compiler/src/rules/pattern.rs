//! Containment and intersection of path patterns.

use std::fmt;

use nova_engine::condition::RuleEntry;
use nova_engine::path::pattern::segments_match;

/// A path pattern in uniform segment form. The request target `*` has no segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pattern {
    segments: Vec<String>,
    /// Whether at least one more arbitrary segment must follow.
    is_prefix: bool,
}

impl Pattern {
    /// Returns the patterns of a rule. Those of a rule without an `http` block match every request target.
    pub(crate) fn all_of(rule: &RuleEntry) -> Vec<Self> {
        let new = |segments, is_prefix| Self { segments, is_prefix };
        if rule.l4 {
            return vec![new(Vec::new(), true), new(Vec::new(), false)];
        }

        let split = |path: &str| path.split('/').skip(1).map(str::to_owned).collect();
        let exact = rule.exact.keys().map(|path| new(split(path), false));
        let prefixes = rule.prefix.iter().map(|prefix| new(split(prefix.strip_suffix('/').unwrap_or(prefix)), true));
        let segments = rule.segs.iter().map(|segments| new(segments.clone(), false));
        let segment_prefixes = rule.segs_prefix.iter().map(|segments| new(segments.clone(), true));
        exact.chain(prefixes).chain(segments).chain(segment_prefixes).collect()
    }

    pub(crate) fn is_asterisk(&self) -> bool {
        self.min_length() == 0
    }

    pub(crate) fn is_wildcard(&self) -> bool {
        self.is_prefix || self.segments.iter().any(|segment| segment == "*")
    }

    /// Returns whether this matches every path that `other` does.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        (self.is_prefix || !other.is_prefix)
            && self.allows_length(other.min_length())
            && self.segments.iter().zip(&other.segments).all(|(own, theirs)| segment_covers(own, theirs))
    }

    /// Returns whether some path matches both patterns.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let mut pairs = self.segments.iter().zip(&other.segments);
        (self.allows_length(other.min_length()) || other.allows_length(self.min_length()))
            && pairs.all(|(own, theirs)| segment_covers(own, theirs) || segment_covers(theirs, own))
    }

    fn min_length(&self) -> usize {
        self.segments.len() + usize::from(self.is_prefix)
    }

    fn allows_length(&self, length: usize) -> bool {
        if self.is_prefix { length >= self.min_length() } else { length == self.min_length() }
    }
}

fn segment_covers(own: &String, other: &str) -> bool {
    own == other || (own == "*" && segments_match(std::slice::from_ref(own), &format!("/{other}"), false))
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for segment in &self.segments {
            write!(f, "/{segment}")?;
        }

        match (self.is_prefix, self.segments.is_empty()) {
            (true, _) => f.write_str("/**"),
            (false, true) => f.write_str("*"),
            (false, false) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use nova_engine::path::pattern::PathPattern;

    use super::*;

    fn pattern(text: &str) -> Pattern {
        let mut rule = RuleEntry::default();
        rule.add_path(PathPattern::parse(text).expect(text));
        Pattern::all_of(&rule).remove(0)
    }

    #[test]
    fn agrees_with_path_matching() {
        let exact = ["*", "/", "/a", "/a/", "/a/b", "/a;v/b"];
        let prefixes = ["/**", "/a/**", "/a/b/**"];
        let wildcards = ["/*", "/*/*", "/a/*", "/*/b", "/*/**", "/a/*/c", "/*/b/**", "/a/*/c/**"];
        let patterns = [&exact[..], &prefixes, &wildcards].concat();

        let mut probes = vec!["*".to_owned()];
        let mut level = vec![String::new()];
        for _ in 0..4 {
            let extend = |path: &String| ["", "a", "b", "c", "a;v"].map(|segment| format!("{path}/{segment}"));
            level = level.iter().flat_map(extend).collect();
            probes.extend(level.clone());
        }

        for &left in &patterns {
            assert_eq!(pattern(left).to_string(), left);
            for &right in &patterns {
                let own = PathPattern::parse(left).unwrap();
                let other = PathPattern::parse(right).unwrap();
                let results: Vec<bool> =
                    probes.iter().filter(|path| other.matches(path)).map(|path| own.matches(path)).collect();
                assert_eq!(pattern(left).overlaps(&pattern(right)), results.contains(&true), "{left} {right}");
                assert_eq!(pattern(left).covers(&pattern(right)), !results.contains(&false), "{left} {right}");
            }
        }
    }
}
