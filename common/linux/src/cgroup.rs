//! The cgroup v2 controllers that limit containers. See cgroups(7).

use std::path::Path;
use std::{fs, io};

/// The controllers behind a container's resource limits.
pub const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// Returns those of [`CONTROLLERS`] that the cgroup `dir` has.
pub fn controllers(dir: &Path) -> io::Result<Vec<&'static str>> {
    let text = fs::read_to_string(dir.join("cgroup.controllers"))?;
    let available: Vec<&str> = text.split_whitespace().collect();
    Ok(CONTROLLERS.into_iter().filter(|name| available.contains(name)).collect())
}

/// Passes the [`controllers`] of the cgroup `dir` on to its children. Fails if `dir` itself has processes.
pub fn enable_controllers(dir: &Path) -> io::Result<()> {
    let changes: Vec<String> = controllers(dir)?.iter().map(|name| format!("+{name}")).collect();
    fs::write(dir.join("cgroup.subtree_control"), changes.join(" "))
}
