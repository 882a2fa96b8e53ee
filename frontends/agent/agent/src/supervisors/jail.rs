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
use nova_supervisor_config::file::ConfigFile;
use nova_syscall_config::file::ConfigFile as SyscallConfigFile;

use crate::host::dirs;

/// The name is short, because the paths of sockets are limited.
const DEDICATED_ROOTS: &str = ".d";

/// Read to size the thread pool and the memory budget.
const RESOURCE_PATHS: [&str; 2] = ["/sys/fs/cgroup", "/sys/devices/system/cpu"];

/// The paths that a configuration names.
struct ConfiguredPaths {
    /// Files that the supervisor reads or connects to. They are replaced while it runs, so it gets their directories.
    input_files: Vec<PathBuf>,
    input_dirs: Vec<PathBuf>,
    /// Paths that the supervisor creates.
    output_files: Vec<PathBuf>,
    output_dirs: Vec<PathBuf>,
    guest_root: Option<PathBuf>,
}

/// Returns the guest root of the dedicated supervisor that listens on `host_port`.
pub(super) fn dedicated_root(guest_root: &Path, host_port: u32) -> PathBuf {
    guest_root.join(DEDICATED_ROOTS).join(host_port.to_string())
}

/// Returns the jail of the supervisor whose generated configuration is at `path`.
pub(super) fn from_config(path: &Path, is_syscall_supervisor: bool) -> io::Result<Jail> {
    let text = fs::read_to_string(path)?;
    let paths = if is_syscall_supervisor { syscall_supervisor_paths(&text)? } else { supervisor_paths(&text)? };

    let mut jail = Jail::new(Role::Supervisor, None);
    jail.read(path);

    for file in &paths.input_files {
        jail.read(parent_dir(file));
    }
    for dir in &paths.input_dirs {
        jail.read(dir);
    }
    for file in &paths.output_files {
        jail.write(parent_dir(file));
    }
    for dir in &paths.output_dirs {
        jail.write(dir);
    }
    for path in RESOURCE_PATHS {
        jail.system(path);
    }

    if let Some(root) = &paths.guest_root {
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

fn supervisor_paths(text: &str) -> io::Result<ConfiguredPaths> {
    let config: ConfigFile = toml::from_str(text).map_err(io::Error::other)?;
    Ok(ConfiguredPaths {
        input_files: present([
            config.endpoints.control,
            config.endpoints.file,
            config.policy.bundle,
            config.policy.ca,
            config.policy.client_chain,
            config.policy.client_key,
            config.policy.token_file,
            config.policy.keys,
            config.resolver.hosts_file,
            config.resolver.resolv_conf,
        ]),
        input_dirs: present([config.identity.dir, config.credentials.dir]),
        output_files: present([config.audit.file, config.admin.socket, config.policy.store, config.node.run_dir]),
        output_dirs: Vec::new(),
        guest_root: config.guests.root,
    })
}

fn syscall_supervisor_paths(text: &str) -> io::Result<ConfiguredPaths> {
    let config: SyscallConfigFile = toml::from_str(text).map_err(io::Error::other)?;
    Ok(ConfiguredPaths {
        input_files: present([config.endpoints.file, config.profiles.keys]),
        input_dirs: present([config.profiles.dir]),
        output_files: present([config.audit.file, config.admin.socket]),
        output_dirs: present([config.recording.dir]),
        guest_root: config.guests.root,
    })
}

/// Returns the values of those keys that are set.
fn present(values: impl IntoIterator<Item = Option<PathBuf>>) -> Vec<PathBuf> {
    values.into_iter().flatten().collect()
}
