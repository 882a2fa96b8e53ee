//! Configuration keys shared by all daemons.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;

use super::{Document, Section, value};

/// The `[sandbox]` section. The defaults are suitable for production.
#[derive(Debug, Clone, Default)]
pub struct SandboxConfig {
    /// Whether the daemon may run as uid 0.
    pub allow_root: bool,
    /// Whether the daemon may run with seccomp alone on a kernel without Landlock.
    pub allow_no_landlock: bool,
    /// Additional files and directories that the daemon may read.
    pub read: Vec<PathBuf>,
}

/// Reads `[sandbox]`. In dev mode both exceptions default to true.
pub fn sandbox(document: &Document<'_>, is_dev: bool) -> SandboxConfig {
    let mut section = document.optional_section("sandbox");
    let allow_root = section.optional("allow_root", value::flag).unwrap_or(is_dev);
    let allow_no_landlock = section.optional("allow_no_landlock", value::flag).unwrap_or(is_dev);
    let read = section.list("read", value::path).into_iter().map(|path| section.path(path)).collect();
    section.finish();
    SandboxConfig { allow_root, allow_no_landlock, read }
}

/// Reads the `uid` and `gid` that the daemon switches to after startup. Setting them requires starting as root.
pub fn run_as(section: &mut Section<'_>) -> Option<(u32, u32)> {
    // The kernel treats `u32::MAX` as "unchanged", and 0 would retain all privileges.
    let uid = section.optional("uid", value::id(1..=u32::MAX - 1));
    let gid = section.optional("gid", value::id(1..=u32::MAX - 1));
    for (key, other) in [("uid", "gid"), ("gid", "uid")] {
        if section.has(key) && !section.has(other) {
            let remedy = format!("add {other}, or remove {key} to keep running as the invoking user");
            section.reject(key, format!("is set without {other}"), remedy);
        }
    }

    uid.zip(gid)
}

/// Reads `[files] poll_interval`, the argument of [`crate::file_watch::set_idle_interval`].
pub fn file_poll_interval(document: &Document<'_>) -> Option<Duration> {
    let mut section = document.optional_section("files");
    let interval = section.optional("poll_interval", value::duration);
    section.finish();
    interval
}

/// Reads `[admin] socket`, the path of the admin socket.
pub fn admin_socket(document: &Document<'_>) -> Option<PathBuf> {
    let mut section = document.section("admin");
    let path = section.file("socket", "set it to the path of the admin socket, such as \"/run/nova/admin.sock\"");
    let socket = path.and_then(|path| section.check_socket_path("socket", path));
    section.finish();
    socket
}

/// The `[metrics]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsConfig {
    /// The address of this instance's server.
    pub listen: SocketAddr,
    /// The networks of the permitted clients. Defaults to loopback.
    pub allow_from: Vec<IpNet>,
}

/// Reads `[metrics]`, and adds `slot` to its port so that the instances of a node can share
/// the setting. Returns `None` if the section is absent.
pub fn metrics(document: &Document<'_>, slot: u8, workload_subnets: &[IpNet]) -> Option<MetricsConfig> {
    let mut section = document.optional_section("metrics");
    let remedy = "use an address of the node itself, such as \"127.0.0.1:9464\"";
    let address = if section.is_present() { section.required("listen", value::listen_address, remedy) } else { None };
    let mut allow_from = section.list("allow_from", value::subnet);
    if let Some(ip) = address.map(|address| address.ip()) {
        // A wildcard would match every workload address, including those of other instances.
        if ip.is_unspecified() {
            section.reject("listen", "is a wildcard, which includes workload addresses", remedy);
        } else if let Some(subnet) = workload_subnets.iter().find(|subnet| subnet.contains(&ip)) {
            section.reject("listen", format!("is in the workload subnet {subnet}"), remedy);
        } else if !ip.is_loopback() && !section.has("allow_from") {
            // A daemon cannot recognize the workloads of other instances and nodes.
            section.reject("listen", "is not a loopback address", "list the scrapers' networks in allow_from");
        }
    }

    if !section.has("allow_from") {
        allow_from.extend(["127.0.0.0/8", "::1/128"].iter().filter_map(|network| network.parse::<IpNet>().ok()));
    }

    section.finish();
    let listen = address.map(|address| SocketAddr::new(address.ip(), address.port().saturating_add(slot.into())))?;
    Some(MetricsConfig { listen, allow_from })
}

/// Reads `[audit] file`, the path of the audit log.
pub fn audit_file(section: &mut Section<'_>) -> Option<PathBuf> {
    section.file("file", "set it to the path of the audit log, such as \"audit.jsonl\"")
}
