//! What a process left open that was killed: streams with an `open` line and no `close`. The next process with the same log writes a
//! line `lost` for each, so that every `open` has its end.
//!
//! Looked at is the end of the log, and of the file beside it that it was renamed to last. This runs beside everything else.

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::time::SystemTime;

use nova_daemon::audit::{Lines, Tail, renamed};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::line::Kind;
use super::sink::AuditSink;

/// How much of the end of each file is looked at: half a million lines, read in a second or two.
const LOOK_BACK: u64 = 256 * 1024 * 1024;
/// Most bytes of open lines that are held meanwhile: those of 100,000 streams.
const HELD_MAX: usize = 64 * 1024 * 1024;
/// What an `open` line cannot know of the end, and its place in the log.
const UNKNOWN: [&str; 4] = ["bytes_in", "bytes_out", "duration_us", "previous"];

/// The ends of the logs as the process before this one left them.
pub struct Leftovers(Vec<Tail>);

/// What a line says first of all.
#[derive(Deserialize)]
struct Head<'a> {
    kind: &'a str,
    decision_id: &'a str,
}

/// Streams that are open at some place of the log, by decision id.
#[derive(Default)]
struct Open {
    lines: HashMap<String, Vec<u8>>,
    bytes: usize,
    /// Those for which there was no room.
    left_out: usize,
}

/// The fields of a line, in their order.
struct Fields(Vec<(String, Value)>);

impl Leftovers {
    /// Of the log at `path`. To be called when the log is ours, and before the first stream can be opened.
    #[must_use]
    pub fn of(path: &Path) -> Self {
        // A file that is not there, or a device, has nothing to tell.
        let former = renamed(path);
        let logs = former.as_deref().into_iter().chain([path]);
        Self(logs.filter_map(|path| Tail::open(path, LOOK_BACK).ok()).collect())
    }

    /// Writes a line for each stream that was left open. Reads files, so it blocks.
    pub fn tell(self, sink: &AuditSink) {
        let mut open = Open::default();
        for tail in self.0 {
            if let Err(error) = tail.each_line(|line| open.note(line)) {
                tracing::warn!(%error, "the audit log cannot be read: some streams that were left open may have no `lost` line");
            }
        }
        let (now, mut lines) = (SystemTime::now(), Lines::default());
        let found = open.lines.len();
        for line in open.lines.values().filter_map(|line| Fields::of_lost(line, now)) {
            sink.write_lost(&mut lines, &line);
        }
        sink.flush_lost(&mut lines);
        if found > 0 {
            let left_out = open.left_out;
            tracing::warn!(
                found,
                left_out,
                "streams were open when the process before this one was killed: see `lost` in the audit log"
            );
        }
    }
}

impl Open {
    fn note(&mut self, line: &[u8]) {
        // A summary has no id, and half a line no end.
        let Ok(Head { kind, decision_id }) = serde_json::from_slice(line) else { return };
        match kind {
            "open" if self.bytes + line.len() > HELD_MAX => self.left_out += 1,
            "open" => {
                self.bytes += line.len();
                self.lines.insert(decision_id.to_owned(), line.to_vec());
            }
            "close" | "lost" => {
                self.bytes -= self.lines.remove(decision_id).map_or(0, |line| line.len());
            }
            _ => {}
        }
    }
}

impl Fields {
    /// The line about the end of a stream of which only the `open` line is known.
    fn of_lost(open: &[u8], now: SystemTime) -> Option<Self> {
        let Self(mut fields) = serde_json::from_slice(open).ok()?;
        fields.retain(|(name, _)| !UNKNOWN.contains(&name.as_str()));
        for (name, value) in &mut fields {
            match name.as_str() {
                "time" => *value = humantime::format_rfc3339_micros(now).to_string().into(),
                "kind" => *value = serde_json::to_value(Kind::Lost).ok()?,
                _ => {}
            }
        }
        Some(Self(fields))
    }
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct InOrder;

        impl<'de> Visitor<'de> for InOrder {
            type Value = Fields;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an audit line")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
                let mut fields = Vec::new();
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(Fields(fields))
            }
        }

        deserializer.deserialize_map(InOrder)
    }
}

impl Serialize for Fields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn open_after(lines: &[&str]) -> Vec<String> {
        let mut open = Open::default();
        lines.iter().for_each(|line| open.note(line.as_bytes()));
        let mut ids: Vec<_> = open.lines.into_keys().collect();
        ids.sort();
        ids
    }

    #[test]
    fn what_has_an_end_is_not_lost_and_what_was_told_is_not_told_again() {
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
        ];
        assert_eq!(open_after(&lines), ["1"]);
    }

    #[test]
    fn a_lost_line_says_what_was_known_and_claims_nothing_about_the_end() {
        let open = r#"{"time":"2026-01-01T00:00:00.000000Z","kind":"open","decision_id":"1","verdict":"allow","bytes_in":0,"bytes_out":0,"duration_us":5,"input_hash":"1-a"}"#;
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        let lost = serde_json::to_string(&Fields::of_lost(open.as_bytes(), now).expect("a line")).expect("JSON");
        let wanted = r#"{"time":"1970-01-01T00:01:00.000000Z","kind":"lost","decision_id":"1","verdict":"allow","input_hash":"1-a"}"#;
        assert_eq!(lost, wanted);
    }
}
