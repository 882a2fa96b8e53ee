//! Reads a log across its rotations: backwards for its history, and forwards to follow it.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use memchr::{memchr, memrchr};
use nova_audit::{LogRecord, Record};

use super::rotation::{decompress, rotations};
use crate::files::{self, unless_missing};

/// Maximum record length, in bytes. All fields are bounded, so a longer line is not an audit record.
pub(super) const MAX_LINE_LEN: usize = 256 * 1024;
/// Bytes of history read at a time. Most readers need only the last few records.
const HISTORY_BLOCK_SIZE: u64 = 1 << 20;

/// A log of lines, divided at the time it was opened into history and new lines.
pub struct LogReader {
    path: PathBuf,
    current: Option<Cursor>,
    /// The file before the last rotation, which the writer uses until it notices the rename.
    previous: Option<Cursor>,
    reads_missed_files: bool,
}

/// An error reading the log at a path.
#[derive(Debug, thiserror::Error)]
pub enum ReadLogError {
    /// The log exists, but is not a readable regular file.
    #[error("failed to open {}", .0.display())]
    Open(PathBuf, #[source] io::Error),
    /// One of the log's files is unreadable.
    #[error("failed to read {} or one of its rotated files", .0.display())]
    History(PathBuf, #[source] io::Error),
}

/// Reads a file from an offset to its start, in blocks that begin at the start of a line.
pub(super) struct BackwardScanner<'a> {
    file: &'a File,
    end: u64,
    block_size: u64,
}

struct Cursor {
    file: File,
    offset: u64,
}

/// The rotated files on either side of the open file, each newest first.
struct Rotations {
    newer: Vec<PathBuf>,
    older: Vec<PathBuf>,
}

impl LogReader {
    /// Opens a log at its current end. It need not exist yet.
    ///
    /// # Errors
    /// Returns [`ReadLogError::Open`].
    pub fn open(path: PathBuf) -> Result<Self, ReadLogError> {
        match Cursor::open_at_end(&path) {
            Ok(current) => Ok(Self { current, ..Self::from_start(path) }),
            Err(error) => Err(ReadLogError::Open(path, error)),
        }
    }

    /// Creates a reader for which all lines of the file at `path` are new.
    pub fn from_start(path: PathBuf) -> Self {
        Self { path, current: None, previous: None, reads_missed_files: true }
    }

    /// Skips the files that are both created and rotated between two reads. Following the log then never lists its
    /// directory, which a less trusted writer could fill.
    #[must_use]
    pub fn skip_missed_files(self) -> Self {
        Self { reads_missed_files: false, ..self }
    }

    /// Returns the path of the log.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the time at which the history starts, if older records were deleted. The oldest file then begins with
    /// the record of a rotation.
    pub fn deleted_before(&self) -> Option<String> {
        let oldest = rotations(&self.path).pop().unwrap_or_else(|| self.path.clone());
        let file = files::open(&oldest).ok()?;
        let first = BufReader::new(file.take(MAX_LINE_LEN as u64)).lines().next()?.ok()?;

        match Record::parse(first) {
            Ok(Record::Log(LogRecord::Rotated { time, .. })) => Some(time),
            _ => None,
        }
    }

    /// Visits the lines of the history, newest first, including those of rotated files.
    ///
    /// # Errors
    /// Returns [`ReadLogError::History`].
    pub fn history(&self, visit: impl FnMut(&str) -> ControlFlow<()>) -> Result<(), ReadLogError> {
        self.scan_history(visit).map_err(|error| ReadLogError::History(self.path.clone(), error))
    }

    /// Visits the complete lines that were written since the last read, oldest first.
    ///
    /// # Errors
    /// Fails if one of the log's files is unreadable.
    pub fn poll(&mut self, mut visit: impl FnMut(&str)) -> io::Result<()> {
        loop {
            for cursor in self.previous.iter_mut().chain(&mut self.current) {
                cursor.drain(&mut visit)?;
            }

            if !self.advance()? {
                return Ok(());
            }
        }
    }

    /// Like [`LogReader::poll`], but returns at most 256 KiB of lines, so that a task can yield in between. Returns
    /// `None` if it found no new line.
    ///
    /// # Errors
    /// Fails if one of the log's files is unreadable.
    pub fn read_block(&mut self) -> io::Result<Option<String>> {
        let lines = self.read_open_files()?;
        if lines.is_none() && self.advance()? {
            return self.read_open_files();
        }
        Ok(lines)
    }

    /// Continues at the start of the current file, which the caller has truncated.
    pub fn rewind(&mut self) {
        if let Some(current) = &mut self.current {
            current.offset = 0;
        }
    }

