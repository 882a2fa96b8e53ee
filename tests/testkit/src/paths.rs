//! Paths of the binaries and files that tests use.

use std::path::{Path, PathBuf};

/// Returns the path of the supervisor binary built together with the running test.
pub fn supervisor_binary() -> PathBuf {
    profile_dir().join("nova-supervisor")
}

/// Returns the path of a workspace binary that cargo built together with the running test. Panics if it is missing.
pub fn workspace_binary(name: &str) -> PathBuf {
    let path = profile_dir().join(name);
    assert!(path.is_file(), "{} is missing: run `cargo test --workspace`", path.display());
    path
}

/// Returns the source directory of the test clients.
pub fn clients_dir() -> PathBuf {
    workspace_root().join("tests/clients")
}

/// Returns the root of the source tree.
pub fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// Returns Cargo's output directory for the current profile. Programs are in it, and test binaries and examples are
/// one level below.
pub fn profile_dir() -> PathBuf {
    let mut dir = std::env::current_exe().unwrap();
    dir.pop();

    if dir.ends_with("deps") || dir.ends_with("examples") {
        dir.pop();
    }

    dir
}
