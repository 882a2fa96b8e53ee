//! Creation of directories for other users.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

/// Creates a directory with the given mode and optional owner and group.
///
/// Missing ancestors get mode 0755 regardless of the umask, because supervisors and VMMs share no group with the agent
/// and must traverse them.
pub(crate) fn create(path: &Path, mode: u32, uid: Option<u32>, gid: Option<u32>) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|ancestor| !ancestor.exists()).collect();
    for ancestor in missing.into_iter().rev() {
        fs::create_dir_all(ancestor)?;
        fs::set_permissions(ancestor, Permissions::from_mode(0o755))?;
    }

    fs::create_dir_all(path)?;
    chown(path, uid, gid)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}
