//! Section and key lookup with source locations.
//!
//! An invalid value does not stop parsing: the error is recorded and the rest of the file is still checked.
//! [`Document::finish`] returns all recorded errors.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::value::{self, InvalidValueError};
use crate::files;
use crate::report::{self, Diagnostic, Report};
use crate::spelling::nearest;

/// Configuration files are small, so anything larger is the wrong file.
const MAX_FILE_SIZE: u64 = 1024 * 1024;

/// Reads a configuration file into a string.
///
/// # Errors
/// Fails if the file is unreadable, larger than 1 MiB, or not valid text.
pub fn read(path: &Path) -> Result<String, Report> {
    let file = path.display().to_string();
    let bytes = files::read(path, MAX_FILE_SIZE).map_err(|error| {
        let message = format!("cannot be read: {error}");
        let remedy = "specify a configuration file that this user can read".to_owned();
        let diagnostic =
            Diagnostic { file: file.clone(), line: 0, column: 0, subject: String::new(), message, remedy, code: None };
        Report { problems: vec![diagnostic] }
    })?;
    report::decode_utf8(&file, &bytes).map(str::to_owned)
}

/// A parsed TOML file and the diagnostics collected for it so far.
pub struct Document<'a> {
    file: &'a Path,
    text: &'a str,
    root: Spanned<DeTable<'a>>,
    diagnostics: RefCell<Vec<(usize, Diagnostic)>>,
    /// Lines with syntax errors. The parser's recovery is a guess, so further diagnostics on these lines are
    /// suppressed.
    invalid_lines: BTreeSet<usize>,
}

impl<'a> Document<'a> {
    /// Parses `text`, the contents of `file`. Syntax errors are recorded and parsing continues.
    pub fn new(text: &'a str, file: &'a Path) -> Self {
        let (root, errors) = DeTable::parse_recoverable(text);
        let mut document = Self { file, text, root, diagnostics: RefCell::default(), invalid_lines: BTreeSet::new() };
        for error in errors {
            let offset = error.span().map_or(0, |span| span.start);
            let message = format!("invalid TOML: {}", error.message().replace('\n', ", "));
            let remedy = "use key = value under a [section], with strings in quotes";
            document.report(offset, "", InvalidValueError::new(message, remedy));
            let (line, _) = document.line_and_column(offset);
            document.invalid_lines.insert(line);
        }

        document
    }

    /// Returns a required section. If it is missing, only the section is reported, not each of its keys.
    pub fn section<'d>(&'d self, name: &'static str) -> Section<'d> {
        let section = self.optional_section(name);
        if section.table.is_none() && !self.root.get_ref().contains_key(name) {
            self.report_missing(0, name, &format!("add a section [{name}]"));
        }
        section
    }

    /// Returns an optional section.
    pub fn optional_section<'d>(&'d self, name: &'static str) -> Section<'d> {
        let entry = self.root.get_ref().get_key_value(name);
        let span = entry.map_or(0..0, |(key, _)| key.span());
        let table = entry.and_then(|(_, value)| {
            let table = value.get_ref().as_table();
            if table.is_none() {
                let remedy = format!("write [{name}] on its own line");
                self.report(span.start, name, InvalidValueError::new("must be a section", remedy));
            }
            table
        });
        Section { document: self, name, span, table, known_keys: Vec::new() }
    }

    /// Returns each table of the array `[[name]]` as a section.
    pub fn tables<'d>(&'d self, name: &'static str) -> Vec<Section<'d>> {
        let Some((key, value)) = self.root.get_ref().get_key_value(name) else { return Vec::new() };
        let remedy = || format!("write [[{name}]] on its own line, followed by the keys of one entry");
        let Some(list) = value.get_ref().as_array() else {
            self.report(key.span().start, name, InvalidValueError::new("must be a list of tables", remedy()));
            return Vec::new();
        };

        let section = |item: &'d Spanned<DeValue<'d>>| {
            let table = item.get_ref().as_table();
            if table.is_none() {
                self.report(item.span().start, name, InvalidValueError::new("must be a list of tables", remedy()));
            }
            Section { document: self, name, span: item.span(), table, known_keys: Vec::new() }
        };
        list.iter().map(section).collect()
    }