    fn scan_history(&self, mut visit: impl FnMut(&str) -> ControlFlow<()>) -> io::Result<()> {
        if let Some(Cursor { file, offset }) = &self.current
            && scan_file(file, *offset, &mut visit)?.is_break()
        {
            return Ok(());
        }

        for path in self.split_rotations()?.older {
            let Some(file) = open_existing(&path)? else { continue };
            if scan_file(&file, file.metadata()?.len(), &mut visit)?.is_break() {
                break;
            }
        }

        Ok(())
    }

    fn read_open_files(&mut self) -> io::Result<Option<String>> {
        for cursor in self.previous.iter_mut().chain(&mut self.current) {
            if let Some(lines) = cursor.read_block()? {
                return Ok(Some(lines));
            }
        }
        Ok(None)
    }

    /// Moves on to the next file, and returns whether there is one.
    fn advance(&mut self) -> io::Result<bool> {
        let Some(newest) = open_existing(&self.path)? else { return Ok(false) };
        if Some(newest.metadata()?.ino()) == self.open_inode()? {
            return Ok(false);
        }

        // Rotated files are listed last, so that a concurrent rotation cannot hide one.
        let missed = if self.reads_missed_files { self.open_missed()? } else { None };
        self.previous = self.current.replace(Cursor { file: missed.unwrap_or(newest), offset: 0 });
        Ok(true)
    }

