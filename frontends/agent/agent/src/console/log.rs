//! A container's output log: a current and a previous file, each a sequence of records.
//!
//! A record is a big-endian `u64` with the time in Unix milliseconds, followed by a [`Message::Stdout`] or
//! [`Message::Stderr`]. A crash or a full disk can leave an incomplete record at the end. Readers do not consume it,
//! and the writer removes it.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nova_daemon::files::unless_missing;
use nova_proto::container::{MAX_PAYLOAD_LEN, Message};

const CURRENT: &str = "output.log";
const PREVIOUS: &str = "output.log.1";
/// Size at which the current file replaces the previous one, in bytes.
const MAX_FILE_LEN: u64 = 8 * 1024 * 1024;
/// Size of one read, which must hold the longest record.
const READ_LEN: u64 = 2 * MAX_PAYLOAD_LEN as u64;

/// A piece of a container's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogChunk {
    /// When the host received it, in Unix milliseconds.
    pub time: u64,
    pub is_stderr: bool,
    pub data: Vec<u8>,
}

/// Appends to the log.
#[derive(Debug)]
pub(super) struct LogWriter {
    dir: PathBuf,
    /// The current file, positioned after its last complete record.
    current: Option<LogFile>,
}

impl LogWriter {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), current: None }
    }

    /// Appends a record. After an error, the log is intact and later calls may succeed.
    pub(super) fn append(&mut self, time: u64, output: &Message) -> io::Result<()> {
        let message = output.encode().map_err(io::Error::other)?;
        let record = [&time.to_be_bytes()[..], &message].concat();
        let length = record.len() as u64;
        if self.open()?.offset + length > MAX_FILE_LEN {
            self.current = None;
            fs::rename(self.dir.join(CURRENT), self.dir.join(PREVIOUS))?;
        }

        let LogFile { file, offset } = self.open()?;
        if let Err(error) = file.write_all_at(&record, *offset) {
            let _ = file.set_len(*offset);
            return Err(error);
        }
        *offset += length;
        Ok(())
    }

    fn open(&mut self) -> io::Result<&mut LogFile> {
        if let Some(current) = self.current.take() {
            return Ok(self.current.insert(current));
        }

        let path = self.dir.join(CURRENT);
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        let mut current = LogFile { file, offset: 0 };
        while !current.read()?.is_empty() {}
        current.file.set_len(current.offset)?;
        Ok(self.current.insert(current))
    }
}

/// Reads the log from its oldest record, across rotations and restarts of the container.
#[derive(Debug)]
pub struct LogReader {
    dir: PathBuf,
    file: Option<LogFile>,
}

impl LogReader {
    /// Upper bound on the output that a log holds at one time, in bytes.
    pub const CAPACITY: u64 = 2 * MAX_FILE_LEN;

    /// Creates a reader for the log in a container's directory. Neither needs to exist yet.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), file: None }
    }

    /// Returns the next chunks, or none if there is no more output for now.
    pub fn read(&mut self) -> io::Result<Vec<LogChunk>> {
        loop {
            // A file that already has a successor cannot grow after the read below.
            let successor = self.successor()?;
            let chunks = match &mut self.file {
                Some(file) => file.read()?,
                None => Vec::new(),
            };

            match successor {
                Some(file) if chunks.is_empty() => self.file = Some(LogFile { file, offset: 0 }),
                _ => return Ok(chunks),
            }
        }
    }

    /// Opens the oldest file that is newer than the one being read.
    fn successor(&self) -> io::Result<Option<File>> {
        let own_inode = match &self.file {
            Some(own) => Some(own.file.metadata()?.ino()),
            None => None,
        };

        // Newest first, so that a concurrent rotation yields a file twice instead of hiding one.
        let current = unless_missing(File::open(self.dir.join(CURRENT)))?;
        let previous = unless_missing(File::open(self.dir.join(PREVIOUS)))?;

        let mut successor = None;
        for file in [current, previous].into_iter().flatten() {
            if Some(file.metadata()?.ino()) == own_inode {
                break;
            }
            successor = Some(file);
        }

        Ok(successor)
    }
}

#[derive(Debug)]
struct LogFile {
    file: File,
    offset: u64,
}

impl LogFile {
    /// Reads the next complete records.
    fn read(&mut self) -> io::Result<Vec<LogChunk>> {
        let mut buffer = Vec::new();
        let mut chunks = Vec::new();
        self.file.seek(SeekFrom::Start(self.offset))?;
        (&self.file).take(READ_LEN).read_to_end(&mut buffer)?;

        let mut rest = &buffer[..];
        while let Some((time, record)) = rest.split_first_chunk() {
            let (is_stderr, data, length) = match Message::parse(record) {
                Ok(Some((Message::Stdout(data), length))) => (false, data, length),
                Ok(Some((Message::Stderr(data), length))) => (true, data, length),
                _ => break,
            };
            chunks.push(LogChunk { time: u64::from_be_bytes(*time), is_stderr, data });
            rest = &record[length..];
        }

        self.offset += (buffer.len() - rest.len()) as u64;
        Ok(chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of records of the maximum size that fit in one file.
    const PER_FILE: u64 = 31;

    fn append_large(writer: &mut LogWriter, times: std::ops::Range<u64>) {
        times.for_each(|time| writer.append(time, &Message::Stdout(vec![0; MAX_PAYLOAD_LEN])).unwrap());
    }

    fn read_times(reader: &mut LogReader) -> Vec<u64> {
        let batches = std::iter::from_fn(|| Some(reader.read().unwrap()).filter(|chunks| !chunks.is_empty()));
        batches.flatten().map(|chunk| chunk.time).collect()
    }

    #[test]
    fn bounds_log_size() {
        let dir = tempfile::tempdir().unwrap();
        append_large(&mut LogWriter::new(dir.path()), 0..3 * PER_FILE);
        let size: u64 = dir.path().read_dir().unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).sum();
        assert!(size <= LogReader::CAPACITY, "{size}");
        assert_eq!(read_times(&mut LogReader::new(dir.path())), Vec::from_iter(PER_FILE..3 * PER_FILE));
    }

    #[test]
    fn follows_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = LogWriter::new(dir.path());
        let mut reader = LogReader::new(dir.path());

        // No file, then no rotation, two rotations and one rotation between reads.
        for times in [0..0, 0..2, 2..2 * PER_FILE + 1, 2 * PER_FILE + 1..3 * PER_FILE + 1] {
            append_large(&mut writer, times.clone());
            assert_eq!(read_times(&mut reader), Vec::from_iter(times));
        }
    }

    #[test]
    fn replaces_incomplete_record() {
        let dir = tempfile::tempdir().unwrap();
        append_large(&mut LogWriter::new(dir.path()), 0..2);
        let file = File::options().write(true).open(dir.path().join(CURRENT)).unwrap();
        file.set_len(file.metadata().unwrap().len() - 1).unwrap();
        let mut reader = LogReader::new(dir.path());
        assert_eq!(read_times(&mut reader), [0]);

        LogWriter::new(dir.path()).append(7, &Message::Stderr(b"next boot".into())).unwrap();
        assert_eq!(reader.read().unwrap(), [LogChunk { time: 7, is_stderr: true, data: b"next boot".into() }]);
    }
}
