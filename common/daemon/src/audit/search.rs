//! Finding lines in a log again. It may be large: it is read from its end, where the lines are that people ask about, or from a place near
//! its end.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

use memchr::memmem::Finder;
use memchr::{memchr, memrchr};
use serde_json::Value;

use crate::admin::{ErrorCode, REQUEST_TIMEOUT, AdminError};
use crate::files;

/// A line has bounded fields; a longer one is not ours.
pub(super) const MAX_LINE_LEN: usize = 256 * 1024;
/// How much of a log is searched in one go.
const BLOCK_SIZE: u64 = 8 * 1024 * 1024;
/// How long a log is searched: whoever asks gets an answer, and a search never outlives its question.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(REQUEST_TIMEOUT.as_secs() / 2);

/// What came of a search.
#[derive(Debug, PartialEq)]
enum SearchOutcome {
    Found(Value),
    NotFound,
    /// So many bytes were not looked at in time.
    TimedOut(u64),
}

/// The newest line of a log whose field `name` has the text `value`, for an operator who asks.
///
/// # Errors
/// When there is none, or the log cannot be read, or it is too large to be searched while somebody waits.
pub fn find(path: &Path, name: &str, value: &str) -> Result<Value, AdminError> {
    let display_path = path.display();
    let file = files::open(path).map_err(io::Error::from);
    match file.and_then(|file| find_newest(file, (name, value), BLOCK_SIZE, Instant::now() + SEARCH_TIMEOUT)) {
        Ok(SearchOutcome::Found(line)) => Ok(line),
        Ok(SearchOutcome::NotFound) => Err(AdminError::new(
            ErrorCode::NotFound,
            format!("{display_path} has no line with the {name} {value:?}"),
            "check the id and ask the node that decided; a line may come up to a second after its decision, and logs that were moved \
             away are not searched",
        )),
        Ok(SearchOutcome::TimedOut(remaining)) => Err(AdminError::new(
            ErrorCode::Failed,
            format!("{display_path} is too large: the oldest {} MiB were not searched in time", remaining.div_ceil(1 << 20)),
            "look for the line with grep, and rotate the log more often",
        )),
        Err(error) => Err(AdminError::new(
            ErrorCode::Failed,
            format!("the audit log {display_path} cannot be read: {error}"),
            "check [audit] file and its rights",
        )),
    }
}

/// Looks at one block after the other, from the end, until the time is over.
fn find_newest(mut file: File, (name, value): (&str, &str), block_size: u64, deadline: Instant) -> io::Result<SearchOutcome> {
    // A quick filter, since our writer leaves no space after the colon; the parse below decides.
    let needle = format!("\"{name}\":\"{value}\"");
    let finder = Finder::new(&needle);
    let mut text = Vec::new();
    let mut end = file.metadata()?.len();
    while end > 0 {
        if Instant::now() >= deadline {
            return Ok(SearchOutcome::TimedOut(end));
        }
        let start = end.saturating_sub(block_size);
        file.seek(SeekFrom::Start(start))?;
        text.clear();
        // A line that begins in this block may end in the one behind it.
        file.by_ref().take(end - start + MAX_LINE_LEN as u64).read_to_end(&mut text)?;
        let lines = finder.find_iter(&text).filter_map(|offset| line_around(&text, offset, start == 0));
        let parsed = lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok());
        if let Some(line) = parsed.filter(|line| line[name] == value).last() {
            return Ok(SearchOutcome::Found(line));
        }
        end = start;
    }
    Ok(SearchOutcome::NotFound)
}

/// The line that `at` lies in; none when it begins before the text, unless that is the begin of the log.
fn line_around(text: &[u8], offset: usize, is_file_start: bool) -> Option<&[u8]> {
    let line_start = memrchr(b'\n', &text[..offset]).map(|end| end + 1);
    let line = &text[line_start.or(is_file_start.then_some(0))?..];
    Some(&line[..memchr(b'\n', line).unwrap_or(line.len())])
}

/// The last lines of a log as they are now, whatever is added to it later.
pub struct LogTail {
    file: File,
    bytes: u64,
    /// It begins in the middle of a line.
    starts_mid_line: bool,
}