    /// Returns `true` if `section` contains `key`, whether or not its value is valid.
    pub fn section_has(&self, section: &str, key: &str) -> bool {
        let table = self.root.get_ref().get(section).and_then(|value| value.get_ref().as_table());
        table.is_some_and(|table| table.contains_key(key))
    }

    /// Reports every top-level name that is not in `known`.
    pub fn deny_unknown_sections(&self, known: &[&str]) {
        for (key, _) in self.root.get_ref() {
            if !known.contains(&key.get_ref().as_ref()) {
                self.report_unknown(key.span().start, key.get_ref(), "section", known, key.get_ref());
            }
        }
    }

    /// Completes validation. Fails with all recorded diagnostics in file order, if there are any.
    pub fn finish(self) -> Result<(), Report> {
        let mut diagnostics = self.diagnostics.into_inner();
        diagnostics.sort_by_key(|(offset, _)| *offset);
        Report { problems: diagnostics.into_iter().map(|(_, diagnostic)| diagnostic).collect() }.into_result()
    }

    fn report(&self, offset: usize, key: &str, error: InvalidValueError) {
        let (line, column) = self.line_and_column(offset);
        if self.invalid_lines.contains(&line) {
            return;
        }

        let InvalidValueError { message, remedy } = error;
        let file = self.file.display().to_string();
        let diagnostic = Diagnostic { file, line, column, subject: key.to_owned(), message, remedy, code: None };
        self.diagnostics.borrow_mut().push((offset, diagnostic));
    }

    /// Reports a missing key, unless the file has syntax errors that might be hiding it.
    fn report_missing(&self, offset: usize, key: &str, remedy: &str) {
        if self.invalid_lines.is_empty() {
            self.report(offset, key, InvalidValueError::new("is missing", remedy));
        }
    }

    fn report_unknown(&self, offset: usize, key: &str, kind: &str, known: &[&str], unknown_name: &str) {
        let remedy = match nearest(unknown_name, known) {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => format!("remove it; expected one of: {}", known.join(", ")),
        };
        self.report(offset, key, InvalidValueError::new(format!("unknown {kind}"), remedy));
    }

    fn line_and_column(&self, offset: usize) -> (usize, usize) {
        let before = self.text.get(..offset).unwrap_or(self.text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        let column = before.get(line_start..).unwrap_or_default().chars().count() + 1;
        (before.matches('\n').count() + 1, column)
    }
}

/// A section of a [`Document`]. Every key that is looked up counts as known; [`Section::finish`] reports the rest.
pub struct Section<'d> {
    document: &'d Document<'d>,
    name: &'static str,
    span: Range<usize>,
    table: Option<&'d DeTable<'d>>,
    known_keys: Vec<&'static str>,
}

impl<'d> Section<'d> {
    /// Returns `true` if the file contains this section.
    pub fn is_present(&self) -> bool {
        self.table.is_some()
    }

    /// Parses a required key. If it is missing, reports that with `remedy`.
    pub fn required<T>(&mut self, key: &'static str, parse: impl Parse<T>, remedy: &str) -> Option<T> {
        if self.table.is_some() && self.find(key).is_none() {
            let name = format!("{}.{key}", self.name);
            self.document.report_missing(self.span.start, &name, remedy);
        }
        self.optional(key, parse)
    }

    /// Parses an optional key. Returns `None` if it is absent or invalid.
    pub fn optional<T>(&mut self, key: &'static str, parse: impl Parse<T>) -> Option<T> {
        self.known_keys.push(key);
        let (_, value) = self.find(key)?;
        let report = |error| self.document.report(value.span().start, &format!("{}.{key}", self.name), error);
        parse(value.get_ref()).map_err(report).ok()
    }

    /// Parses a list, reporting each invalid item separately.
    pub fn list<T>(&mut self, key: &'static str, parse: impl Parse<T>) -> Vec<T> {
        self.known_keys.push(key);
        let Some((_, value)) = self.find(key) else { return Vec::new() };
        let name = format!("{}.{key}", self.name);
        self.items(&name, value, &parse)
    }

