//! The jails of the local node's supervisors, which all have the same user.
//!
//! Access to a pod's directory is access to its guest. The pods of a dedicated supervisor therefore have their own
//! guest root, which the shared supervisor does not see:
//!
//! | Path under the guest root | Visible to |
//! |---|---|
//! | `<pod>/` | The shared supervisor |
//! | `.d/<host port>/<pod>/` | One dedicated supervisor |
//! | Both, the latter through a symlink `<pod>` | The syscall supervisor |

use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_daemon::files::parent_dir;
use nova_launcher::{Jail, Role};
use toml::Table;

use crate::host::dirs;

/// The name is short, because the paths of sockets are limited.
const DEDICATED_ROOTS: &str = ".d";

/// Keys of files that a supervisor reads or connects to. They are replaced while it runs, so it gets their directories.
const INPUT_FILES: [&str; 7] = [
    "endpoints.control",
    "endpoints.file",
    "policy.bundle",
    "policy.keys",
    "profiles.keys",
    "resolver.hosts_file",
    "resolver.resolv_conf",
];
const INPUT_DIRS: [&str; 3] = ["identity.dir", "credentials.dir", "profiles.dir"];
/// Keys of paths that a supervisor creates.
const OUTPUT_FILES: [&str; 4] = ["audit.file", "admin.socket", "policy.store", "node.run_dir"];
const OUTPUT_DIRS: [&str; 1] = ["recording.dir"];
/// Read to size the thread pool and the memory budget.
const RESOURCE_PATHS: [&str; 2] = ["/sys/fs/cgroup", "/sys/devices/system/cpu"];

/// Returns the guest root of the dedicated supervisor that listens on `host_port`.
pub(super) fn dedicated_root(guest_root: &Path, host_port: u32) -> PathBuf {
    guest_root.join(DEDICATED_ROOTS).join(host_port.to_string())
}

/// Returns the jail of the supervisor whose configuration is at `path`.
pub(super) fn from_config(path: &Path, is_syscall_supervisor: bool) -> io::Result<Jail> {
    let config: Table = fs::read_to_string(path)?.parse().map_err(io::Error::other)?;
    let mut jail = Jail::new(Role::Supervisor, None);
    jail.read(path);

    for file in paths(&config, &INPUT_FILES) {
        jail.read(parent_dir(file));
    }
    for dir in paths(&config, &INPUT_DIRS) {
        jail.read(dir);
    }
    for file in paths(&config, &OUTPUT_FILES) {
        jail.write(parent_dir(file));
    }
    for dir in paths(&config, &OUTPUT_DIRS) {
        jail.write(dir);
    }
    for path in RESOURCE_PATHS {
        jail.system(path);
    }

    for root in paths(&config, &["guests.root"]) {
        if is_syscall_supervisor {
            jail.write_with_symlinks(root);
        } else {
            let dedicated = root.join(DEDICATED_ROOTS);
            dirs::create(&dedicated, 0o711, None, None)?;
            jail.write(root);
            jail.hide(dedicated);
        }
    }

    Ok(jail)
}

/// Returns the values of those `keys` that are set.
fn paths<'a>(config: &'a Table, keys: &'a [&str]) -> impl Iterator<Item = &'a Path> {
    keys.iter().filter_map(|key| {
        let (section, name) = key.split_once('.')?;
        config.get(section)?.get(name)?.as_str().map(Path::new)
    })
}
