//! The files through which a node agent drives the syscall supervisor.
//!
//! Generators serialize a [`file::ConfigFile`] as `syscalls.toml`, and [`Config::load`] validates it. The agent lists
//! its guests in an [`EndpointsFile`].

mod endpoints;
pub mod file;

use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_daemon::audit::LogLimits;
use nova_daemon::config::{self, Document, SandboxConfig, value};
use nova_daemon::report::Report;
use nova_profile::store::ProfileConfig;
use nova_proto::link::{MIN_GUEST_PORT, SYSCALL_PORT};

pub use self::endpoints::{EndpointEntry, EndpointsFile};

/// Default audit log quota per guest, in bytes per hour.
const DEFAULT_BYTES_PER_HOUR: u64 = 16 * 1024 * 1024;

/// The validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's name, used in audit records and to select this node's endpoints.
    pub node: String,
    /// Whether syscalls outside the profile are recorded and allowed instead of denied.
    pub record: bool,
    /// Directory for the recordings of single pods. If `None`, no pod can ask to be recorded.
    pub recordings: Option<PathBuf>,
    /// How long a syscall outside the profile waits for operator approval. `None` denies it immediately.
    pub hold: Option<Duration>,
    /// The UID and GID to switch to after startup. Requires starting as root.
    pub run_as: Option<(u32, u32)>,
    /// `[files] poll_interval`.
    pub file_poll_interval: Option<Duration>,
    /// Path of the endpoints file.
    pub endpoints: PathBuf,
    /// The location of profiles and their verification keys.
    pub profiles: ProfileConfig,
    pub guests: GuestConfig,
    pub audit: AuditConfig,
    /// Path of the admin socket.
    pub socket: PathBuf,
    /// `None` disables the metrics server.
    pub metrics: Option<config::MetricsConfig>,
    /// Exceptions to the sandbox.
    pub sandbox: SandboxConfig,
}

/// The `[guests]` section.
#[derive(Debug, Clone)]
pub struct GuestConfig {
    /// Parent of the per-pod directories that hold hybrid vsock sockets.
    pub root: PathBuf,
    /// Whether to listen on `AF_VSOCK`.
    pub vsock: bool,
    /// The vsock port that guests connect to.
    pub port: u32,
}

/// The `[audit]` section.
#[derive(Debug, Clone)]
pub struct AuditConfig {
    /// Path of the audit log, in JSON Lines format.
    pub file: PathBuf,
    /// Whether syscalls are denied while the log is unwritable. Defaults to `true`.
    pub required: bool,
    /// Audit log quota per guest.
    pub bytes_per_hour: u64,
    pub limits: LogLimits,
}

impl Config {
    /// Reads and validates a configuration file, reporting all errors at once.
    pub fn load(path: &Path) -> Result<Self, Report> {
        Self::parse(&config::read(path)?, path)
    }

    fn parse(text: &str, path: &Path) -> Result<Self, Report> {
        let document = Document::new(text, path);
        let config = parse_sections(&document);
        document.finish()?;
        // Unreachable: `finish` has already returned an error for any missing value.
        config.ok_or_else(Report::default)
    }
}

/// The validated `[node]` section.
struct NodeConfig {
    id: String,
    record: bool,
    hold: Option<Duration>,
    run_as: Option<(u32, u32)>,
}

fn parse_sections(document: &Document<'_>) -> Option<Config> {
    let sections =
        ["node", "endpoints", "profiles", "recording", "guests", "audit", "admin", "metrics", "sandbox", "files"];
    document.deny_unknown_sections(&sections);

    let (node, sandbox) = parse_node(document);
    let mut section = document.section("endpoints");
    let endpoints = section.file("file", "set it to the path of the endpoints file, such as \"endpoints.yaml\"");
    section.finish();

    let profiles = parse_profiles(document);
    let mut section = document.optional_section("recording");
    let recordings = section.optional_file("dir");
    section.finish();

    let guests = parse_guests(document);
    let audit = parse_audit(document);
    let socket = config::admin_socket(document);
    let metrics = config::metrics(document, 0, &[]);
    let file_poll_interval = config::file_poll_interval(document);

    let NodeConfig { id, record, hold, run_as } = node?;
    Some(Config {
        node: id,
        record,
        recordings,
        hold,
        run_as,
        file_poll_interval,
        endpoints: endpoints?,
        profiles: profiles?,
        guests: guests?,
        audit: audit?,
        socket: socket?,
        metrics,
        sandbox,
    })
}

