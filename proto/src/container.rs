//! The container that `nova-init` runs from an OCI image, and the console protocol that controls it.
//!
//! The host opens one connection to [`crate::link::CONSOLE_PORT`] per session, with a
//! [`Console`](crate::hello::HelloKind::Console) hello that carries the console token. After the status byte, both
//! sides exchange [`Message`]s. Half-close is not used. The first message selects the session:
//!
//! | First message | Session |
//! |---|---|
//! | [`Message::Start`] | Starts the container and carries its standard streams. Accepted once per boot |
//! | [`Message::Exec`] | Starts another process in the container and carries its standard streams |
//! | [`Message::Files`] | Reads or writes the container's files, with the streams of a process |
//! | [`Message::Signal`] | Signals the main process, even while its input is blocked |
//! | [`Message::Clock`] | Sets a microVM's clock |
//!
//! ```text
//! offset 0    1                   5
//!        type length (big endian) payload
//! ```

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use crate::settings::*;

/// Length of a message header, in bytes.
pub const HEADER_LEN: usize = 5;
/// Maximum length of a payload, in bytes.
pub const MAX_PAYLOAD_LEN: usize = 256 * 1024;
/// The subdirectory of a volume that containers see. It exists once a guest has initialized the volume.
pub const VOLUME_DATA_DIR: &str = "data";
/// Docker's default.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of a container that reach `nova-init` unchanged. Each field is also a key of a pod's `guest` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ContainerOptions {
    /// The container's host name, then its other names in `/etc/hosts`. If empty, it is named after the workload.
    pub hostnames: Vec<String>,
    /// Whether the root file system is read-only.
    pub read_only: bool,
    /// Time between the stop signal and `SIGKILL`, in seconds.
    pub stop_timeout_s: Option<u64>,
    /// CPU limit, in thousandths of a CPU.
    pub millicpus: Option<u64>,
    /// Maximum number of processes and threads, or 0 for no limit. If absent, the node's default applies.
    pub pids_limit: Option<u64>,
    /// Whether PID 1 is an init that forwards signals to the main process and reaps orphans.
    pub init: bool,
    /// Whether processes may create user namespaces, and mount file systems in them. Needs a microVM.
    pub nested: bool,
    /// Time from each start of the main process until the host stops it, in seconds.
    pub timeout_s: Option<u64>,
    /// Capabilities to keep despite `cap_drop`, as `CAP_CHOWN` or `ALL`. None is given beyond the defaults.
    pub cap_add: Vec<String>,
    /// Capabilities to remove from the bounding set.
    pub cap_drop: Vec<String>,
    /// Whether setuid bits and file capabilities have no effect.
    pub no_new_privileges: bool,
    /// Resource limits of each process. The last one of a name applies.
    pub ulimits: Vec<Ulimit>,
    /// Kernel parameters. Only those of the IPC namespace and of the guest's own sockets are applied.
    pub sysctls: BTreeMap<String, String>,
    /// Supplementary groups of each process, as names or numbers.
    pub group_add: Vec<String>,
    /// Additional lines of `/etc/hosts`.
    pub extra_hosts: Vec<ExtraHost>,
    /// Size of `/dev/shm`, in bytes.
    pub shm_size: Option<u64>,
    /// The main process's `host_term`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_term: Option<String>,
}

impl ContainerOptions {
    /// Returns the capability bounding set, by the precedence of Docker's `TweakCapabilities`.
    pub fn capabilities(&self) -> Vec<&'static str> {
        let is_added = |name: &str| self.cap_add.iter().any(|added| added == name);
        let is_dropped = |name: &str| self.cap_drop.iter().any(|dropped| dropped == name);

        let mut kept = SAFE_CAPABILITIES.to_vec();
        if is_added(ALL_CAPABILITIES) {
            kept.retain(|name| !is_dropped(name));
        } else {
            kept.retain(|name| is_added(name) || !(is_dropped(name) || is_dropped(ALL_CAPABILITIES)));
        }
        kept
    }

    /// Returns the time between the stop signal and `SIGKILL`.
    pub fn stop_timeout(&self) -> Duration {
        self.stop_timeout_s.map_or(DEFAULT_STOP_TIMEOUT, Duration::from_secs)
    }
}

