//! Configuration keys shared by all daemons.

use std::net::SocketAddr;
use std::path::PathBuf;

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

/// Reads the `uid` and `gid` that the daemon switches to after startup. Setting them requires
/// starting as root.
pub fn run_as(section: &mut Section<'_>) -> Option<(u32, u32)> {
    // The kernel treats `u32::MAX` as "unchanged", and 0 would retain all privileges.
    let uid = section.optional("uid", value::id(1..=u32::MAX - 1));
    let gid = section.optional("gid", value::id(1..=u32::MAX - 1));
    match (section.has("uid"), section.has("gid")) {
        (true, false) => {
            section.reject("uid", "is set without gid", "add gid, or remove uid to keep running as the invoking user")
        }
        (false, true) => {
            section.reject("gid", "is set without uid", "add uid, or remove gid to keep running as the invoking user")
        }
        _ => {}
    }
    uid.zip(gid)
}

/// Reads `[admin] socket`, the path of the admin socket.
pub fn admin_socket(document: &Document<'_>) -> Option<PathBuf> {
    let mut section = document.section("admin");
    let path = section.file("socket", "set it to the path of the admin socket, such as \"/run/nova/admin.sock\"");
    let socket = path.and_then(|path| section.check_socket_path("socket", path));
    section.finish();
    socket
}

/// Reads `[metrics] listen`, and adds `slot` to its port so that the instances of a node can share
/// the setting. Returns `None` if the section is absent.
pub fn metrics_address(document: &Document<'_>, slot: u8, workload_subnets: &[IpNet]) -> Option<SocketAddr> {
    let mut section = document.optional_section("metrics");
    let remedy = "use an address of the node itself, such as \"127.0.0.1:9464\"";
    let address = section.is_present().then(|| section.required("listen", value::listen_address, remedy)).flatten();
    if let Some(ip) = address.map(|address| address.ip()) {
        // A wildcard would match every workload address, including those of other instances.
        if ip.is_unspecified() {
            section.reject("listen", "is a wildcard, which includes workload addresses", remedy);
        } else if let Some(subnet) = workload_subnets.iter().find(|subnet| subnet.contains(&ip)) {
            section.reject("listen", format!("is in the workload subnet {subnet}"), remedy);
        }
    }
    section.finish();
    address.map(|address| SocketAddr::new(address.ip(), address.port().saturating_add(slot.into())))
}

/// Reads `[audit] file`, the path of the audit log.
pub fn audit_file(section: &mut Section<'_>) -> Option<PathBuf> {
    section.file("file", "set it to the path of the audit log, such as \"audit.jsonl\"")
}
