//! A line of either supervisor's log.

use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantNames};

use crate::code::Code;
use crate::network::NetworkRecord;
use crate::syscall::SyscallRecord;
use crate::verdict::{Outcome, Verdict};

/// One line of the audit log of nova-supervisor or nova-syscall-supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum Record {
    /// A record with a direction.
    Network(Box<NetworkRecord>),
    /// A record about the log itself.
    Log(LogRecord),
    /// Any other record.
    Syscall(Box<SyscallRecord>),
}

/// A record about the log's own files, or about its writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "log"))]
// `kind` is serialized first, which the verifier of the hash chain relies on.
#[serde(tag = "kind", rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum LogRecord {
    /// nova-syscall-supervisor has started.
    Started {
        /// RFC 3339, UTC, with microseconds.
        #[serde(default)]
        time: String,
        /// The node.
        #[serde(default)]
        node: String,
    },
    /// The first record after a rotation. It ties the new file to the end of the old one, even if nothing follows.
    Rotated {
        /// RFC 3339, UTC, with microseconds.
        #[serde(default)]
        time: String,
        /// Name of the rotated file, without a directory.
        #[serde(default)]
        file: String,
        /// Its size in bytes.
        #[serde(default)]
        size: u64,
    },
    /// Retention deletes a rotated file. Written and synced before the file is removed.
    Deleted {
        /// RFC 3339, UTC, with microseconds.
        #[serde(default)]
        time: String,
        /// Name of the rotated file, without a directory.
        #[serde(default)]
        file: String,
        /// Its size in bytes.
        #[serde(default)]
        size: u64,
        /// SHA-256 hash of its last line.
        #[serde(default)]
        last_hash: String,
        /// The setting that applied.
        #[serde(default)]
        reason: Code<RetentionLimit>,
    },
    /// Counts records that were never written.
    Discarded {
        /// RFC 3339, UTC, with microseconds.
        #[serde(default)]
        time: String,
        /// The number of records since the previous record of this kind.
        #[serde(default)]
        count: u64,
    },
    /// Covers a partial line, which a crash or a full disk has left.
    Torn {
        /// SHA-256 hash of the partial line.
        #[serde(default)]
        sha256: String,
    },
}

/// The setting that causes a rotated file to be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum RetentionLimit {
    /// The total size of the rotated files.
    RetainBytes,
    /// The age of the file.
    RetainDays,
}

/// The fields that determine the type of a record. Both supervisors use the kind `connection`.
#[derive(Deserialize)]
struct Discriminator {
    #[serde(default)]
    kind: String,
    direction: Option<IgnoredAny>,
}

impl Record {
    /// Parses a line.
    ///
    /// # Errors
    /// Fails if the line is not a JSON object, or if a known field is repeated or has the wrong JSON type.
    pub fn parse(line: impl AsRef<[u8]>) -> serde_json::Result<Self> {
        let line = line.as_ref();
        // serde would also read a struct from an array.
        if !line.trim_ascii_start().starts_with(b"{") {
            return Err(serde_json::Error::custom("expected a JSON object"));
        }

        let Discriminator { kind, direction } = serde_json::from_slice(line)?;
        if direction.is_some() {
            serde_json::from_slice(line).map(Self::Network)
        } else if LogRecord::VARIANTS.contains(&kind.as_str()) {
            serde_json::from_slice(line).map(Self::Log)
        } else {
            serde_json::from_slice(line).map(Self::Syscall)
        }
    }

    /// Returns the time in RFC 3339 format, which sorts as text. It is empty in a `torn` record.
    pub fn time(&self) -> &str {
        match self {
            Self::Network(record) => &record.time,
            Self::Syscall(record) => &record.time,
            Self::Log(
                LogRecord::Started { time, .. }
                | LogRecord::Rotated { time, .. }
                | LogRecord::Deleted { time, .. }
                | LogRecord::Discarded { time, .. },
            ) => time,
            Self::Log(LogRecord::Torn { .. }) => "",
        }
    }

    /// Returns the ID that `replay` accepts, or an empty string.
    pub fn id(&self) -> &str {
        match self {
            Self::Network(record) => record.id(),
            Self::Syscall(record) => &record.id,
            Self::Log(_) => "",
        }
    }

    /// Returns the tenant of the local workload, or an empty string.
    pub fn tenant(&self) -> &str {
        match self {
            Self::Network(record) => &record.tenant,
            Self::Syscall(record) => &record.tenant,
            Self::Log(_) => "",
        }
    }

    /// Returns the local workload, or an empty string.
    pub fn workload(&self) -> &str {
        match self {
            Self::Network(record) => &record.workload,
            Self::Syscall(record) => &record.workload,
            Self::Log(_) => "",
        }
    }

    /// Returns the UID of the local pod, or an empty string.
    pub fn pod_uid(&self) -> &str {
        match self {
            Self::Network(record) => &record.pod_uid,
            Self::Syscall(record) => &record.pod_uid,
            Self::Log(_) => "",
        }
    }

    /// Returns the verdict on the call.
    pub fn verdict(&self) -> &Code<Verdict> {
        match self {
            Self::Network(record) => &record.verdict,
            Self::Syscall(record) => &record.event.verdict,
            Self::Log(_) => &Code::Absent,
        }
    }

    /// Returns the label of the reason for the verdict, for display and grouping.
    pub fn reason_label(&self) -> &str {
        match self {
            Self::Network(record) => record.reason.as_str(),
            Self::Syscall(record) => record.event.reason.as_str(),
            Self::Log(_) => "",
        }
    }

    /// Returns the number of calls that the record stands for.
    pub fn count(&self) -> u64 {
        match self {
            Self::Network(record) => record.count.unwrap_or(1),
            Self::Syscall(record) => record.count,
            Self::Log(_) => 0,
        }
    }

    /// Returns the result of the call for the app, or `None` if the record is about the log.
    pub fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::Network(record) => Some(record.outcome()),
            Self::Syscall(record) => Some(record.event.outcome()),
            Self::Log(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_supervisors_apart() {
        assert!(matches!(Record::parse(r#"{"kind":"connection","direction":"egress"}"#), Ok(Record::Network(_))));
        assert!(matches!(Record::parse(r#"{"kind":"connection"}"#), Ok(Record::Syscall(_))));
        assert!(matches!(Record::parse(r#"{"kind":"torn"}"#), Ok(Record::Log(LogRecord::Torn { .. }))));
    }

    #[test]
    fn reads_record_of_newer_release() {
        let line = r#"{"kind":"quic","direction":"egress","verdict":"deny","reason":"new","detail":"newer","extra":[1],
            "dest_skipped":[{"action":"hedged","extra":1}]}"#;
        let Ok(Record::Network(record)) = Record::parse(line) else { unreachable!("{line} is a network record") };

        assert_eq!(record.outcome(), Outcome::Denied);
        assert_eq!(record.detail.as_str(), "newer");
        assert_eq!(record.explain(), "The supervisor reported new.");

        let syscall = Record::parse(r#"{"kind":"io_uring","verdict":"deny","reason":"new","extra":1}"#).unwrap();
        assert_eq!(syscall.outcome(), Some(Outcome::Denied));
        assert_eq!(syscall.reason_label(), "new");
    }

    #[test]
    fn rejects_ambiguous_lines() {
        for line in
            [r#"["",1]"#, r#"{"tenant":"a","tenant":"b"}"#, r#"{"direction":"egress","tenant":"a","tenant":"b"}"#]
        {
            assert!(Record::parse(line).is_err(), "{line}");
        }
    }
}
