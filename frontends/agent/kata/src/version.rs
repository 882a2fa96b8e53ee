//! Checks the version of Kata's shim.
//!
//! Before 4.1, runtime-rs can run virtiofsd without a sandbox, so that root in a guest writes to the node
//! (GHSA-2gv2-cffp-j227). It also passes disks to QEMU as paths, which a jailed QEMU cannot open.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The oldest supported major and minor version.
const MIN_VERSION: [u32; 2] = [4, 1];

/// The shim is not one that nova supports.
#[derive(Debug, thiserror::Error)]
pub enum VersionError {
    #[error("failed to run {} --version", shim.display())]
    Run { shim: PathBuf, source: io::Error },
    #[error("the shim is not Kata's runtime-rs; install Kata 4.1 or later, and use runtime-rs")]
    NotRuntimeRs,
    #[error("Kata {0} is too old; install Kata 4.1 or later")]
    TooOld(String),
}

/// Checks that the program `shim` is runtime-rs 4.1 or later.
///
/// # Errors
/// Fails if it is not, or if it cannot be run.
pub fn check(shim: &Path) -> Result<(), VersionError> {
    let output = Command::new(shim).arg("--version").stdin(Stdio::null()).output();
    let output = output.map_err(|source| VersionError::Run { shim: shim.to_owned(), source })?;
    check_output(&String::from_utf8_lossy(&output.stdout))
}

/// Checks `Kata Containers containerd shim (Rust): id: ID, version: VERSION, commit: COMMIT`.
fn check_output(output: &str) -> Result<(), VersionError> {
    let (_, fields) = output.split_once("(Rust): ").ok_or(VersionError::NotRuntimeRs)?;
    let version = fields.split(", ").find_map(|field| field.strip_prefix("version: "));
    let version = version.ok_or(VersionError::NotRuntimeRs)?;

    let numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
    if numbers.lt(MIN_VERSION) {
        return Err(VersionError::TooOld(version.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_shim(language: &str, version: &str) -> Result<(), VersionError> {
        check_output(&format!("Kata Containers containerd shim ({language}): id: kata, version: {version}, commit: 7c"))
    }

    #[test]
    fn requires_runtime_rs_4_1() {
        for version in ["4.1.0", "4.10.2", "5.0.0-rc1", "10.0.0"] {
            assert!(check_shim("Rust", version).is_ok(), "{version}");
        }
        for version in ["3.30.0", "4.0.9", "4", "unknown"] {
            assert!(matches!(check_shim("Rust", version), Err(VersionError::TooOld(_))), "{version}");
        }

        assert!(matches!(check_shim("Golang", "4.1.0"), Err(VersionError::NotRuntimeRs)));
        assert!(matches!(check_output(""), Err(VersionError::NotRuntimeRs)));
    }
}
