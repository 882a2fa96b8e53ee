//! Variable interpolation and the `.env` format, as in the Compose specification.
//!
//! Errors never quote a value, which may be a password.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// Linux's `MAX_ARG_STRLEN`, times eight. Each line of an environment file can double the length of a value.
const MAX_VALUE_LEN: usize = 1 << 20;
/// Bounds the memory for many references to one long value.
const MAX_EXPANDED_LEN: usize = 64 << 20;
/// Bounds the recursion for defaults such as `${A:-${B}}`.
const MAX_NESTING: usize = 32;

/// The variables of a project.
#[derive(Default)]
pub(crate) struct Variables {
    /// The environment of `nova`, which takes precedence.
    host: BTreeMap<String, String>,
    values: BTreeMap<String, String>,
    /// The length of all expansions so far, in bytes.
    expanded_len: Cell<usize>,
    /// Variables that were used without being set.
    pub(crate) missing: RefCell<BTreeSet<String>>,
    /// Variables that were looked up.
    pub(crate) used: RefCell<BTreeSet<String>>,
}

/// An invalid expression or environment file.
#[derive(Debug, thiserror::Error)]
pub enum VariableError {
    #[error("line {number}: {cause}")]
    Line { number: usize, cause: Box<VariableError> },
    #[error("expected NAME=VALUE")]
    NotAssignment,
    #[error("the variables expand to over 64 MiB: use files")]
    TooMuchExpansion,
    #[error("the value exceeds 1 MiB: mount it as a file")]
    LongValue,
    #[error("{name} is required: export it, or set it in .env")]
    Required { name: String },
    #[error("{name} is required: {message}")]
    RequiredWithMessage { name: String, message: String },
    #[error("invalid `${{...}}`: use ${{NAME}} or ${{NAME:-DEFAULT}}, or write a literal $ as $$")]
    InvalidExpression,
    #[error("`${{...}}` has more than {MAX_NESTING} levels of braces: use fewer")]
    DeepNesting,
    #[error("`${{` is not closed: write a literal $ as $$")]
    OpenBrace,
    #[error("the quote is not closed")]
    OpenQuote,
}

impl Variables {
    pub(crate) fn from_host(environment: impl IntoIterator<Item = (String, String)>) -> Self {
        Self { host: environment.into_iter().collect(), ..Self::default() }
    }

    pub(crate) fn is_from_host(&self, name: &str) -> bool {
        self.host.contains_key(name)
    }

