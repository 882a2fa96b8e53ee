//! Folders on the way to what the app must find.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Makes `folder` and those above it that are missing, for everybody to read. Our umask is that of whoever started the guest.
pub(super) fn create_world_readable(dir: &Path) -> io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let missing: Vec<&Path> = dir.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(dir)?;
    missing.into_iter().try_for_each(|created| fs::set_permissions(created, Permissions::from_mode(0o755)))
}