fn parse_node(document: &Document<'_>) -> (Option<NodeConfig>, SandboxConfig) {
    let mut section = document.section("node");
    let id = section.required("id", value::dns_name, "set it to the node's name, such as \"node-1\"");
    let mode = section.optional("mode", value::one_of(&["production", "dev"]));
    let record = section.optional("record", value::flag).unwrap_or(false);

    // An invalid mode has already been reported, so avoid follow-up errors.
    let is_production = mode.map_or(!section.has("mode"), |mode| mode == "production");
    if record && is_production {
        let remedy = "use a dev node, or remove record";
        section.reject("record", "allows unapproved syscalls, which is not permitted in production", remedy);
    }

    let hold = section.optional("hold", value::duration);
    if hold.is_some() && is_production {
        let message = "holds syscalls for manual approval, which is not permitted in production";
        section.reject("hold", message, "remove hold");
    }

    let run_as = config::run_as(&mut section);
    section.finish();
    (id.map(|id| NodeConfig { id, record, hold, run_as }), config::sandbox(document, !is_production))
}

fn parse_profiles(document: &Document<'_>) -> Option<ProfileConfig> {
    let mut section = document.section("profiles");
    let dir = section.file("dir", "set it to the directory of signed profiles");
    let keys = section.file("keys", "set it to the path of the profile verification keys, such as \"keys.json\"");
    let bundle = section.optional_file("bundle");

    let serials = section.optional_file("serials");
    if dir.is_some() && serials.as_deref().and_then(Path::parent) == dir.as_deref() {
        let message = "is inside the profile directory and would be read as a profile";
        section.reject("serials", message, "move it outside that directory");
    }

    section.finish();
    Some(ProfileConfig { dir: dir?, keys: keys?, bundle, serials })
}

fn parse_guests(document: &Document<'_>) -> Option<GuestConfig> {
    let mut section = document.section("guests");
    let root = section.file("root", "set it to the parent of the per-pod directories");
    let vsock = section.optional("vsock", value::flag).unwrap_or(false);
    let port = section.optional("port", value::id(MIN_GUEST_PORT..=u32::MAX - 1)).unwrap_or(SYSCALL_PORT);
    section.finish();
    Some(GuestConfig { root: root?, vsock, port })
}

fn parse_audit(document: &Document<'_>) -> Option<AuditConfig> {
    let mut section = document.section("audit");
    let file = config::audit_file(&mut section);
    let required = section.optional("required", value::flag).unwrap_or(true);
    let bytes = section.optional("bytes_per_hour", value::number(64 * 1024..=1 << 40));
    let limits = LogLimits::parse(&mut section);
    section.finish();
    Some(AuditConfig { file: file?, required, limits, bytes_per_hour: bytes.unwrap_or(DEFAULT_BYTES_PER_HOUR) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "
[node]
id = \"node-1\"
mode = \"dev\"
record = true
[endpoints]
file = \"endpoints.yaml\"
[profiles]
dir = \"profiles\"
keys = \"keys.json\"
[guests]
root = \"guests\"
[audit]
file = \"syscalls.jsonl\"
[admin]
socket = \"syscalls.sock\"
";

    fn parse(text: &str) -> Result<Config, String> {
        Config::parse(text, Path::new("/etc/nova/syscalls.toml")).map_err(|report| report.to_string())
    }

    #[test]
    fn applies_safe_defaults() {
        let config = parse(VALID).unwrap();
        assert_eq!((config.guests.port, config.guests.vsock, config.audit.required), (SYSCALL_PORT, false, true));
        assert_eq!(config.profiles.dir, Path::new("/etc/nova/profiles"));
    }

    #[test]
    fn reports_all_errors_at_once() {
        let text = VALID
            .replace("\"dev\"", "\"production\"\nhold = \"30s\"")
            .replace("dir =", "path =")
            .replace("root = \"guests\"", "port = 1024");

        let report = parse(&text).expect_err("config should be invalid");
        for key in ["node.record", "node.hold", "profiles.dir", "profiles.path", "guests.root", "guests.port"] {
            assert!(report.contains(key), "{key}: {report}");
        }
    }
}
