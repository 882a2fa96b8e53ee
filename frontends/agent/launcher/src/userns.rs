//! User namespaces, in which a node runs without root.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Returns unshare(1) with the options that make the caller root of a new user namespace.
///
/// It runs through the wrapper in `install_dir`, to which nova's AppArmor profile attaches. A build directory has none.
pub fn unshare_user(install_dir: &Path) -> Command {
    let wrapper = install_dir.join("nova-unshare");
    let mut command = if wrapper.is_file() { Command::new(wrapper) } else { Command::new("unshare") };
    command.args(["--user", "--map-root-user"]);
    command
}

/// Returns whether this process is in a user namespace that maps only some IDs, whose root is not the host's.
pub fn is_rootless() -> bool {
    fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !map.contains(&u32::MAX.to_string()))
}
