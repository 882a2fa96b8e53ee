//! Sections and keys of the file, with their places. Reading a value never stops at a mistake: it is noted, and a
//! stand-in is used so that the rest of the file is looked at too. At the end, [`Document::finish`] gives all mistakes.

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

/// A configuration is a page of text; anything larger is the wrong file.
const MAX_FILE_SIZE: u64 = 1024 * 1024;

/// The text of a configuration file.
///
/// # Errors
/// Why it cannot be read, as a mistake with a remedy.
pub fn read(path: &Path) -> Result<String, Report> {
    let file = path.display().to_string();
    let bytes = files::read(path, MAX_FILE_SIZE).map_err(|error| {
        let message = format!("cannot be read: {error}");
        let remedy = "give the path of a configuration that this user may read".to_owned();
        let diagnostic = Diagnostic { file: file.clone(), line: 0, column: 0, subject: String::new(), message, remedy };
        Report { problems: vec![diagnostic] }
    })?;
    report::decode_utf8(&file, &bytes).map(str::to_owned)
}

/// The whole file, and the mistakes found in it so far.
pub struct Document<'a> {
    file: &'a Path,
    text: &'a str,
    root: Spanned<DeTable<'a>>,
    diagnostics: RefCell<Vec<(usize, Diagnostic)>>,
    /// Lines that are not TOML. What the parser made of them is a guess, so no further mistakes are reported there.
    invalid_lines: BTreeSet<usize>,
}

impl<'a> Document<'a> {
    /// Takes the text of `file` apart. Lines that are not TOML are mistakes, and the rest is read all the same.
    #[must_use]
    pub fn new(text: &'a str, file: &'a Path) -> Self {
        let (root, errors) = DeTable::parse_recoverable(text);
        let mut document = Self { file, text, root, diagnostics: RefCell::default(), invalid_lines: BTreeSet::new() };
        for error in errors {
            let offset = error.span().map_or(0, |span| span.start);
            let message = format!("this is not valid TOML: {}", error.message().replace('\n', ", "));
            document.report(offset, "", InvalidValueError::new(message, "write key = value under a [section], texts in quotes"));
            let (line, _) = document.line_and_column(offset);
            document.invalid_lines.insert(line);
        }
        document
    }

    /// A section that must be there. Missing: its keys are missing too, so only the section is reported.
    pub fn section<'d>(&'d self, name: &'static str) -> Section<'d> {
        let section = self.optional_section(name);
        if section.table.is_none() && !self.root.get_ref().contains_key(name) {
            self.report_missing(0, name, &format!("add a section [{name}]"));
        }
        section
    }

    /// A section that may be left out.
    pub fn optional_section<'d>(&'d self, name: &'static str) -> Section<'d> {
        let entry = self.root.get_ref().get_key_value(name);
        let span = entry.map_or(0..0, |(key, _)| key.span());
        let table = entry.and_then(|(_, value)| {
            let table = value.get_ref().as_table();
            if table.is_none() {
                self.report(span.start, name, InvalidValueError::new("must be a section", format!("write [{name}] on its own line")));
            }
            table
        });
        Section { document: self, name, span, table, known_keys: Vec::new() }
    }

    /// The tables of a list, each like a section.
    pub fn tables<'d>(&'d self, name: &'static str) -> Vec<Section<'d>> {
        let Some((key, value)) = self.root.get_ref().get_key_value(name) else { return Vec::new() };
        let remedy = || format!("write [[{name}]] on a line of its own, and below it the keys of one entry");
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

    /// Whether the file has a key, whatever its value.
    #[must_use]
    pub fn section_has(&self, section: &str, key: &str) -> bool {
        let table = self.root.get_ref().get(section).and_then(|value| value.get_ref().as_table());
        table.is_some_and(|table| table.contains_key(key))
    }

    /// Reports top-level names that are no section.
    pub fn deny_unknown_sections(&self, known: &[&str]) {
        for (key, _) in self.root.get_ref() {
            if !known.contains(&key.get_ref().as_ref()) {
                self.report_unknown(key.span().start, key.get_ref(), "section", known, key.get_ref());
            }
        }
    }

    /// The mistakes, in the order of the file.
    ///
    /// # Errors
    /// All of them, if there is any.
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
        let InvalidValueError { message: message, remedy } = error;
        let file = self.file.display().to_string();
        let diagnostic = Diagnostic { file, line, column, subject: key.to_owned(), message, remedy };
        self.diagnostics.borrow_mut().push((offset, diagnostic));
    }

    /// In a file that is not valid TOML a missing key may only be hidden behind the broken line.
    fn report_missing(&self, offset: usize, key: &str, remedy: &str) {
        if self.invalid_lines.is_empty() {
            self.report(offset, key, InvalidValueError::new("is missing", remedy));
        }
    }

    fn report_unknown(&self, offset: usize, key: &str, kind: &str, known: &[&str], unknown_name: &str) {
        let remedy = match nearest(unknown_name, known) {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => format!("remove it; known here: {}", known.join(", ")),
        };
        self.report(offset, key, InvalidValueError::new(format!("there is no such {kind}"), remedy));
    }

    fn line_and_column(&self, offset: usize) -> (usize, usize) {
        let before = self.text.get(..offset).unwrap_or(self.text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        let column = before.get(line_start..).unwrap_or_default().chars().count() + 1;
        (before.matches('\n').count() + 1, column)
    }
}

/// One section. Every key that is asked for counts as known; [`Section::finish`] reports the others.
pub struct Section<'d> {
    document: &'d Document<'d>,
    name: &'static str,
    span: Range<usize>,
    table: Option<&'d DeTable<'d>>,
    known_keys: Vec<&'static str>,
}