    /// Opens the oldest rotated file that is newer than the current one. A slow reader can miss whole files.
    fn open_missed(&self) -> io::Result<Option<File>> {
        for path in self.split_rotations()?.newer.iter().rev() {
            if let Some(file) = open_existing(path)? {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    fn split_rotations(&self) -> io::Result<Rotations> {
        let paths = rotations(&self.path);
        let open = self.open_inode()?;

        let index = paths.iter().position(|path| fs::metadata(path).is_ok_and(|other| Some(other.ino()) == open));
        Ok(match index {
            Some(index) => Rotations { newer: paths[..index].to_vec(), older: paths[index + 1..].to_vec() },
            None => Rotations { newer: Vec::new(), older: paths },
        })
    }

    fn open_inode(&self) -> io::Result<Option<u64>> {
        let Some(current) = &self.current else { return Ok(None) };
        Ok(Some(current.file.metadata()?.ino()))
    }
}

impl<'a> BackwardScanner<'a> {
    pub(super) fn new(file: &'a File, end: u64, block_size: u64) -> Self {
        Self { file, end, block_size }
    }

    /// Returns the block before the last one, or `None` at the start of the file.
    pub(super) fn next_block(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.end == 0 {
            return Ok(None);
        }

        // The block grows to include the start of its first line.
        let start = self.end.saturating_sub(self.block_size);
        let margin_start = start.saturating_sub(MAX_LINE_LEN as u64);
        let margin = read_range(self.file, margin_start, start)?;
        let line_start = match memrchr(b'\n', &margin) {
            Some(index) => Some(margin_start + index as u64 + 1),
            None if margin_start == 0 => Some(0),
            None => None,
        };

        let start = line_start.unwrap_or(start);
        let mut block = read_range(self.file, start, self.end)?;
        self.end = start;

        // The end of an overlong line must not pass for a record.
        if line_start.is_none() {
            block.drain(..memchr(b'\n', &block).unwrap_or(block.len()));
        }

        Ok(Some(block))
    }
}

impl Cursor {
    fn open_at_end(path: &Path) -> io::Result<Option<Self>> {
        let Some(file) = open_existing(path)? else { return Ok(None) };
        let offset = file.metadata()?.len();
        Ok(Some(Self { file, offset }))
    }

    /// Visits the lines up to the file's present end, so it returns even if the writer is faster.
    fn drain(&mut self, visit: &mut impl FnMut(&str)) -> io::Result<()> {
        let end = self.file.metadata()?.len();
        while let Some(lines) = self.read_block()? {
            for line in lines.split_terminator('\n') {
                visit(line);
            }

            if self.offset >= end {
                break;
            }
        }

        Ok(())
    }

    fn read_block(&mut self) -> io::Result<Option<String>> {
        let len = self.file.metadata()?.len();
        // The file was truncated.
        if len < self.offset {
            self.offset = 0;
        }

        let mut block = read_range(&self.file, self.offset, len.min(self.offset + MAX_LINE_LEN as u64))?;
        match memrchr(b'\n', &block) {
            Some(end) => block.truncate(end + 1),
            // A line that fills the block is split, or it would never be read.
            None if block.len() == MAX_LINE_LEN => {}
            None => return Ok(None),
        }

        self.offset += block.len() as u64;
        Ok(Some(String::from_utf8_lossy(&block).into_owned()))
    }
}

/// Visits the lines of a file before `end`, or all of a compressed one, newest first.
fn scan_file(file: &File, end: u64, visit: impl FnMut(&str) -> ControlFlow<()>) -> io::Result<ControlFlow<()>> {
    let Some(mut reader) = decompress(file)? else { return scan_backwards(file, end, visit) };

    let mut contents = Vec::new();
    reader.read_to_end(&mut contents)?;
    Ok(String::from_utf8_lossy(&contents).rsplit_terminator('\n').try_for_each(visit))
}

fn scan_backwards(
    file: &File,
    end: u64,
    mut visit: impl FnMut(&str) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    let mut scanner = BackwardScanner::new(file, end, HISTORY_BLOCK_SIZE);
    while let Some(block) = scanner.next_block()? {
        for line in String::from_utf8_lossy(&block).rsplit_terminator('\n') {
            if visit(line).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
    }

    Ok(ControlFlow::Continue(()))
}

fn open_existing(path: &Path) -> io::Result<Option<File>> {
    unless_missing(files::open(path).map_err(io::Error::from))
}

/// Reads a range of bytes, or fewer if the file has been truncated.
fn read_range(mut file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let len = usize::try_from(end - start).map_err(io::Error::other)?;
    let mut block = Vec::with_capacity(len);

    file.seek(SeekFrom::Start(start))?;
    file.take(end - start).read_to_end(&mut block)?;
    Ok(block)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn append(path: &Path, text: &str) {
        File::options().create(true).append(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
    }

    #[test]
    fn reads_compressed_log_twice() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut encoder = flate2::write::GzEncoder::new(file.as_file(), flate2::Compression::fast());
        encoder.write_all(b"line\n").unwrap();
        encoder.finish().unwrap();

        let log = LogReader::open(file.path().to_owned()).unwrap();
        for _ in 0..2 {
            let mut lines = Vec::new();
            let visit = |line: &str| {
                lines.push(line.to_owned());
                ControlFlow::Continue(())
            };
            log.history(visit).unwrap();
            assert_eq!(lines, ["line"]);
        }
    }

    #[test]
    fn detects_deleted_history() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let rotated = dir.path().join("log.1");
        append(&rotated, "{\"kind\":\"request\"}\n");
        append(&path, "{\"kind\":\"rotated\",\"time\":\"2026-02-01T00:00:00Z\"}\n");
        let log = LogReader::open(path).unwrap();
        assert_eq!(log.deleted_before(), None);

        fs::remove_file(rotated).unwrap();
        assert_eq!(log.deleted_before().unwrap(), "2026-02-01T00:00:00Z");
    }

    #[test]
    fn follows_rotation_without_losing_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let rotated = dir.path().join("log.1");
        append(&path, "history\n");
        let mut log = LogReader::open(path.clone()).unwrap();
        let mut seen = Vec::new();
        append(&path, "a\nb");
        log.poll(|line| seen.push(line.to_owned())).unwrap();
        fs::rename(&path, &rotated).unwrap();
        append(&path, "");
        log.poll(|line| seen.push(line.to_owned())).unwrap();
        append(&rotated, "c\n");
        append(&path, "d\n");
        log.poll(|line| seen.push(line.to_owned())).unwrap();
        assert_eq!(seen, ["a", "bc", "d"]);

        fs::remove_file(&rotated).unwrap();
        for line in ["1", "2", "3"] {
            fs::rename(&path, dir.path().join(format!("log-20260101T000000_00000{line}"))).unwrap();
            append(&path, &format!("{line}\n"));
        }

        log.poll(|line| seen.push(line.to_owned())).unwrap();
        assert_eq!(seen[3..], ["1", "2", "3"]);
    }

    #[test]
    fn tail_reads_each_line_once_across_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let mut log = LogReader::from_start(path.clone()).skip_missed_files();
        append(&path, "one\ntw");
        assert_eq!(log.read_block().unwrap().unwrap(), "one\n");

        append(&path, "o\n");
        fs::rename(&path, dir.path().join("audit.jsonl.1")).unwrap();
        append(&path, "three\n");
        assert_eq!((0..4).filter_map(|_| log.read_block().unwrap()).collect::<String>(), "two\nthree\n");
    }

    #[test]
    fn follows_past_overlong_line_and_truncation() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut log = LogReader::open(file.path().to_owned()).unwrap();
        let mut lengths = Vec::new();

        append(file.path(), &("x".repeat(MAX_LINE_LEN + 1) + "\nab\n"));
        log.poll(|line| lengths.push(line.len())).unwrap();
        fs::write(file.path(), "abc\n").unwrap();
        log.poll(|line| lengths.push(line.len())).unwrap();

        assert_eq!(lengths, [MAX_LINE_LEN, 1, 2, 3]);
    }

    #[test]
    fn scans_past_overlong_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        append(file.path(), &format!("first\n{}end\nlast\n", "x".repeat(3 << 20)));

        let mut lines = Vec::new();
        let log = LogReader::open(file.path().to_owned()).unwrap();
        let scanned = log.history(|line| {
            lines.push(line.trim_start_matches('x').to_owned());
            ControlFlow::Continue(())
        });

        scanned.unwrap();
        assert_eq!(lines.concat(), "lastfirst");
    }
}
