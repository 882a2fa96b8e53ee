//! Reads the size of a Kata VM from its QEMU process. The shim reports it nowhere else.

use std::{fs, io};

/// The size of a VM cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    #[error("failed to read the command line of process {pid}: {source}")]
    Read { pid: u32, source: io::Error },
    #[error("process {0} is not a QEMU with a memory size")]
    NotQemu(u32),
}

/// Returns the memory in MiB with which the QEMU process `pid` has booted its VM. Kata may add more later.
///
/// # Errors
/// Fails if the process has exited, or has no option `-m`.
pub fn boot_memory_mib(pid: u32) -> Result<u64, MemoryError> {
    let command = fs::read(format!("/proc/{pid}/cmdline")).map_err(|source| MemoryError::Read { pid, source })?;
    parse_memory(&String::from_utf8_lossy(&command)).ok_or(MemoryError::NotQemu(pid))
}

/// Parses `-m SIZE[,OPTION...]` in arguments that are separated by NUL. A size without a suffix is in MiB.
fn parse_memory(command: &str) -> Option<u64> {
    let option = command.split('\0').skip_while(|argument| *argument != "-m").nth(1)?;
    let size = option.split(',').next()?;

    match size.strip_suffix('G') {
        Some(gib) => gib.parse::<u64>().ok()?.checked_mul(1024),
        None => size.trim_end_matches('M').parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_memory_option() {
        for (command, expected) in [
            ("qemu -machine q35 -m 288M,slots=10,maxmem=16G -smp 1", Some(288)),
            ("qemu -m 2G", Some(2048)),
            ("qemu -m 256", Some(256)),
            ("qemu -m", None),
            ("python3 -m http.server", None),
            ("containerd-shim-kata-v2 -id 1", None),
        ] {
            assert_eq!(parse_memory(&command.replace(' ', "\0")), expected, "{command}");
        }
    }
}
