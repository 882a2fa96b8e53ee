//! Finding lines in a log again. It may be large: it is read from its end, where the lines are that people ask about, or from a place near
//! its end.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

use memchr::memmem::Finder;
use memchr::{memchr, memrchr};
use serde_json::Value;

use crate::admin::{Code, DEADLINE, Failure};
use crate::files;

/// A line has bounded fields; a longer one is not ours.
pub(super) const MAX_LINE: usize = 256 * 1024;
/// How much of a log is searched in one go.
const BLOCK: u64 = 8 * 1024 * 1024;
/// How long a log is searched: whoever asks gets an answer, and a search never outlives its question.
const PATIENCE: Duration = Duration::from_secs(DEADLINE.as_secs() / 2);

/// What came of a search.
#[derive(Debug, PartialEq)]
enum Found {
    Line(Value),
    Nothing,
    /// So many bytes were not looked at in time.
    TooLate(u64),
}

/// The newest line of a log whose field `name` has the text `value`, for an operator who asks.
///
/// # Errors
/// When there is none, or the log cannot be read, or it is too large to be searched while somebody waits.
pub fn find(path: &Path, name: &str, value: &str) -> Result<Value, Failure> {
    let shown = path.display();
    let file = files::open(path).map_err(io::Error::from);
    match file.and_then(|file| newest(file, (name, value), BLOCK, Instant::now() + PATIENCE)) {
        Ok(Found::Line(line)) => Ok(line),
        Ok(Found::Nothing) => Err(Failure::new(
            Code::NotFound,
            format!("{shown} has no line with the {name} {value:?}"),
            "check the id and ask the node that decided; a line may come up to a second after its decision, and logs that were moved \
             away are not searched",
        )),
        Ok(Found::TooLate(left)) => Err(Failure::new(
            Code::Failed,
            format!("{shown} is too large: the oldest {} MiB were not searched in time", left.div_ceil(1 << 20)),
            "look for the line with grep, and rotate the log more often",
        )),
        Err(error) => Err(Failure::new(
            Code::Failed,
            format!("the audit log {shown} cannot be read: {error}"),
            "check [audit] file and its rights",
        )),
    }
}

/// Looks at one block after the other, from the end, until the time is over.
fn newest(mut file: File, (name, value): (&str, &str), block: u64, until: Instant) -> io::Result<Found> {
    // A quick filter, since our writer leaves no space after the colon; the parse below decides.
    let needle = format!("\"{name}\":\"{value}\"");
    let finder = Finder::new(&needle);
    let mut text = Vec::new();
    let mut end = file.metadata()?.len();
    while end > 0 {
        if Instant::now() >= until {
            return Ok(Found::TooLate(end));
        }
        let start = end.saturating_sub(block);
        file.seek(SeekFrom::Start(start))?;
        text.clear();
        // A line that begins in this block may end in the one behind it.
        file.by_ref().take(end - start + MAX_LINE as u64).read_to_end(&mut text)?;
        let lines = finder.find_iter(&text).filter_map(|at| line_around(&text, at, start == 0));
        let parsed = lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok());
        if let Some(line) = parsed.filter(|line| line[name] == value).last() {
            return Ok(Found::Line(line));
        }
        end = start;
    }
    Ok(Found::Nothing)
}

/// The line that `at` lies in; none when it begins before the text, unless that is the begin of the log.
fn line_around(text: &[u8], at: usize, is_begin: bool) -> Option<&[u8]> {
    let before = memrchr(b'\n', &text[..at]).map(|end| end + 1);
    let line = &text[before.or(is_begin.then_some(0))?..];
    Some(&line[..memchr(b'\n', line).unwrap_or(line.len())])
}

/// The last lines of a log as they are now, whatever is added to it later.
pub struct Tail {
    file: File,
    bytes: u64,
    /// It begins in the middle of a line.
    is_cut: bool,
}

