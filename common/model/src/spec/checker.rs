//! Collects validation errors, each with the path of its field.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use nova_daemon::report::InvalidFieldError;

use crate::yaml::MAX_KEYS;

/// Maximum length of a string value, in bytes.
pub(super) const MAX_TEXT_LEN: usize = 4096;
/// Limits on the errors of one spec, which quote their input and are sent to the controller.
const MAX_ERRORS: usize = 200;
const MAX_MESSAGE_CHARS: usize = 2_000;

/// All errors in one spec, displayed as `ports[0].mode: message (remedy: ...); ...`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct SpecError(pub(crate) Vec<FieldError>);

/// An error in one field of a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldError {
    pub(crate) path: Vec<Segment>,
    pub(crate) message: String,
    /// The problem, for callers that have their own name for the field.
    pub cause: String,
    /// The way to correct it.
    pub remedy: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Segment {
    Key(&'static str),
    Index(usize),
    /// A user-chosen map key. It is not displayed, because the message quotes it.
    Entry(String),
}

/// Checks values and continues after an error. A `key` names a field of the current value, or the value itself if it is
/// empty or the key of the enclosing list or map.
#[derive(Default)]
pub(crate) struct Checker {
    path: Vec<Segment>,
    pub(crate) errors: Vec<FieldError>,
}

impl SpecError {
    /// Returns the individual errors.
    pub fn fields(&self) -> &[FieldError] {
        &self.0
    }
}

impl FieldError {
    /// Returns whether the field is the one that `keys` lead to, or a part of it.
    pub fn is_within(&self, keys: &[&'static str]) -> bool {
        let prefix: Vec<_> = keys.iter().copied().map(Segment::Key).collect();
        self.path.starts_with(&prefix)
    }
}

impl Checker {
    pub(super) fn finish<T>(self, value: Option<T>) -> Result<T, SpecError> {
        match value {
            Some(value) if self.errors.is_empty() => Ok(value),
            _ => Err(SpecError(self.errors)),
        }
    }

    pub(super) fn fail(&mut self, key: &'static str, message: impl AsRef<str>, remedy: impl Into<String>) {
        self.fail_with_cause(key, message.as_ref(), message.as_ref(), remedy);
    }

    /// Like [`Self::fail`], for a `message` that names the key. `cause` says the same without it.
    fn fail_with_cause(&mut self, key: &'static str, message: &str, cause: &str, remedy: impl Into<String>) {
        if self.errors.len() < MAX_ERRORS {
            let child = Some(Segment::Key(key)).filter(|child| !key.is_empty() && !self.path.contains(child));
            let path = self.path.iter().cloned().chain(child).collect();
            let message = message.chars().take(MAX_MESSAGE_CHARS).collect();
            let cause = cause.chars().take(MAX_MESSAGE_CHARS).collect();
            self.errors.push(FieldError { path, message, cause, remedy: remedy.into() });
        }
    }

    pub(super) fn report(&mut self, key: &'static str, errors: impl IntoIterator<Item = InvalidFieldError>) {
        for error in errors {
            self.fail(key, error.message, error.remedy);
        }
    }

    pub(super) fn within<T>(&mut self, segment: Segment, check: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(segment);
        let value = check(self);
        self.path.pop();
        value
    }

    /// Checks a list of at most `max` items. `check` also receives the earlier valid items.
    pub(super) fn list<S, T>(
        &mut self,
        key: &'static str,
        items: &[S],
        max: usize,
        mut check: impl FnMut(&mut Self, &S, &[T]) -> Option<T>,
    ) -> Vec<T> {
        let mut valid = Vec::new();
        let items = if self.count(key, items.len(), max) { items } else { &[] };
        for (index, item) in items.iter().enumerate() {
            let check = |checker: &mut Self| checker.within(Segment::Index(index), |c| check(c, item, &valid));
            let item = self.within(Segment::Key(key), check);
            valid.extend(item);
        }

        valid
    }

    /// Checks a map whose values have at most `max_len` bytes.
    pub(super) fn entries(
        &mut self,
        key: &'static str,
        map: &BTreeMap<String, String>,
        max_len: usize,
        check: impl Fn(&str, &str) -> Option<InvalidFieldError>,
    ) {
        self.count(key, map.len(), MAX_KEYS);
        self.within(Segment::Key(key), |c| {
            for (name, value) in map {
                c.within(Segment::Entry(name.clone()), |c| {
                    let error = c.text(key, value, max_len).and_then(|value| check(name, value));
                    c.report("", error);
                });
            }
        });
    }

    pub(super) fn count(&mut self, key: &'static str, count: usize, max: usize) -> bool {
        if count > max {
            let cause = format!("{count} items");
            self.fail_with_cause(key, &format!("{key} has {cause}"), &cause, format!("at most {max} are allowed"));
        }
        count <= max
    }

    pub(super) fn text<'a>(&mut self, key: &'static str, text: &'a str, max: usize) -> Option<&'a str> {
        if text.len() > max {
            let cause = format!("{} bytes long", text.len());
            self.fail_with_cause(key, &format!("{key} is {cause}"), &cause, format!("at most {max} bytes"));
        }
        (text.len() <= max).then_some(text)
    }

    /// Converts a non-empty string with `parse`, whose error becomes the message.
    pub(super) fn parse<'a, T, E: fmt::Display>(
        &mut self,
        key: &'static str,
        text: &'a str,
        remedy: &str,
        parse: impl FnOnce(&'a str) -> Result<T, E>,
    ) -> Option<T> {
        match parse(self.text(key, text, MAX_TEXT_LEN)?) {
            _ if text.is_empty() => {
                self.fail_with_cause(key, &format!("key {key:?} is missing or empty"), "the value is empty", remedy)
            }
            Ok(value) => return Some(value),
            Err(error) => self.fail_with_cause(key, &format!("{key}: {error}"), &error.to_string(), remedy),
        }
        None
    }

    pub(super) fn choice<T: Copy>(&mut self, key: &'static str, text: &str, choices: &[(&str, T)]) -> Option<T> {
        let chosen = choices.iter().find(|(keyword, _)| *keyword == text);
        if chosen.is_none() {
            let known: Vec<&str> = choices.iter().map(|(keyword, _)| *keyword).collect();
            let problem = if text.is_empty() { "is missing".to_owned() } else { format!("{text:?} is not known") };
            self.fail(key, format!("{key} {problem}"), format!("write one of: {}", known.join(", ")));
        }
        chosen.map(|(_, value)| *value)
    }

    pub(super) fn number<T: TryFrom<u64>>(
        &mut self,
        key: &'static str,
        value: u64,
        range: RangeInclusive<u64>,
    ) -> Option<T> {
        let number = if range.contains(&value) { T::try_from(value).ok() } else { None };
        if number.is_none() {
            let remedy = format!("write a whole number from {} to {}", range.start(), range.end());
            let cause = format!("\"{value}\" is not in range");
            self.fail_with_cause(key, &format!("{key} {cause}"), &cause, remedy);
        }
        number
    }

    pub(super) fn port(&mut self, key: &'static str, value: u64) -> Option<u16> {
        if value == 0 {
            self.fail(key, format!("key {key:?} is missing or 0"), "write a whole number from 1 to 65535");
            return None;
        }
        self.number(key, value, 1..=65535)
    }
}

impl From<InvalidFieldError> for SpecError {
    fn from(InvalidFieldError { key, message, remedy }: InvalidFieldError) -> Self {
        Self(vec![FieldError { path: vec![Segment::Key(key)], cause: message.clone(), message, remedy }])
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (depth, segment) in self.path.iter().enumerate() {
            match segment {
                Segment::Key(key) => write!(f, "{}{key}", if depth == 0 { "" } else { "." })?,
                Segment::Index(index) => write!(f, "[{index}]")?,
                Segment::Entry(_) => {}
            }
        }
        write!(f, "{}{} (remedy: {})", if self.path.is_empty() { "" } else { ": " }, self.message, self.remedy)
    }
}
