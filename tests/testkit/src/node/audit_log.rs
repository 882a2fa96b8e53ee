//! Incremental reader for the audit log, which tests poll often and which can hold thousands of records.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::Value;

#[derive(Default)]
pub(crate) struct AuditLog {
    /// Inode of the file last read, to detect rotation.
    inode: u64,
    /// Offset just past the last complete record read.
    offset: u64,
    records: Vec<Value>,
}

impl AuditLog {
    /// Returns all complete records, or none if the file does not exist.
    pub(crate) fn read(&mut self, path: &Path) -> &[Value] {
        let Ok(mut file) = File::open(path) else { return &[] };
        let meta = file.metadata().unwrap();
        if meta.ino() != self.inode || meta.len() < self.offset {
            *self = Self { inode: meta.ino(), ..Self::default() };
        }

        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.offset)).and_then(|_| file.read_to_end(&mut bytes)).unwrap();

        // A partially written record may end in the middle of a UTF-8 sequence.
        let end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let complete = std::str::from_utf8(&bytes[..end]).unwrap();
        let parse =
            |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("audit record is not valid JSON: {line}"));
        self.records.extend(complete.lines().map(parse));
        self.offset += complete.len() as u64;
        &self.records
    }
}
