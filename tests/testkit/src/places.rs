//! Where the programs and files are that tests need.

use std::path::{Path, PathBuf};

/// The supervisor, built with the test that runs.
pub fn supervisor_binary() -> PathBuf {
    profile_dir().join("nova-supervisor")
}

/// Returns the path of a workspace binary that cargo built together with the running test. Panics if it is missing.
pub fn workspace_binary(name: &str) -> PathBuf {
    let path = profile_dir().join(name);
    assert!(path.is_file(), "{} is missing: run `cargo test --workspace`", path.display());
    path
}

/// The sources of the clients that are ours.
pub fn clients_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("clients")
}

/// The configuration of SPIRE's programs.
pub(crate) fn spire_config_dir() -> PathBuf {
    clients_dir().with_file_name("spire")
}

/// Where cargo puts programs: tests are in its folder `deps`.
fn profile_dir() -> PathBuf {
    let test = std::env::current_exe().expect("the test binary");
    test.parent().and_then(Path::parent).expect("target/<profile>/deps").to_owned()
}
