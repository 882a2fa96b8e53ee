//! Searches an audit log. Logs can be large and most queries are for recent records, so reads start at or near the end.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, Instant};

use memchr::memmem::Finder;
use memchr::{memchr, memrchr};
use nova_audit::Field;
use nova_proto::admin::{AdminError, ErrorCode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::reader::{BackwardScanner, MAX_LINE_LEN};
use super::rotation::{decompress, rotations};
use crate::admin::REQUEST_TIMEOUT;
use crate::files;

/// Number of bytes searched at a time.
const BLOCK_SIZE: u64 = 8 * 1024 * 1024;
/// Two searches fit in the admin request timeout, so that the client always gets a response and a search never outlives
/// its request.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(REQUEST_TIMEOUT.as_secs() * 2 / 5);

#[derive(Debug, PartialEq)]
enum SearchOutcome {
    Found(Value),
    NotFound,
    TimedOut,
}

/// Returns the newest record whose `field` is the string `value`, from the log or its [`rotations`].
///
/// # Errors
/// Fails if there is no such record, it is not a `T`, a file is unreadable, or the search times out.
pub fn find<T: DeserializeOwned>(path: &Path, field: Field, value: &str) -> Result<T, AdminError> {
    let name = field.name();
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    // Rotated files are listed last, so that a concurrent rotation cannot hide one.
    for file in [path.to_owned()].into_iter().chain(std::iter::once(path).flat_map(rotations)) {
        let (message, remedy) = match find_in_file(&file, field, value, deadline) {
            Ok(SearchOutcome::Found(record)) => match T::deserialize(record) {
                Ok(record) => return Ok(record),
                Err(error) => (
                    format!("failed to parse the record with {name} {value:?}: {error}"),
                    "use the release that wrote the record; if that is this release, the record was modified",
                ),
            },
            Ok(SearchOutcome::NotFound) => continue,
            // The file has just been rotated.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Ok(SearchOutcome::TimedOut) => (
                format!("the search timed out in {}", file.display()),
                "search that file and older ones with zgrep, or keep fewer rotated logs beside the current one",
            ),
            Err(error) => (
                format!("failed to read audit log {}: {error}", file.display()),
                "check [audit] file, and that the daemon's user can read it and its rotated files",
            ),
        };
        return Err(AdminError::new(ErrorCode::Failed, message, remedy));
    }

    Err(AdminError::new(
        ErrorCode::NotFound,
        format!("{} has no record with {name} {value:?}, nor have its rotated files", path.display()),
        "check the id and query the node that made the decision; a record may lag its decision by up to a second, \
         summarized calls have none, and logs in other directories are not searched",
    ))
}

fn find_in_file(path: &Path, field: Field, value: &str, deadline: Instant) -> io::Result<SearchOutcome> {
    let file = files::open(path)?;
    let Some(contents) = decompress(&file)? else { return find_newest(&file, field, value, BLOCK_SIZE, deadline) };

    // A gzip stream can only be read forwards.
    let finder = Finder::new(value);
    let mut reader = BufReader::new(contents);

    let mut line = Vec::new();
    let mut outcome = SearchOutcome::NotFound;
    while next_line(&mut reader, &mut line)? {
        if Instant::now() >= deadline {
            return Ok(SearchOutcome::TimedOut);
        }
        if finder.find(&line).is_some()
            && let Some(record) = parse_match(&line, field, value)
        {
            outcome = SearchOutcome::Found(record);
        }
    }

    Ok(outcome)
}

/// Searches backwards from the end of `file`, one block at a time, until `deadline`.
fn find_newest(
    file: &File,
    field: Field,
    value: &str,
    block_size: u64,
    deadline: Instant,
) -> io::Result<SearchOutcome> {
    // A fast prefilter that relies on the writer emitting no space after the colon. Matches are confirmed by parsing.
    let needle = format!("\"{}\":\"{value}\"", field.name());
    let finder = Finder::new(&needle);

    let mut scanner = BackwardScanner::new(file, file.metadata()?.len(), block_size);
    while let Some(block) = scanner.next_block()? {
        if Instant::now() >= deadline {
            return Ok(SearchOutcome::TimedOut);
        }

        let lines = finder.find_iter(&block).map(|offset| line_around(&block, offset));
        if let Some(record) = lines.filter_map(|line| parse_match(line, field, value)).last() {
            return Ok(SearchOutcome::Found(record));
        }
    }

    Ok(SearchOutcome::NotFound)
}

/// Parses `line` if its own `field` has this value. It stays untyped, so that a match of the wrong shape is reported.
fn parse_match(line: &[u8], field: Field, value: &str) -> Option<Value> {
    let record: Value = serde_json::from_slice(line).ok()?;
    (record[field.name()] == value).then_some(record)
}

/// Returns the line containing `offset`.
fn line_around(block: &[u8], offset: usize) -> &[u8] {
    let start = memrchr(b'\n', &block[..offset]).map_or(0, |end| end + 1);
    let line = &block[start..];
    &line[..memchr(b'\n', line).unwrap_or(line.len())]
}

