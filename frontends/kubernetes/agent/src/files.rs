//! Files and directories with an exact mode and owner, whatever the umask.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use anyhow::Context;
use nova_agent::host::audit_access;
use nova_daemon::files::{self, FileMode, ReplaceOptions, parent_dir};

use crate::paths::AUDIT_READER_ID;

/// Replaces a file atomically, creating its directory if needed. Returns `false` if it already has this content.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32, owner: Option<u32>) -> anyhow::Result<bool> {
    if fs::read(path).map(zeroize::Zeroizing::new).is_ok_and(|current| *current == bytes) {
        return Ok(false);
    }

    let options = ReplaceOptions { mode: FileMode::Exact(mode), owner: owner.map(|id| (id, id)), ..Default::default() };
    create_missing(parent_dir(path))
        .and_then(|()| files::replace(path, bytes, options))
        .with_context(|| format!("failed to write {}", path.display()))?;
    Ok(true)
}

/// Creates a directory, or corrects its mode and owner.
pub(crate) fn create_dir(path: &Path, mode: u32, owner: Option<u32>) -> anyhow::Result<()> {
    let context = || format!("failed to create {}", path.display());
    create_missing(path).with_context(context)?;
    chown(path, owner, owner).with_context(context)?;
    fs::set_permissions(path, Permissions::from_mode(mode)).with_context(context)
}

/// Creates a daemon's private directory, in which [`AUDIT_READER_ID`] can read only the audit log.
pub(crate) fn create_state_dir(path: &Path, owner: u32) -> anyhow::Result<()> {
    create_dir(path, 0o700, Some(owner))?;
    audit_access::grant(path, AUDIT_READER_ID)
        .with_context(|| format!("failed to share the audit log in {}", path.display()))
}

/// Creates missing directories with mode 0755, since supervisors must traverse them.
fn create_missing(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    create_missing(parent_dir(dir))?;
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))
}
