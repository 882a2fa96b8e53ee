//! Diagnostics for hand-written files. All errors are reported together, each with a location and a remedy.

use std::fmt;

use serde::Serialize;

/// Maximum number of diagnostics in a report. Further ones are dropped.
const MAX_DIAGNOSTICS: usize = 200;
/// Maximum length of a message or remedy, in bytes. They quote the input, which may contain megabyte-long names.
const MAX_TEXT_LEN: usize = 2_000;

/// An error at a location in a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Diagnostic {
    /// The file's path, as shown to the user.
    pub file: String,
    /// One-based line number, or 0 if the error applies to the whole file.
    pub line: usize,
    /// One-based column number, in characters.
    pub column: usize,
    /// The item concerned, such as `rule x-to-a`, `endpoint service-a` or `audit.file`. Empty at the top level.
    pub subject: String,
    /// A description of the error.
    pub message: String,
    /// A suggested fix.
    pub remedy: String,
    /// The kind of error, if another component has to recognize it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<DiagnosticCode>,
}

/// The kinds of [`Diagnostic`] that another component counts, or whose remedy depends on the platform.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DiagnosticCode {
    /// `from.workload` names no known workload.
    UnknownCaller,
    /// `to.workload` names no known workload.
    UnknownCallee,
    /// The callee has no port with the name in `to.port`.
    UnknownPort,
    /// The rule names a credential that is not declared.
    UnknownCredential,
    /// The rule names an external CA that is not declared.
    UnknownCa,
    /// The mode of the callee's port does not suit the rule.
    PortMode,
    /// The protocol of the callee's port does not suit the rule.
    PortProtocol,
    /// `from` or `to` names no kind of peer, or several.
    PeerKind,
    /// The rule takes its tenant or its pair over a limit, and is omitted.
    LimitExceeded,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.file)?;
        if self.line > 0 {
            write!(f, "{}:{}:", self.line, self.column)?;
        }

        f.write_str(" ")?;
        if !self.subject.is_empty() {
            write!(f, "{}: ", self.subject)?;
        }

        write!(f, "{} (remedy: {})", self.message, self.remedy)
    }
}

/// An invalid value of a named key. The file's parser attaches the source location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}: {remedy}")]
pub struct InvalidFieldError {
    /// The key whose value is invalid.
    pub key: &'static str,
    /// A description of the error.
    pub message: String,
    /// A suggested fix.
    pub remedy: String,
}

impl InvalidFieldError {
    /// Creates an error for the value of `key`.
    pub fn new(key: &'static str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { key, message: message.into(), remedy: remedy.into() }
    }
}

/// The diagnostics of one validation run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, thiserror::Error)]
pub struct Report {
    /// The diagnostics, in insertion order unless sorted with [`Report::sort`].
    pub problems: Vec<Diagnostic>,
}

impl Report {
    /// Returns `Ok(())` if the report is empty, and the report as the error otherwise.
    pub fn into_result(self) -> Result<(), Self> {
        if self.problems.is_empty() { Ok(()) } else { Err(self) }
    }

    /// Adds a diagnostic, truncating overlong text. Does nothing if the report is full.
    pub fn push(&mut self, mut diagnostic: Diagnostic) {
        if !self.is_full() {
            truncate(&mut diagnostic.message);
            truncate(&mut diagnostic.remedy);
            self.problems.push(diagnostic);
        }
    }

    /// Returns `true` if further diagnostics would be dropped, so validation can stop early.
    pub fn is_full(&self) -> bool {
        self.problems.len() >= MAX_DIAGNOSTICS
    }

    /// Adds all diagnostics from `other`.
    pub fn append(&mut self, other: Self) {
        for diagnostic in other.problems {
            self.push(diagnostic);
        }
    }

    /// Returns `true` if there are no diagnostics.
    pub fn is_empty(&self) -> bool {
        self.problems.is_empty()
    }

    /// Sorts the diagnostics by file and position, and removes duplicates.
    pub fn sort(&mut self) {
        self.problems.sort_by(|a, b| (&a.file, a.line, a.column).cmp(&(&b.file, b.line, b.column)));
        self.problems.dedup();
    }
}

fn truncate(text: &mut String) {
    if text.len() > MAX_TEXT_LEN {
        text.truncate(text.floor_char_boundary(MAX_TEXT_LEN));
        text.push_str("...");
    }
}

/// Decodes the contents of `file` as UTF-8.
///
/// # Errors
/// Returns a report that locates the first invalid byte.
pub fn decode_utf8<'a>(file: &str, bytes: &'a [u8]) -> Result<&'a str, Report> {
    let before = match std::str::from_utf8(bytes) {
        Ok(text) => return Ok(text),
        Err(error) => &bytes[..error.valid_up_to()],
    };

    let line_start = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
    let diagnostic = Diagnostic {
        file: file.to_owned(),
        line: 1 + before.iter().filter(|byte| **byte == b'\n').count(),
        column: 1 + String::from_utf8_lossy(&before[line_start..]).chars().count(),
        subject: String::new(),
        message: "this byte is not UTF-8".to_owned(),
        remedy: "save the file as UTF-8".to_owned(),
        code: None,
    };
    Err(Report { problems: vec![diagnostic] })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problems.iter().map(Diagnostic::to_string).collect::<Vec<_>>().join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locates_invalid_utf8() {
        let report = decode_utf8("rules.yaml", b"rules:\n- \xc3\xa4\xff\n").unwrap_err();
        assert_eq!(report.to_string(), "rules.yaml:2:4: this byte is not UTF-8 (remedy: save the file as UTF-8)");
        assert_eq!(decode_utf8("rules.yaml", "ä\n".as_bytes()), Ok("ä\n"));
    }
}