impl Tail {
    /// At most the last `most` bytes of the log at `path`.
    ///
    /// # Errors
    /// When there is no regular file, or it cannot be read.
    pub fn open(path: &Path, most: u64) -> io::Result<Self> {
        let mut file = files::open(path).map_err(io::Error::from)?;
        let size = file.metadata()?.len();
        let from = size.saturating_sub(most);
        file.seek(SeekFrom::Start(from))?;
        Ok(Self { file, bytes: size - from, is_cut: from > 0 })
    }

    /// Shows `look` each whole line, the oldest first.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn each_line(self, mut look: impl FnMut(&[u8])) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(1 << 20, self.file.take(self.bytes));
        if self.is_cut {
            reader.skip_until(b'\n')?;
        }
        let mut line = Vec::new();
        while next_line(&mut reader, &mut line)? {
            look(&line);
        }
        Ok(())
    }
}

/// Reads a line into `line`; one that is too long is skipped and comes out empty. False at the end.
fn next_line(reader: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    let got = reader.by_ref().take(MAX_LINE as u64).read_until(b'\n', line)?;
    if got == MAX_LINE && line.last() != Some(&b'\n') {
        line.clear();
        reader.skip_until(b'\n')?;
    }
    Ok(got > 0)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn log(lines: &[&str]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        for line in lines {
            writeln!(file, "{line}").expect("written");
        }
        file
    }

    #[test]
    fn an_id_inside_another_field_is_not_a_decision() {
        let lines = [r#"{"path":"/\"id\":\"1-1\"","id":"1-2"}"#, r#"{"input":{"id":"1-1"}}"#, r#"not json "id":"1-1""#];
        let failure = find(log(&lines).path(), "id", "1-1").expect_err("no such line");
        assert_eq!(failure.code, Code::NotFound);
    }

    #[test]
    fn the_newest_line_is_found_wherever_blocks_begin() {
        let lines =
            [r#"{"id":"1-1","n":0}"#, r#"{"id":"1-2","n":1}"#, r#"{"id":"1-1","n":2}"#, r#"{"id":"1-3","n":3}"#];
        let file = log(&lines);
        let later = Instant::now() + Duration::from_secs(600);
        for block in 1..100 {
            for (id, number) in [("1-1", 2), ("1-2", 1), ("1-3", 3)] {
                let found = newest(file.reopen().expect("open"), ("id", id), block, later).expect("readable");
                let Found::Line(line) = found else { unreachable!("{id} is not found in blocks of {block}") };
                assert_eq!(line["n"], number, "{id} in blocks of {block}");
            }
        }
    }

    #[test]
    fn a_search_ends_when_its_time_is_over() {
        let file = log(&[r#"{"id":"1-1"}"#]);
        let found = newest(file.reopen().expect("open"), ("id", "1-1"), BLOCK, Instant::now());
        assert_eq!(found.expect("readable"), Found::TooLate(13));
    }

    #[test]
    fn a_line_without_end_hides_no_other() {
        let file = log(&[&"x".repeat(MAX_LINE + 1), r#"{"id":"1-1"}"#]);
        assert!(find(file.path(), "id", "1-1").is_ok());
        let mut lengths = Vec::new();
        let tail = Tail::open(file.path(), u64::MAX).expect("a log");
        tail.each_line(|line| lengths.push(line.len())).expect("readable");
        assert_eq!(lengths, [0, 13]);
    }

    #[test]
    fn the_tail_of_a_log_has_whole_lines_and_none_that_come_later() {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        writeln!(file, "first\nsecond\nthird").expect("written");
        let lines = |tail: Tail| {
            let mut lines = Vec::new();
            tail.each_line(|line| lines.push(String::from_utf8_lossy(line).into_owned())).expect("readable");
            lines
        };
        let (whole, cut) = (Tail::open(file.path(), 1000), Tail::open(file.path(), 10));
        writeln!(file, "fourth").expect("written");
        assert_eq!(lines(whole.expect("a log")), ["first\n", "second\n", "third\n"]);
        assert_eq!(lines(cut.expect("a log")), ["third\n"]);
    }
}
