//! The configuration file as validated values.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_daemon::config::{self, Document, SandboxConfig, value};
use nova_daemon::report::Report;
use nova_proto::link::{MIN_GUEST_PORT, SYSCALL_PORT};

/// Bytes of audit lines that one guest may cause in an hour, when nobody says it.
const DEFAULT_BYTES_PER_HOUR: u64 = 16 * 1024 * 1024;

/// The whole file.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the node in the audit log; rows of other nodes are not ours.
    pub node: String,
    /// Whether calls are recorded instead of refused.
    pub record: bool,
    /// How long a call that the profile does not allow waits for somebody's word; none: it fails at once.
    pub(crate) hold: Option<Duration>,
    /// User and group to run as after start; needs root at start.
    pub run_as: Option<(u32, u32)>,
    /// `endpoints.yaml`
    pub endpoints: PathBuf,
    /// What apps run under.
    pub profiles: ProfileConfig,
    /// Where guests are.
    pub(crate) guests: GuestConfig,
    /// What is on record.
    pub(crate) audit: AuditConfig,
    /// The operator's socket.
    pub socket: PathBuf,
    /// Exceptions to the sandbox.
    pub(crate) sandbox: SandboxConfig,
}

/// `[profiles]`
#[derive(Debug, Clone)]
pub struct ProfileConfig {
    /// Folder of signed profiles.
    pub dir: PathBuf,
    /// The keys that sign profiles and bundles.
    pub(crate) keys: PathBuf,
    /// The node's policy bundle, or a folder of such ones; the newest says what is revoked.
    pub(crate) bundle: Option<PathBuf>,
    /// Where the highest serials are kept over a restart; none: nowhere.
    pub serials: Option<PathBuf>,
}

/// `[guests]`
#[derive(Debug, Clone)]
pub(crate) struct GuestConfig {
    /// Folder of the per-pod folders with hybrid sockets.
    pub(crate) root: PathBuf,
    /// Whether to listen on AF_VSOCK.
    pub(crate) vsock: bool,
    /// Port that guests dial.
    pub(crate) port: u32,
}

/// `[audit]`
#[derive(Debug, Clone)]
pub(crate) struct AuditConfig {
    /// The log, one JSON object a line.
    pub(crate) file: PathBuf,
    /// What happens when it cannot be written: refuse (default) or go on.
    pub(crate) required: bool,
    /// What the lines of one guest may take.
    pub(crate) bytes_per_hour: u64,
}

impl Config {
    /// The port that guests dial.
    #[must_use]
    pub fn port(&self) -> u32 {
        self.guests.port
    }

    /// Reads and validates a file.
    ///
    /// # Errors
    /// All its mistakes at once.
    pub fn load(path: &Path) -> Result<Self, Report> {
        Self::parse(&config::read(path)?, path)
    }

    fn parse(text: &str, path: &Path) -> Result<Self, Report> {
        let document = Document::new(text, path);
        document.deny_unknown_sections(&["node", "endpoints", "profiles", "guests", "audit", "admin", "sandbox"]);
        let (node, sandbox) = parse_node(&document);
        let mut section = document.section("endpoints");
        let endpoints = section.file("file", "write the path of the endpoints file, such as \"endpoints.yaml\"");
        section.finish();
        let profiles = parse_profiles(&document);
        let guests = parse_guests(&document);
        let audit = parse_audit(&document);
        let socket = config::admin_socket(&document);
        document.finish()?;
        let assemble = || {
            let (node, record, hold, run_as) = node?;
            let (endpoints, profiles, guests) = (endpoints?, profiles?, guests?);
            Some(Self {
                node,
                record,
                hold,
                run_as,
                endpoints,
                profiles,
                guests,
                audit: audit?,
                socket: socket?,
                sandbox,
            })
        };
        assemble().ok_or_else(Report::default)
    }
}

/// Name, whether it records, how long calls wait for people, and whom the process becomes.
type NodeSection = (String, bool, Option<Duration>, Option<(u32, u32)>);

fn parse_node(document: &Document<'_>) -> (Option<NodeSection>, SandboxConfig) {
    let mut section = document.section("node");
    let id = section.required("id", value::dns_name, "write the node's name, such as \"node-1\"");
    let mode = section.optional("mode", value::one_of(&["production", "dev"]));
    let record = section.optional("record", value::flag).unwrap_or(false);
    // An unreadable mode is one mistake, not two.
    let is_production = mode.map_or(!section.has("mode"), |mode| mode == "production");
    if record && is_production {
        let remedy = "record on a dev node, or remove record";
        section.reject("record", "lets apps call what nobody has approved, which production does not", remedy);
    }
    let hold = section.optional("hold", value::duration);
    if hold.is_some() && is_production {
        section.reject("hold", "lets calls wait for people, which production does not", "remove hold");
    }
    let run_as = config::run_as(&mut section);
    section.finish();
    (id.map(|id| (id, record, hold, run_as)), config::sandbox(document, !is_production))
}

fn parse_profiles(document: &Document<'_>) -> Option<ProfileConfig> {
    let mut section = document.section("profiles");
    let dir = section.file("dir", "write the path of the folder with signed profiles");
    let keys = section.file("keys", "write the path of the keys that sign profiles, such as \"keys.json\"");
    let bundle = section.optional_file("bundle");
    let serials = section.optional_file("serials");
    if dir.is_some() && serials.as_deref().and_then(Path::parent) == dir.as_deref() {
        section.reject("serials", "is in the folder of profiles, as if it were one", "write it somewhere else");
    }
    section.finish();
    Some(ProfileConfig { dir: dir?, keys: keys?, bundle, serials })
}

fn parse_guests(document: &Document<'_>) -> Option<GuestConfig> {
    let mut section = document.section("guests");
    let root = section.file("root", "write the folder that holds a folder for each pod");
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
    section.finish();
    Some(AuditConfig { file: file?, required, bytes_per_hour: bytes.unwrap_or(DEFAULT_BYTES_PER_HOUR) })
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
        let config = parse(VALID).expect("valid");
        assert_eq!((config.guests.port, config.guests.vsock, config.audit.required), (SYSCALL_PORT, false, true));
        assert_eq!(config.profiles.dir, Path::new("/etc/nova/profiles"));
    }

    #[test]
    fn reports_all_errors_at_once() {
        let text = VALID
            .replace("\"dev\"", "\"production\"\nhold = \"30s\"")
            .replace("dir =", "folder =")
            .replace("root = \"guests\"", "port = 1024");
        let report = parse(&text).expect_err("mistakes");
        for key in ["node.record", "node.hold", "profiles.dir", "profiles.folder", "guests.root", "guests.port"] {
            assert!(report.contains(key), "{key}: {report}");
        }
    }
}