impl<'d> Section<'d> {
    /// Whether the file has it.
    #[must_use]
    pub fn is_present(&self) -> bool {
        self.table.is_some()
    }

    /// A value that must be there.
    pub fn required<T>(&mut self, key: &'static str, parse: impl Parse<T>, remedy: &str) -> Option<T> {
        if self.table.is_some() && self.find(key).is_none() {
            let name = format!("{}.{key}", self.name);
            self.document.report_missing(self.span.start, &name, remedy);
        }
        self.optional(key, parse)
    }

    /// A value that may be left out.
    pub fn optional<T>(&mut self, key: &'static str, parse: impl Parse<T>) -> Option<T> {
        self.known_keys.push(key);
        let (_, value) = self.find(key)?;
        match parse(value.get_ref()) {
            Ok(parsed) => Some(parsed),
            Err(error) => {
                self.document.report(value.span().start, &format!("{}.{key}", self.name), error);
                None
            }
        }
    }

    /// A list whose items are parsed, and reported, one by one.
    pub fn list<T>(&mut self, key: &'static str, parse: impl Parse<T>) -> Vec<T> {
        self.known_keys.push(key);
        let Some((_, value)) = self.find(key) else { return Vec::new() };
        let name = format!("{}.{key}", self.name);
        self.items(&name, value, &parse)
    }

    /// A table of names, each with one value or a list of them.
    pub fn table_of_lists<T>(&mut self, key: &'static str, parse: impl Parse<T>) -> Vec<(String, Vec<T>)> {
        self.known_keys.push(key);
        let Some((_, value)) = self.find(key) else { return Vec::new() };
        let name = format!("{}.{key}", self.name);
        let Some(table) = value.get_ref().as_table() else {
            let remedy = format!("write [{name}] and a line for each name");
            self.document.report(value.span().start, &name, InvalidValueError::new("must be a table", remedy));
            return Vec::new();
        };
        let entry = |(key, value): (&Spanned<_>, &'d Spanned<DeValue<'d>>)| {
            let key: &toml::de::DeString<'_> = key.get_ref();
            (key.to_string(), self.items(&format!("{name}.{key}"), value, &parse))
        };
        table.iter().map(entry).collect()
    }

    /// Reports a mistake about a key of this section, or about the section when the key is not there.
    pub fn reject(&self, key: &str, message: impl Into<String>, remedy: impl Into<String>) {
        let offset = self.find(key).map_or(self.span.start, |(key, _)| key.span().start);
        let name = if key.is_empty() { self.name.to_owned() } else { format!("{}.{key}", self.name) };
        self.document.report(offset, &name, InvalidValueError::new(message, remedy));
    }

    /// Whether the section has a key, whatever its value.
    #[must_use]
    pub fn has(&self, key: &str) -> bool {
        self.find(key).is_some()
    }

    /// Lets keys pass that only make sense once another mistake is corrected.
    pub fn ignore(&mut self, keys: &[&'static str]) {
        self.known_keys.extend(keys);
    }

    /// Refuses keys that mean nothing with the choice that was made.
    pub fn reject_without(&mut self, keys: &[&'static str], choice: &str) {
        for key in keys {
            self.known_keys.push(key);
            if self.find(key).is_some() {
                self.reject(key, format!("has no meaning without {choice}"), format!("remove it, or set {choice}"));
            }
        }
    }

    /// A path, relative to the file's folder.
    #[must_use]
    pub fn path(&self, path: PathBuf) -> PathBuf {
        self.document.file.parent().map_or(path.clone(), |dir| dir.join(path))
    }

    /// The path of a file that must be named.
    pub fn file(&mut self, key: &'static str, remedy: &str) -> Option<PathBuf> {
        self.required(key, value::path, remedy).map(|path| self.path(path))
    }

    /// The path of a file that may be named.
    pub fn optional_file(&mut self, key: &'static str) -> Option<PathBuf> {
        self.optional(key, value::path).map(|path| self.path(path))
    }

    /// `path`, if a Unix socket can have it.
    #[must_use]
    pub fn check_socket_path(&self, key: &str, path: PathBuf) -> Option<PathBuf> {
        match value::check_socket_path(&path) {
            Ok(()) => Some(path),
            Err(error) => {
                self.reject(key, error.message, error.remedy);
                None
            }
        }
    }

    /// Reports the keys that nobody asked for.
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
        let single = std::slice::from_ref(value);
        let items: Vec<_> = match value.get_ref() {
            DeValue::Array(array) => array.iter().collect(),
            _ => single.iter().collect(),
        };
        let parse_one = |item: &Spanned<DeValue<'d>>| {
            parse(item.get_ref()).map_err(|error| self.document.report(item.span().start, name, error)).ok()
        };
        items.into_iter().filter_map(parse_one).collect()
    }
}

/// How one value becomes a typed one.
pub trait Parse<T>: Fn(&DeValue<'_>) -> Result<T, InvalidValueError> {}

impl<T, F: Fn(&DeValue<'_>) -> Result<T, InvalidValueError>> Parse<T> for F {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_path_of_missing_file() {
        let text = read(Path::new("/nonexistent/daemon.toml")).expect_err("no such file").to_string();
        assert!(text.starts_with("/nonexistent/daemon.toml: cannot be read"), "{text}");
    }
}