/// A container, with the image's configuration and the pod's overrides already merged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ContainerConfig {
    /// Authenticates console sessions. It differs from the boot token, which supervisors also know.
    pub console_token: [u8; 16],
    /// The container's root file system.
    pub root: RootFs,
    /// The main process.
    pub process: Process,
    /// Whether a process may start as UID 0. User names are resolved in the guest, so only it can check this.
    pub allow_root: bool,
    /// Additional mounts. If symlinks give several the same target, the last one applies.
    pub mounts: Vec<Mount>,
    /// Number of the signal that requests shutdown.
    pub stop_signal: u8,
    /// The command that reports the container's health.
    pub healthcheck: Option<Healthcheck>,
    /// The limits of the container's cgroup. If they are present, a process guest must have a cgroup namespace
    /// whose root has no processes. A microVM always has cgroups.
    pub limits: Option<ResourceLimits>,
    /// Path of the OCI runtime in the guest.
    pub runtime: PathBuf,
    /// The pod's own settings. `limits` has the effective values of those that need a cgroup.
    pub options: ContainerOptions,
    /// Whether this boot only serves file sessions, until it gets a signal. It has no network, and runs nothing
    /// from the image.
    #[serde(default)]
    pub is_files_only: bool,
}

impl std::fmt::Debug for ContainerConfig {
    /// Omits the token and the environment.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ContainerConfig").field("root", &self.root).finish_non_exhaustive()
    }
}

/// Limits on all processes of a container together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ResourceLimits {
    /// Memory, in MiB. A microVM lowers the limit to the memory that it has available.
    pub memory_mib: Option<u64>,
    /// CPU time, in thousandths of a CPU.
    pub millicpus: Option<u64>,
    /// Number of processes and threads.
    pub pids: Option<u64>,
}

/// The layers of a container's root, which the guest combines with overlayfs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RootFs {
    /// The flattened image: a SquashFS disk or a directory.
    pub image: Storage,
    /// The writable layer: an ext4 disk or a directory. It persists across boots.
    pub writable: Storage,
}

/// A file system that the host provides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Storage {
    /// The virtio-blk device with this serial number.
    Disk(String),
    /// The virtio-fs device with this tag.
    Share(String),
    /// A directory that is already visible to `nova-init`.
    Directory(PathBuf),
}

/// A mount in the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// Absolute path in the container.
    pub target: PathBuf,
    /// The contents of the mount.
    pub source: MountSource,
    /// Whether the container cannot write to it.
    pub read_only: bool,
    /// The settings of a volume or tmpfs.
    #[serde(default)]
    pub options: MountOptions,
}

/// The contents of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MountSource {
    /// A volume. On first use it receives the image's files, owner and mode at the target, as under Docker.
    Volume(Storage),
    /// A host directory, or one file in it.
    Bind {
        /// The directory.
        storage: Storage,
        /// Name of the file to mount instead of the directory.
        file: Option<String>,
    },
    /// An empty tmpfs.
    Tmpfs,
    /// `/dev/null`, which hides a file.
    Null,
    /// A directory that the host has filled for this container. It belongs to the user of the main process.
    Workspace(Storage),
}

/// A process in the container. In an exec session, absent values are those of the main process, and `env` is added to
/// its environment.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Process {
    /// The program and its arguments.
    pub args: Vec<String>,
    /// Variables as `NAME=value`. The last value of a name applies.
    pub env: Vec<String>,
    /// Working directory. It is created if it is missing.
    pub workdir: Option<String>,
    /// `user[:group]`, as names or numbers.
    pub user: Option<String>,
    /// Whether the standard streams are a pseudo-terminal.
    pub tty: bool,
    /// Whether standard input stays open until the host closes it.
    pub stdin: bool,
    /// The `TERM` of the user's terminal. With it and `tty`, the defaults of `TERM` and `LANG` depend on the image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_term: Option<String>,
}

/// The request of a [`Message::Files`] session. Paths and symlinks are resolved in the container's root.
///
/// After a failure, the exit code is not 0 and standard error has the cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum FileRequest {
    /// Prints a [`FileStat`] as JSON, or `null` if there is no such file.
    Stat {
        /// The file.
        path: PathBuf,
        /// Whether a final symlink is followed.
        follow: bool,
    },
    /// Prints a tar archive.
    Read {
        /// The file or directory.
        path: PathBuf,
        /// Whether a final symlink is followed.
        follow: bool,
        /// Its name in the archive. With `.`, the contents of a directory are at the top.
        name: PathBuf,
    },
    /// Extracts a tar archive from standard input.
    Write {
        /// An existing directory.
        dir: PathBuf,
        /// Whether files get the archive's owners and setuid bits, instead of the user of the main process.
        keep_owners: bool,
    },
}

/// The result of [`FileRequest::Stat`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStat {
    /// The path that was examined. With `follow`, it has no symlinks.
    pub path: PathBuf,
    /// `st_mode`: the type and the permissions.
    pub mode: u32,
}

impl FileStat {
    /// Returns whether the file is a directory.
    pub fn is_dir(&self) -> bool {
        self.mode & 0o170_000 == 0o040_000
    }
}

