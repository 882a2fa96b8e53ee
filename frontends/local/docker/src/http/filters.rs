//! The `filters` parameter of lists and events.

use std::collections::{BTreeMap, HashMap};

use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;

/// Bound the memory for patterns, which compile to far more than their length.
const MAX_VALUES: usize = 256;
const MAX_REGEX_BYTES: usize = 64 << 10;

/// The accepted values of each filter. An object must pass all filters.
pub(crate) struct Filters {
    values: BTreeMap<String, Vec<String>>,
    names: Vec<Regex>,
}

/// Docker's two encodings of a filter.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

/// An invalid `filters` parameter.
#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    #[error("{key:?} is not supported: use {supported}")]
    Unsupported { key: String, supported: String },
    #[error("{key:?} has more than {MAX_VALUES} values: use several requests")]
    TooManyValues { key: String },
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Pattern(#[from] regex::Error),
}

impl Filters {
    /// Fails for a filter that is not `supported`, since clients delete the objects that a list returns.
    pub(super) fn parse(json: &str, supported: &[&str]) -> Result<Self, FilterError> {
        let mut values = BTreeMap::new();
        for (key, list) in serde_json::from_str::<BTreeMap<String, Values>>(json)? {
            if !supported.contains(&key.as_str()) {
                return Err(FilterError::Unsupported { key, supported: supported.join(", ") });
            }

            let list = match list {
                Values::List(list) => list,
                Values::Set(set) => set.into_keys().collect(),
            };
            if list.len() > MAX_VALUES {
                return Err(FilterError::TooManyValues { key });
            }

            values.insert(key, list);
        }

        let names = values
            .get("name")
            .into_iter()
            .flatten()
            .map(|pattern| RegexBuilder::new(pattern).unicode(false).size_limit(MAX_REGEX_BYTES).build());
        Ok(Self { names: names.collect::<Result<_, _>>()?, values })
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        !self.get(key).is_empty()
    }

    /// Returns whether the filter is absent, or one of its values satisfies `accepts`.
    pub(crate) fn matches(&self, key: &str, accepts: impl Fn(&str) -> bool) -> bool {
        !self.has(key) || self.get(key).iter().any(|value| accepts(value))
    }

    pub(crate) fn matches_value(&self, key: &str, actual: &str) -> bool {
        self.matches(key, |value| value == actual)
    }

    pub(crate) fn matches_flag(&self, key: &str, actual: bool) -> bool {
        self.matches(key, |value| matches!(value, "true" | "1") == actual)
    }

    pub(crate) fn matches_name(&self, name: &str) -> bool {
        self.names.is_empty() || self.names.iter().any(|pattern| pattern.is_match(name.as_bytes()))
    }

    /// Returns whether `labels` have every `KEY` and `KEY=VALUE` of the `label` filter.
    pub(crate) fn matches_labels(&self, labels: &HashMap<String, String>) -> bool {
        self.get("label").iter().all(|required| match required.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|actual| actual == value),
            None => labels.contains_key(required),
        })
    }

    fn get(&self, key: &str) -> &[String] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }
}
