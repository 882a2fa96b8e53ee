//! Recovers streams and requests that a killed process left open. The next process to use the log writes a `lost`
//! record for each `open` that has no `close` or `request`.
//!
//! Only the most recent part of the log and its rotated files is scanned, in the background.

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::time::SystemTime;

use nova_audit::RecordKind;
use nova_daemon::audit::{LogTail, RecordBuffer};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::sink::AuditSink;

/// Bytes scanned in total: about a million records, or a few seconds of reading.
const MAX_SCAN_BYTES: u64 = 512 * 1024 * 1024;
/// Limit on the `open` records held during the scan, enough for 100,000 streams.
const MAX_HELD_BYTES: usize = 64 * 1024 * 1024;
/// Fields of an `open` record that do not carry over: the stream's totals, and the link to the preceding record.
const DROPPED_FIELDS: [&str; 4] = ["bytes_in", "bytes_out", "duration_us", "previous"];

/// The tails of the audit log files, as the previous process left them.
pub struct LostStreamScan(Vec<LogTail>);

/// The fields needed to pair `open` and `close` records.
#[derive(Deserialize)]
struct RecordHeader<'a> {
    kind: RecordKind,
    decision_id: &'a str,
}

/// The `open` records that are unmatched at the current scan position, by decision ID.
#[derive(Default)]
struct OpenStreams {
    records: HashMap<String, Vec<u8>>,
    bytes: usize,
    /// Number of records dropped because of the memory limit.
    dropped: usize,
}

/// The fields of a record, in their original order. They include any that only the release which wrote it knows.
struct OrderedFields(Vec<(String, Value)>);

impl LostStreamScan {
    /// Captures the tails of the log at `path`. Call this after acquiring the log and before opening any stream.
    pub fn new(path: &Path) -> Self {
        Self(LogTail::open_with_rotations(path, MAX_SCAN_BYTES))
    }

    /// Writes a `lost` record for each stream that was left open. Blocks on file I/O.
    pub(crate) fn write_lost_records(self, sink: &AuditSink) {
        let mut open = OpenStreams::default();
        for tail in self.0 {
            if let Err(error) = tail.for_each_line(|line| open.observe(line)) {
                tracing::warn!(%error, "failed to read the audit log: some streams that were left open may have no `lost` record");
            }
        }

        let now = SystemTime::now();
        let mut buffer = RecordBuffer::default();
        let found = open.records.len();

        for record in open.records.values().filter_map(|record| OrderedFields::lost_from_open(record, now)) {
            sink.write_lost(&mut buffer, &record);
        }

        sink.flush_lost(&mut buffer);
        if found > 0 {
            let dropped = open.dropped;
            tracing::warn!(
                found,
                dropped,
                "calls were open when the previous process was killed: see the `lost` records in the audit log"
            );
        }
    }
}

impl OpenStreams {
    fn observe(&mut self, line: &[u8]) {
        // Skip summaries, which have no ID, records about the log, and truncated records.
        let Ok(RecordHeader { kind, decision_id }) = serde_json::from_slice(line) else { return };
        match kind {
            RecordKind::Open if self.bytes + line.len() > MAX_HELD_BYTES => self.dropped += 1,
            RecordKind::Open => {
                self.bytes += line.len();
                self.bytes -= self.records.insert(decision_id.to_owned(), line.to_vec()).map_or(0, |line| line.len());
            }
            RecordKind::Close | RecordKind::Request | RecordKind::Lost => {
                self.bytes -= self.records.remove(decision_id).map_or(0, |line| line.len());
            }
            _ => {}
        }
    }
}

impl OrderedFields {
    fn lost_from_open(open: &[u8], now: SystemTime) -> Option<Self> {
        let Self(mut fields) = serde_json::from_slice(open).ok()?;
        fields.retain(|(name, _)| !DROPPED_FIELDS.contains(&name.as_str()));

        for (name, value) in &mut fields {
            match name.as_str() {
                "time" => *value = humantime::format_rfc3339_micros(now).to_string().into(),
                "kind" => *value = serde_json::to_value(RecordKind::Lost).ok()?,
                _ => {}
            }
        }

        Some(Self(fields))
    }
}

impl<'de> Deserialize<'de> for OrderedFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OrderedFieldsVisitor;

        impl<'de> Visitor<'de> for OrderedFieldsVisitor {
            type Value = OrderedFields;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an audit record")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OrderedFields, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(OrderedFields(fields))
            }
        }

        deserializer.deserialize_map(OrderedFieldsVisitor)
    }
}

impl Serialize for OrderedFields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ignores_closed_and_already_lost_streams() {
        let lines = [
            r#"{"kind":"open","decision_id":"1"}"#,
            r#"{"kind":"request","decision_id":"2","path":"/\"kind\":\"open\""}"#,
            r#"{"kind":"open","decision_id":"3"}"#,
            r#"{"kind":"summary","count":7}"#,
            r#"{"kind":"open","decision_id":"4"}"#,
            r#"{"kind":"open","deci"#,
            r#"{"kind":"close","decision_id":"3"}"#,
            r#"{"kind":"lost","decision_id":"4"}"#,
            r#"{"kind":"close","decision_id":"5"}"#,
            r#"{"kind":"open","decision_id":"6"}"#,
            r#"{"kind":"request","decision_id":"6"}"#,
        ];

        let mut open = OpenStreams::default();
        lines.iter().for_each(|line| open.observe(line.as_bytes()));
        assert_eq!(open.records.into_keys().collect::<Vec<_>>(), ["1"]);
    }

    #[test]
    fn lost_record_omits_stream_totals() {
        let open = r#"{"time":"2026-01-01T00:00:00.000000Z","kind":"open","decision_id":"1","verdict":"allow","bytes_in":0,"bytes_out":0,"duration_us":5,"input_hash":"1-a"}"#;
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        let lost = serde_json::to_string(&OrderedFields::lost_from_open(open.as_bytes(), now).unwrap()).unwrap();
        let expected = r#"{"time":"1970-01-01T00:01:00.000000Z","kind":"lost","decision_id":"1","verdict":"allow","input_hash":"1-a"}"#;
        assert_eq!(lost, expected);
    }
}