impl LogTail {
    /// At most the last `most` bytes of the log at `path`.
    ///
    /// # Errors
    /// When there is no regular file, or it cannot be read.
    pub fn open(path: &Path, max_bytes: u64) -> io::Result<Self> {
        let mut file = files::open(path).map_err(io::Error::from)?;
        let size = file.metadata()?.len();
        let start = size.saturating_sub(max_bytes);
        file.seek(SeekFrom::Start(start))?;
        Ok(Self { file, bytes: size - start, starts_mid_line: start > 0 })
    }

    /// Shows `look` each whole line, the oldest first.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn for_each_line(self, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(1 << 20, self.file.take(self.bytes));
        if self.starts_mid_line {
            reader.skip_until(b'\n')?;
        }
        let mut line = Vec::new();
        while next_line(&mut reader, &mut line)? {
            visit(&line);
        }
        Ok(())
    }
}

/// Reads a line into `line`; one that is too long is skipped and comes out empty. False at the end.
fn next_line(reader: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    let len = reader.by_ref().take(MAX_LINE_LEN as u64).read_until(b'\n', line)?;
    if len == MAX_LINE_LEN && line.last() != Some(&b'\n') {
        line.clear();
        reader.skip_until(b'\n')?;
    }
    Ok(len > 0)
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
    fn ignores_id_in_other_fields() {
        let lines = [r#"{"path":"/\"id\":\"1-1\"","id":"1-2"}"#, r#"{"input":{"id":"1-1"}}"#, r#"not json "id":"1-1""#];
        let error = find(log(&lines).path(), "id", "1-1").expect_err("no such line");
        assert_eq!(error.code, ErrorCode::NotFound);
    }

    #[test]
    fn finds_newest_with_any_block_size() {
        let lines =
            [r#"{"id":"1-1","n":0}"#, r#"{"id":"1-2","n":1}"#, r#"{"id":"1-1","n":2}"#, r#"{"id":"1-3","n":3}"#];
        let file = log(&lines);
        let deadline = Instant::now() + Duration::from_secs(600);
        for block_size in 1..100 {
            for (id, number) in [("1-1", 2), ("1-2", 1), ("1-3", 3)] {
                let found = find_newest(file.reopen().expect("open"), ("id", id), block_size, deadline).expect("readable");
                let SearchOutcome::Found(line) = found else { unreachable!("{id} is not found in blocks of {block_size}") };
                assert_eq!(line["n"], number, "{id} in blocks of {block_size}");
            }
        }
    }

    #[test]
    fn stops_at_deadline() {
        let file = log(&[r#"{"id":"1-1"}"#]);
        let found = find_newest(file.reopen().expect("open"), ("id", "1-1"), BLOCK_SIZE, Instant::now());
        assert_eq!(found.expect("readable"), SearchOutcome::TimedOut(13));
    }

    #[test]
    fn skips_overlong_line() {
        let file = log(&[&"x".repeat(MAX_LINE_LEN + 1), r#"{"id":"1-1"}"#]);
        assert!(find(file.path(), "id", "1-1").is_ok());
        let mut lengths = Vec::new();
        let tail = LogTail::open(file.path(), u64::MAX).expect("a log");
        tail.for_each_line(|line| lengths.push(line.len())).expect("readable");
        assert_eq!(lengths, [0, 13]);
    }

    #[test]
    fn tail_omits_partial_and_later_lines() {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        writeln!(file, "first\nsecond\nthird").expect("written");
        let lines = |tail: LogTail| {
            let mut lines = Vec::new();
            tail.for_each_line(|line| lines.push(String::from_utf8_lossy(line).into_owned())).expect("readable");
            lines
        };
        let (whole, truncated) = (LogTail::open(file.path(), 1000), LogTail::open(file.path(), 10));
        writeln!(file, "fourth").expect("written");
        assert_eq!(lines(whole.expect("a log")), ["first\n", "second\n", "third\n"]);
        assert_eq!(lines(truncated.expect("a log")), ["third\n"]);
    }
}
