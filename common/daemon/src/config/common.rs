//! Configuration keys shared by all daemons.

use std::path::PathBuf;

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

/// Reads `[audit] file`, the path of the audit log.
pub fn audit_file(section: &mut Section<'_>) -> Option<PathBuf> {
    section.file("file", "set it to the path of the audit log, such as \"audit.jsonl\"")
}
