//! Locates clients and servers.

use std::path::PathBuf;

use nova_testkit::programs::installed;

/// Finds a program in Debian's PostgreSQL directories or on `PATH`. Panics if it is missing.
pub(crate) fn find(name: &str) -> PathBuf {
    let versions = || std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    versions()
        .map(|version| version.path().join("bin").join(name))
        .find(|file| file.is_file())
        .unwrap_or_else(|| installed(name))
}