/// A snapshot of the last lines of a log. Lines appended later are excluded.
pub struct LogTail {
    file: File,
    bytes: u64,
    starts_mid_line: bool,
}

impl LogTail {
    /// Opens the last `max_bytes` of the log at `path`.
    ///
    /// # Errors
    /// Fails if `path` is not a readable regular file.
    fn open(path: &Path, max_bytes: u64) -> io::Result<Self> {
        let mut file = files::open(path).map_err(io::Error::from)?;
        let size = file.metadata()?.len();
        let start = size.saturating_sub(max_bytes);
        file.seek(SeekFrom::Start(start))?;
        Ok(Self { file, bytes: size - start, starts_mid_line: start > 0 })
    }

    /// Opens the last `max_bytes` of the log at `path` and its rotated files together, oldest first. The result has no
    /// holes: it does not reach past a file that is compressed or unreadable.
    pub fn open_with_rotations(path: &Path, mut max_bytes: u64) -> Vec<Self> {
        let mut tails = Vec::new();
        for path in [path.to_owned()].into_iter().chain(rotations(path)) {
            let tail = Self::open(&path, max_bytes).ok();
            let Some(tail) = tail.filter(|tail| max_bytes > 0 && matches!(decompress(&tail.file), Ok(None))) else {
                break;
            };
            max_bytes -= tail.bytes;
            tails.insert(0, tail);
        }

        tails
    }

    /// Calls `visit` for each complete line, oldest first.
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

/// Reads the next line into `line`, leaving it empty if the line is too long. Returns `false` at EOF.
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
        let mut file = tempfile::NamedTempFile::new().unwrap();
        for line in lines {
            writeln!(file, "{line}").unwrap();
        }
        file
    }

    #[test]
    fn ignores_id_in_other_fields() {
        let lines = [r#"{"path":"/\"id\":\"1-1\"","id":"1-2"}"#, r#"{"input":{"id":"1-1"}}"#, r#"not json "id":"1-1""#];
        let error = find::<Value>(log(&lines).path(), Field::Id, "1-1").unwrap_err();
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
                let found = find_newest(file.as_file(), Field::Id, id, block_size, deadline).unwrap();
                let SearchOutcome::Found(line) = found else {
                    unreachable!("{id} is not found in blocks of {block_size}")
                };
                assert_eq!(line["n"], number, "{id} in blocks of {block_size}");
            }
        }
    }

    #[test]
    fn searches_rotated_and_compressed_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        std::fs::write(&path, "{\"id\":\"3\"}\n").unwrap();
        std::fs::write(dir.path().join("audit.jsonl.1"), "{\"id\":\"2\",\"n\":2}\n").unwrap();
        let file = File::create(dir.path().join("audit.jsonl.2.gz")).unwrap();
        let mut gzip = flate2::write::GzEncoder::new(file, flate2::Compression::fast());
        gzip.write_all(b"{\"id\":\"1\",\"n\":0}\n{\"id\":\"1\",\"n\":1}\n{\"id\":\"2\",\"n\":1}\n").unwrap();
        gzip.finish().unwrap();
        assert_eq!(find::<Value>(&path, Field::Id, "1").unwrap()["n"], 1);
        assert_eq!(find::<Value>(&path, Field::Id, "2").unwrap()["n"], 2);
        assert_eq!(find::<Value>(&path, Field::Id, "4").unwrap_err().code, ErrorCode::NotFound);
    }

    #[test]
    fn stops_at_deadline() {
        let file = log(&[r#"{"id":"1-1"}"#]);
        let found = find_newest(file.as_file(), Field::Id, "1-1", BLOCK_SIZE, Instant::now());
        assert_eq!(found.unwrap(), SearchOutcome::TimedOut);
    }

    #[test]
    fn skips_overlong_line() {
        let file = log(&[&"x".repeat(MAX_LINE_LEN + 1), r#"{"id":"1-1"}"#]);
        assert!(find::<Value>(file.path(), Field::Id, "1-1").is_ok());
        let mut lengths = Vec::new();
        let tail = LogTail::open(file.path(), u64::MAX).unwrap();
        tail.for_each_line(|line| lengths.push(line.len())).unwrap();
        assert_eq!(lengths, [0, 13]);
    }

    #[test]
    fn tail_omits_partial_and_later_lines() {
        let mut file = log(&["first", "second", "third"]);
        let lines = |tail: LogTail| {
            let mut lines = Vec::new();
            tail.for_each_line(|line| lines.push(String::from_utf8_lossy(line).into_owned())).unwrap();
            lines
        };

        let whole = LogTail::open(file.path(), 1000);
        let truncated = LogTail::open(file.path(), 10);
        writeln!(file, "fourth").unwrap();
        assert_eq!(lines(whole.unwrap()), ["first\n", "second\n", "third\n"]);
        assert_eq!(lines(truncated.unwrap()), ["third\n"]);
    }
}