/// A command that is run periodically in the container, with the semantics of Docker's `HEALTHCHECK`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Healthcheck {
    /// The program and its arguments.
    pub args: Vec<String>,
    /// Time between runs, in milliseconds.
    pub interval_ms: u64,
    /// Time after which a run has failed, in milliseconds.
    pub timeout_ms: u64,
    /// Time after the start during which failures are not counted, in milliseconds.
    pub start_period_ms: u64,
    /// Number of consecutive failures after which the container is unhealthy.
    pub retries: u32,
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WindowSize {
    /// Height.
    pub rows: u16,
    /// Width.
    pub columns: u16,
}

/// A console message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// To the guest: start the main process. The size is ignored without a terminal.
    Start(WindowSize),
    /// To the guest: start the JSON-encoded [`Process`].
    Exec(WindowSize, Vec<u8>),
    /// To the monitor: join the main process's streams, without its earlier output. Any number of clients can, and
    /// leaving does not close standard input.
    Attach,
    /// To the guest: input for the process.
    Stdin(Vec<u8>),
    /// To the guest: end of input.
    StdinClosed,
    /// To the guest: the terminal's size changed.
    Resize(WindowSize),
    /// To the guest: send the signal with this number to the session's process.
    Signal(u8),
    /// To the guest: the host's time, in milliseconds since the Unix epoch.
    Clock(u64),
    /// To the guest: serve the JSON-encoded [`FileRequest`].
    Files(Vec<u8>),
    /// To the host: the process has started.
    Started,
    /// To the host: standard output, or the output of the terminal.
    Stdout(Vec<u8>),
    /// To the host: standard error.
    Stderr(Vec<u8>),
    /// To the host: whether the container is healthy. Sent when that changes.
    Health(bool),
    /// To the host: why the process did not start or was killed. [`Message::Exit`] follows.
    Error(String),
    /// To the host: the process has failed after the kernel killed it, or another process of the container, for lack of
    /// memory. [`Message::Exit`] follows.
    OutOfMemory,
    /// To the host: the exit code, or 128 plus a signal number. Ends the session. For the main process, all output has
    /// been sent and all file systems are synced, so the VM may be killed.
    Exit(u8),
}

/// A message is too long, or its type or payload is invalid. The connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid console message")]
pub struct InvalidMessageError;

impl Message {
    /// Encodes the message.
    ///
    /// # Errors
    /// Fails if the payload exceeds [`MAX_PAYLOAD_LEN`].
    pub fn encode(&self) -> Result<Vec<u8>, InvalidMessageError> {
        let (kind, payload): (u8, &[u8]) = match self {
            Self::Start(size) => (1, &size.encode()),
            Self::Exec(size, process) => (2, &[&size.encode(), &process[..]].concat()),
            Self::Attach => (9, &[]),
            Self::Stdin(data) => (3, data),
            Self::StdinClosed => (4, &[]),
            Self::Resize(size) => (5, &size.encode()),
            Self::Signal(signal) => (6, &[*signal]),
            Self::Clock(time) => (7, &time.to_be_bytes()),
            Self::Files(request) => (8, request),
            Self::Started => (16, &[]),
            Self::Stdout(data) => (17, data),
            Self::Stderr(data) => (18, data),
            Self::Health(is_healthy) => (19, &[u8::from(*is_healthy)]),
            Self::Error(message) => (20, message.as_bytes()),
            Self::Exit(code) => (21, &[*code]),
            Self::OutOfMemory => (22, &[]),
        };

        if payload.len() > MAX_PAYLOAD_LEN {
            return Err(InvalidMessageError);
        }

        let length = u32::try_from(payload.len()).map_err(|_| InvalidMessageError)?;
        Ok([&[kind][..], &length.to_be_bytes(), payload].concat())
    }

