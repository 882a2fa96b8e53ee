//! The audit log of a node, read on where the last look ended: a test looks many times, and a log has thousands of lines.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::Value;

#[derive(Default)]
pub(crate) struct AuditLog {
    /// Of the file that was read last: another one may be in its place.
    inode: u64,
    /// Bytes of whole lines that were read.
    offset: u64,
    records: Vec<Value>,
}

impl AuditLog {
    /// All lines that are whole by now; none when there is no file.
    pub(crate) fn read(&mut self, path: &Path) -> &[Value] {
        let Ok(mut file) = File::open(path) else { return &[] };
        let meta = file.metadata().expect("of an open file");
        if meta.ino() != self.inode || meta.len() < self.offset {
            *self = Self { inode: meta.ino(), ..Self::default() };
        }
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.offset)).and_then(|_| file.read_to_end(&mut bytes)).expect("readable");
        // What is being written may end within a letter.
        let end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let complete = std::str::from_utf8(&bytes[..end]).expect("UTF-8");
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"));
        self.records.extend(complete.lines().map(parse));
        self.offset += complete.len() as u64;
        &self.records
    }
}
