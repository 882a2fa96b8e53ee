//! Keys that the configuration of every daemon has.

use std::path::PathBuf;

use super::{Document, Section, value};

/// The `[sandbox]` section. The default is that of production.
#[derive(Debug, Clone, Default)]
pub struct SandboxConfig {
    /// Whether the daemon may run as uid 0.
    pub allow_root: bool,
    /// Whether the daemon may run with seccomp alone on a kernel without Landlock.
    pub allow_no_landlock: bool,
    /// Further files and directories that the daemon may read.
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

/// `uid` and `gid`: whom the daemon becomes after its start, which then needs root.
pub fn run_as(section: &mut Section<'_>) -> Option<(u32, u32)> {
    // u32::MAX means "unchanged" to the kernel, and 0 would keep every right.
    let uid = section.optional("uid", value::id(1..=u32::MAX - 1));
    let gid = section.optional("gid", value::id(1..=u32::MAX - 1));
    match (section.has("uid"), section.has("gid")) {
        (true, false) => section.reject("uid", "stands alone", "add gid, or remove uid to stay who started it"),
        (false, true) => section.reject("gid", "stands alone", "add uid, or remove gid to stay who started it"),
        _ => {}
    }
    uid.zip(gid)
}

/// `[admin] socket`: where the operator asks.
pub fn admin_socket(document: &Document<'_>) -> Option<PathBuf> {
    let mut section = document.section("admin");
    let path = section.file("socket", "write the path of the socket, such as \"/run/nova/admin.sock\"");
    let socket = path.and_then(|path| section.check_socket_path("socket", path));
    section.finish();
    socket
}

/// `file` of `[audit]`: the log.
pub fn audit_file(section: &mut Section<'_>) -> Option<PathBuf> {
    section.file("file", "write the path of the audit log, such as \"audit.jsonl\"")
}