    /// Parses the first message in `bytes`. Returns it with its encoded length, or `None` if it is incomplete.
    pub fn parse(bytes: &[u8]) -> Result<Option<(Self, usize)>, InvalidMessageError> {
        let Some((&[kind, length @ ..], rest)) = bytes.split_first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let length = usize::try_from(u32::from_be_bytes(length)).ok().filter(|length| *length <= MAX_PAYLOAD_LEN);

        let Some(payload) = rest.get(..length.ok_or(InvalidMessageError)?) else { return Ok(None) };
        let message = match (kind, payload) {
            (1, &[a, b, c, d]) => Self::Start(WindowSize::decode([a, b, c, d])),
            (2, &[a, b, c, d, ref process @ ..]) => Self::Exec(WindowSize::decode([a, b, c, d]), process.to_vec()),
            (9, []) => Self::Attach,
            (3, data) => Self::Stdin(data.to_vec()),
            (4, []) => Self::StdinClosed,
            (5, &[a, b, c, d]) => Self::Resize(WindowSize::decode([a, b, c, d])),
            (6, &[signal]) => Self::Signal(signal),
            (7, time) => Self::Clock(u64::from_be_bytes(time.try_into().map_err(|_| InvalidMessageError)?)),
            (8, request) => Self::Files(request.to_vec()),
            (16, []) => Self::Started,
            (17, data) => Self::Stdout(data.to_vec()),
            (18, data) => Self::Stderr(data.to_vec()),
            (19, &[health @ (0 | 1)]) => Self::Health(health == 1),
            (20, text) => Self::Error(String::from_utf8(text.to_vec()).map_err(|_| InvalidMessageError)?),
            (21, &[code]) => Self::Exit(code),
            (22, []) => Self::OutOfMemory,
            _ => return Err(InvalidMessageError),
        };
        Ok(Some((message, HEADER_LEN + payload.len())))
    }
}

impl WindowSize {
    fn encode(self) -> [u8; 4] {
        let [a, b] = self.rows.to_be_bytes();
        let [c, d] = self.columns.to_be_bytes();
        [a, b, c, d]
    }

    fn decode([a, b, c, d]: [u8; 4]) -> Self {
        Self { rows: u16::from_be_bytes([a, b]), columns: u16::from_be_bytes([c, d]) }
    }
}

#[cfg(feature = "io")]
impl Message {
    /// Writes the message to `stream`.
    pub async fn write(&self, stream: &mut (impl tokio::io::AsyncWrite + Unpin)) -> std::io::Result<()> {
        tokio::io::AsyncWriteExt::write_all(stream, &self.encode().map_err(std::io::Error::other)?).await
    }
}

/// Reads [`Message`]s from a stream.
#[cfg(feature = "io")]
#[derive(Debug)]
pub struct MessageReader<R> {
    stream: R,
    buffer: Vec<u8>,
}

#[cfg(feature = "io")]
impl<R: tokio::io::AsyncRead + Unpin> MessageReader<R> {
    /// Wraps `stream`.
    pub fn new(stream: R) -> Self {
        Self { stream, buffer: Vec::new() }
    }

    /// Returns the next message. The end of the stream is an [`std::io::ErrorKind::UnexpectedEof`] error. Cancel safe.
    pub async fn next(&mut self) -> std::io::Result<Message> {
        loop {
            if let Some((message, length)) = Message::parse(&self.buffer).map_err(std::io::Error::other)? {
                self.buffer.drain(..length);
                return Ok(message);
            }

            self.buffer.reserve(64 * 1024);
            if tokio::io::AsyncReadExt::read_buf(&mut self.stream, &mut self.buffer).await? == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_every_message() {
        let size = WindowSize { rows: 24, columns: 300 };
        for message in [
            Message::Clock(1 << 40),
            Message::Start(size),
            Message::Exec(size, b"{}".into()),
            Message::Stdin(vec![0, 255]),
            Message::StdinClosed,
            Message::Resize(size),
            Message::Signal(9),
            Message::Attach,
            Message::Started,
            Message::Stdout(vec![1; MAX_PAYLOAD_LEN]),
            Message::Stderr(Vec::new()),
            Message::Health(true),
            Message::Health(false),
            Message::Error("no such file".into()),
            Message::OutOfMemory,
            Message::Exit(137),
        ] {
            let bytes = message.encode().unwrap();
            assert_eq!(Message::parse(&bytes[..bytes.len() - 1]), Ok(None));
            assert_eq!(Message::parse(&[&bytes[..], b"next"].concat()), Ok(Some((message, bytes.len()))));
        }
    }

    #[test]
    fn rejects_oversized_console_message() {
        assert_eq!(Message::Stdout(vec![0; MAX_PAYLOAD_LEN + 1]).encode(), Err(InvalidMessageError));
        // The header alone must suffice, or a reader would buffer the payload.
        assert_eq!(Message::parse(&[17, 0, 4, 0, 1]), Err(InvalidMessageError));
    }

    #[test]
    fn rejects_malformed_messages() {
        let unknown_type: &[u8] = &[0, 0, 0, 0, 0];
        let short_size = &[1, 0, 0, 0, 3, 0, 24, 0];
        let health_of_two = &[19, 0, 0, 0, 1, 2];

        let invalid_utf8 = &[20, 0, 0, 0, 1, 255];
        let no_code = &[21, 0, 0, 0, 0];
        for bytes in [unknown_type, short_size, health_of_two, invalid_utf8, no_code] {
            assert_eq!(Message::parse(bytes), Err(InvalidMessageError), "{bytes:?}");
        }
    }
}
