//! Folders for others than us.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

/// Makes a folder with this mode and gives it to a user and a group, if there are any for it. What is missing above it lets everybody pass,
/// whatever our umask says: supervisors and VMMs are in no group of ours, and go that way to what is theirs.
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
