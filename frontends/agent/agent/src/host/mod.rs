//! The programs, processes, files and sockets of this host, shared with the `nova` command.

pub mod audit_access;
pub(crate) mod dirs;
pub mod path_watch;
pub mod sockets;

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;

/// Returns the first file named `program` in `dirs`. Relative directories are ignored.
pub fn find_in(dirs: impl IntoIterator<Item = PathBuf>, program: &str) -> Option<PathBuf> {
    dirs.into_iter().map(|dir| dir.join(program)).find(|path| path.is_absolute() && path.is_file())
}

/// Returns the cloud kernel with the highest version in `dir`.
pub fn newest_kernel(dir: &Path) -> Option<PathBuf> {
    let names = fs::read_dir(dir).ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let kernels = names.filter(|name| name.starts_with("vmlinuz-") && name.contains("-cloud-"));
    let newest = kernels.max_by_key(|name| version_numbers(name))?;
    Some(dir.join(newest))
}

fn version_numbers(name: &str) -> Vec<u32> {
    name.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect()
}

/// Returns the kernel's boot ID and the process's start time in clock ticks since boot, or `None` if it has exited.
pub fn start_time(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses and may contain any character.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();

    // Fields 3 (state) and 22 (starttime) in proc(5). Zombies do not count as running.
    let state = fields.next()?;
    if matches!(state, "Z" | "X") {
        return None;
    }
    let ticks = fields.nth(18)?;

    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {ticks}", boot.trim()))
}

/// Returns the signal that stops the process `pid`: SIGTERM, or SIGKILL while it does not handle that.
///
/// The two then have the same effect, except that PID 1 of a jail ignores the former. See pid_namespaces(7).
pub fn stop_signal(pid: u32) -> Signal {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();

    let is_init = field("NSpid:").ends_with("\t1");
    let masks = ["SigCgt:", "SigBlk:"].map(|name| u64::from_str_radix(field(name).trim(), 16).unwrap_or(0));
    let is_handled = masks.iter().any(|mask| mask & (1 << (Signal::SIGTERM as u32 - 1)) != 0);
    if is_init && !is_handled { Signal::SIGKILL } else { Signal::SIGTERM }
}