    /// Adds the variables that are not set yet.
    pub(crate) fn add_defaults(&mut self, values: impl IntoIterator<Item = (String, String)>) {
        for (name, value) in values {
            self.values.entry(name).or_insert(value);
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&String> {
        self.used.borrow_mut().insert(name.to_owned());
        self.host.get(name).or(self.values.get(name))
    }

    /// Returns a variable that configures Compose, unless it is empty. No service receives it, so it needs no approval.
    pub(crate) fn setting(&self, name: &str) -> Option<&str> {
        self.host.get(name).or(self.values.get(name)).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Expands `$$`, `$NAME` and `${NAME}` with an optional `-`, `?` or `+` operator.
    pub(crate) fn interpolate(&self, text: &str) -> Result<String, VariableError> {
        self.expand(text, &BTreeMap::new())
    }

    /// Parses an environment file. Its values may refer to the project's variables and to those in `parsed`.
    pub(crate) fn parse_env_file_into(
        &self,
        text: &str,
        parsed: &mut BTreeMap<String, String>,
    ) -> Result<(), VariableError> {
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");

        let mut rest = text.trim_start();
        while !rest.is_empty() {
            match self.parse_entry(rest, parsed) {
                Ok(after) => rest = after.trim_start(),
                Err(cause) => {
                    let number = text[..text.len() - rest.len()].matches('\n').count() + 1;
                    return Err(VariableError::Line { number, cause: Box::new(cause) });
                }
            }
        }

        Ok(())
    }

    /// Parses one comment or assignment, and returns the text after it.
    fn parse_entry<'a>(&self, text: &'a str, parsed: &mut BTreeMap<String, String>) -> Result<&'a str, VariableError> {
        let text = text.strip_prefix("export ").unwrap_or(text);
        let (line, next_lines) = text.split_once('\n').unwrap_or((text, ""));
        if line.starts_with('#') {
            return Ok(next_lines);
        }

        let name = line.split(['=', ':']).next().unwrap_or(line).trim();
        let is_name = !name.is_empty() && name.chars().all(|c| is_name_char(c) || ".-[]".contains(c));
        if !is_name {
            return Err(VariableError::NotAssignment);
        }

        let Some((before, unquoted)) = line.split_once(['=', ':']) else {
            if let Some(value) = self.get(name) {
                parsed.insert(name.to_owned(), value.clone());
            }
            return Ok(next_lines);
        };

        let (value, rest) = match text[before.len() + 1..].trim_start_matches([' ', '\t']).split_at_checked(1) {
            Some(("'", quoted)) => unquote(quoted, '\'')?,
            Some(("\"", quoted)) => {
                let (value, rest) = unquote(quoted, '"')?;
                (self.expand(&value, parsed)?, rest)
            }
            _ => {
                let value = unquoted.trim_start().split(" #").next().unwrap_or_default().trim();
                (self.expand(value, parsed)?, next_lines)
            }
        };

        parsed.insert(name.to_owned(), value);
        Ok(rest)
    }

    /// Like [`Self::interpolate`], with `fallback` for the variables that the project lacks.
    pub(crate) fn expand(&self, mut text: &str, fallback: &BTreeMap<String, String>) -> Result<String, VariableError> {
        let mut expanded = String::new();
        while let Some((before, after)) = text.split_once('$') {
            expanded += before;
            let (expression, rest) = if let Some(braced) = after.strip_prefix('{') {
                split_at_closing_brace(braced)?
            } else if after.starts_with(|c: char| is_name_char(c) && !c.is_ascii_digit()) {
                split_name(after)
            } else {
                expanded.push('$');
                text = after.strip_prefix('$').unwrap_or(after);
                continue;
            };

            let value = self.evaluate(expression, fallback)?;
            self.expanded_len.update(|length| length + value.len());
            if self.expanded_len.get() > MAX_EXPANDED_LEN {
                return Err(VariableError::TooMuchExpansion);
            }

            expanded += &value;
            if expanded.len() > MAX_VALUE_LEN {
                return Err(VariableError::LongValue);
            }

            text = rest;
        }

        Ok(expanded + text)
    }

    fn evaluate(&self, expression: &str, fallback: &BTreeMap<String, String>) -> Result<String, VariableError> {
        let (name, operation) = split_name(expression);
        let value = self.get(name).or(fallback.get(name)).cloned();

        // After a colon, an empty value counts as unset.
        let (value, operator) = match operation.strip_prefix(':') {
            Some(operator) => (value.filter(|value| !value.is_empty()), operator),
            None => (value, operation),
        };

        let is_bare_name = operation.is_empty() && !name.is_empty();
        let operator = if name.is_empty() { None } else { operator.split_at_checked(1) };
        match (operator, value) {
            (Some(("-" | "?", _)), Some(value)) => Ok(value),
            (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => self.expand(word, fallback),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", "")), None) => Err(VariableError::Required { name: name.to_owned() }),
            (Some(("?", message)), None) => {
                Err(VariableError::RequiredWithMessage { name: name.to_owned(), message: message.to_owned() })
            }
            (None, Some(value)) if is_bare_name => Ok(value),
            (None, None) if is_bare_name => {
                self.missing.borrow_mut().insert(name.to_owned());
                Ok(String::new())
            }
            _ => Err(VariableError::InvalidExpression),
        }
    }
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c| !is_name_char(c)).unwrap_or(text.len()))
}

fn split_at_closing_brace(text: &str) -> Result<(&str, &str), VariableError> {
    let mut depth = 1;
    for (index, c) in text.char_indices() {
        match c {
            '{' if depth == MAX_NESTING => return Err(VariableError::DeepNesting),
            '{' => depth += 1,
            '}' if depth == 1 => return Ok((&text[..index], &text[index + 1..])),
            '}' => depth -= 1,
            _ => {}
        }
    }

    Err(VariableError::OpenBrace)
}

/// Returns the text up to the closing `quote` without its escapes, and the text after it.
fn unquote(text: &str, quote: char) -> Result<(String, &str), VariableError> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next().ok_or(VariableError::OpenQuote)? {
            c if c == quote => return Ok((value, chars.as_str())),
            '\\' => match (chars.next().ok_or(VariableError::OpenQuote)?, quote) {
                ('n', '"') => value.push('\n'),
                ('r', '"') => value.push('\r'),
                ('t', '"') => value.push('\t'),
                ('$', '"') => value += "$$",
                (c @ ('\\' | '"'), '"') | (c @ '\'', '\'') => value.push(c),
                (c, _) => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }
}