    /// Parses a table that maps each name to a single value or a list of values.
    pub fn table_of_lists<T>(&mut self, key: &'static str, parse: impl Parse<T>) -> Vec<(String, Vec<T>)> {
        self.known_keys.push(key);
        let Some((_, value)) = self.find(key) else { return Vec::new() };
        let name = format!("{}.{key}", self.name);
        let Some(table) = value.get_ref().as_table() else {
            let remedy = format!("write [{name}] followed by one line per name");
            self.document.report(value.span().start, &name, InvalidValueError::new("must be a table", remedy));
            return Vec::new();
        };

        let entry = |(key, value): (&Spanned<_>, &'d Spanned<DeValue<'d>>)| {
            let key: &toml::de::DeString<'_> = key.get_ref();
            (key.to_string(), self.items(&format!("{name}.{key}"), value, &parse))
        };
        table.iter().map(entry).collect()
    }

    /// Reports an error at `key`, or at the section header if the key is absent.
    pub fn reject(&self, key: &str, message: impl Into<String>, remedy: impl Into<String>) {
        let offset = self.find(key).map_or(self.span.start, |(key, _)| key.span().start);
        let name = if key.is_empty() { self.name.to_owned() } else { format!("{}.{key}", self.name) };
        self.document.report(offset, &name, InvalidValueError::new(message, remedy));
    }

    /// Returns `true` if the section contains `key`, whether or not its value is valid.
    pub fn has(&self, key: &str) -> bool {
        self.find(key).is_some()
    }

    /// Marks `keys` as known without parsing them, for keys that depend on another invalid value.
    pub fn ignore(&mut self, keys: &[&'static str]) {
        self.known_keys.extend(keys);
    }

    /// Reports each of `keys` that is present as requiring the setting `choice`.
    pub fn reject_without(&mut self, keys: &[&'static str], choice: &str) {
        for key in keys {
            self.known_keys.push(key);
            if self.find(key).is_some() {
                self.reject(key, format!("has no effect without {choice}"), format!("remove it, or set {choice}"));
            }
        }
    }

    /// Resolves `path` relative to the configuration file's directory.
    pub fn path(&self, path: PathBuf) -> PathBuf {
        self.document.file.parent().map_or(path.clone(), |dir| dir.join(path))
    }

    /// Parses a required path and resolves it like [`Self::path`].
    pub fn file(&mut self, key: &'static str, remedy: &str) -> Option<PathBuf> {
        self.required(key, value::path, remedy).map(|path| self.path(path))
    }

    /// Parses an optional path and resolves it like [`Self::path`].
    pub fn optional_file(&mut self, key: &'static str) -> Option<PathBuf> {
        self.optional(key, value::path).map(|path| self.path(path))
    }

    /// Returns `path` if it is short enough for a Unix socket; otherwise reports an error at `key`.
    pub fn check_socket_path(&self, key: &str, path: PathBuf) -> Option<PathBuf> {
        value::check_socket_path(&path).map_err(|error| self.reject(key, error.message, error.remedy)).ok()?;
        Some(path)
    }

    /// Reports every key that was never looked up as unknown.
    pub fn finish(self) {
        for (key, _) in self.table.into_iter().flatten() {
            let key_name = key.get_ref().as_ref();
            if !self.known_keys.contains(&key_name) {
                let name = format!("{}.{key_name}", self.name);
                self.document.report_unknown(key.span().start, &name, "key", &self.known_keys, key_name);
            }
        }
    }

    fn find(&self, key: &str) -> Option<(&'d Spanned<toml::de::DeString<'d>>, &'d Spanned<DeValue<'d>>)> {
        self.table?.get_key_value(key)
    }

    fn items<T>(&self, name: &str, value: &'d Spanned<DeValue<'d>>, parse: &impl Parse<T>) -> Vec<T> {
        let items = match value.get_ref() {
            DeValue::Array(array) => &array[..],
            _ => std::slice::from_ref(value),
        };

        let parse_one = |item: &Spanned<DeValue<'d>>| {
            parse(item.get_ref()).map_err(|error| self.document.report(item.span().start, name, error)).ok()
        };
        items.iter().filter_map(parse_one).collect()
    }
}

/// A function that converts a TOML value to a `T`.
pub trait Parse<T>: Fn(&DeValue<'_>) -> Result<T, InvalidValueError> {}

impl<T, F: Fn(&DeValue<'_>) -> Result<T, InvalidValueError>> Parse<T> for F {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_path_of_missing_file() {
        let text = read(Path::new("/nonexistent/daemon.toml")).unwrap_err().to_string();
        assert!(text.starts_with("/nonexistent/daemon.toml: cannot be read"), "{text}");
    }
}
