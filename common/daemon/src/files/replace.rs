//! Atomic file replacement: write a temporary file, then rename it.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::{parent_dir, unless_missing};

/// Options for [`replace`]. By default, the file is private to its owner and its contents are synced.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplaceOptions<'a> {
    /// The permission bits of the new file.
    pub mode: FileMode,
    /// The user and group IDs of the new file. Needs `fchown`, which the daemons' sandbox denies.
    pub owner: Option<(u32, u32)>,
    /// The modification time of the new file. Needs `utimensat`, which the daemons' sandbox denies.
    pub modified: Option<SystemTime>,
    /// The guarantee after a power failure.
    pub durability: Durability,
    /// A fixed path for the temporary file, so that files left by crashes do not accumulate. It must be on the same
    /// file system, and have no concurrent writer.
    ///
    /// The default is a random name beside the destination, which starts with a dot and has no extension.
    pub temp_path: Option<&'a Path>,
}

/// The permission bits of a new file.
#[derive(Clone, Copy, Debug)]
pub enum FileMode {
    /// These bits, less those in the umask.
    Masked(u32),
    /// These bits, whatever the umask. Needs `fchmod`, which the daemons' sandbox denies.
    Exact(u32),
}

impl Default for FileMode {
    fn default() -> Self {
        Self::Masked(0o600)
    }
}

/// The state of a replaced file after a power failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Nothing is synced, so the file may be incomplete. For state that is meaningless after a reboot.
    Volatile,
    /// The file is synced before the rename, so it has either the old or the new contents.
    #[default]
    Consistent,
    /// The directory is synced too, so the file has the new contents. The directory must be readable.
    Durable,
}

/// Creates or replaces a file atomically. A symlink at `path` is replaced, not followed.
///
/// # Errors
/// A failure leaves `path` unchanged and removes the temporary file, unless only the sync of the directory failed.
pub fn replace(path: &Path, contents: &[u8], options: ReplaceOptions<'_>) -> io::Result<()> {
    let dir = parent_dir(path);
    let (file, temp_path) = create_temp_file(dir, options)?;

    if let Err(error) = fill(file, contents, options).and_then(|()| fs::rename(&temp_path, path)) {
        // Do not leave a partial file on a disk that may be full.
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }

    if options.durability == Durability::Durable {
        File::open(dir)?.sync_all()?;
    }

    Ok(())
}

fn create_temp_file(dir: &Path, options: ReplaceOptions<'_>) -> io::Result<(File, PathBuf)> {
    let (FileMode::Masked(mode) | FileMode::Exact(mode)) = options.mode;

    let Some(path) = options.temp_path else {
        let file =
            tempfile::Builder::new().prefix(".new").permissions(Permissions::from_mode(mode)).tempfile_in(dir)?;
        return Ok(file.keep()?);
    };

    // `tempfile` would hide the errno that `remedy` needs. It would also make the path absolute, which a daemon may be
    // unable to traverse after it has dropped its privileges.
    unless_missing(fs::remove_file(path))?;
    let file = File::options().write(true).create_new(true).mode(mode).open(path)?;
    Ok((file, path.to_owned()))
}

fn fill(mut file: File, contents: &[u8], options: ReplaceOptions<'_>) -> io::Result<()> {
    file.write_all(contents)?;

    if let Some(time) = options.modified {
        file.set_modified(time)?;
    }
    if let FileMode::Exact(mode) = options.mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    // This comes last, because changing another user's file needs `CAP_FOWNER`.
    if let Some((uid, gid)) = options.owner {
        fchown(&file, Some(uid), Some(gid))?;
    }

    if options.durability != Durability::Volatile {
        file.sync_all()?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use nix::errno::Errno;
    use nix::sys::stat::{Mode, umask};
    use nix::unistd::{getegid, geteuid};

    use super::*;

    #[test]
    fn keeps_old_contents_for_open_readers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");

        for durability in [Durability::Volatile, Durability::Consistent, Durability::Durable] {
            fs::write(&path, "old").unwrap();
            let reader = File::open(&path).unwrap();

            replace(&path, b"new", ReplaceOptions { durability, ..Default::default() }).unwrap();

            assert_eq!(io::read_to_string(reader).unwrap(), "old");
            assert_eq!(fs::read(&path).unwrap(), b"new");
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        }
    }

    #[test]
    fn applies_umask_unless_mode_is_exact() {
        let previous = umask(Mode::from_bits_truncate(0o022));

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let fixed = dir.path().join("file.new");
        let cases = [(FileMode::default(), 0o600), (FileMode::Masked(0o666), 0o644), (FileMode::Exact(0o666), 0o666)];

        for temp_path in [None, Some(fixed.as_path())] {
            for (mode, expected) in cases {
                replace(&path, b"", ReplaceOptions { mode, temp_path, ..Default::default() }).unwrap();
                assert_eq!(path.metadata().unwrap().mode() & 0o777, expected, "{mode:?}");
            }
        }

        umask(previous);
    }

    #[test]
    fn sets_owner_and_modification_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let owner = if geteuid().is_root() { (1, 2) } else { (geteuid().as_raw(), getegid().as_raw()) };
        let options =
            ReplaceOptions { owner: Some(owner), modified: Some(SystemTime::UNIX_EPOCH), ..Default::default() };

        replace(&path, b"new", options).unwrap();

        let metadata = path.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), owner);
        assert_eq!(metadata.mtime(), 0);
    }

    #[test]
    fn does_not_follow_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let temp_path = dir.path().join("file.new");
        symlink("victim", &path).unwrap();
        symlink("victim", &temp_path).unwrap();

        replace(&path, b"new", ReplaceOptions { temp_path: Some(&temp_path), ..Default::default() }).unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn removes_temp_file_on_failure() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir(&path).unwrap();

        let error = replace(&path, b"new", ReplaceOptions::default()).unwrap_err();

        assert_eq!(error.raw_os_error(), Some(Errno::EISDIR as i32));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
