//! The kernel's mount table.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// An entry of `mountinfo`. See proc_pid_mountinfo(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The `major:minor` device number, shared by all mounts of a file system.
    pub device: String,
    /// The directory of the file system that is mounted.
    pub root: PathBuf,
    /// The path at which it is mounted.
    pub mount_point: PathBuf,
    /// Per-mount options, such as `nosuid` and `nosymfollow`.
    pub flags: String,
    /// Whether mounts below it propagate to other namespaces.
    pub is_shared: bool,
    /// The file system type, such as `tmpfs`.
    pub fs_type: String,
    /// Per-superblock options, such as `mode=2770` and `gid=1000`.
    pub options: String,
}

/// The mounts visible to this thread, oldest first.
pub struct MountTable(Vec<Mount>);

impl MountTable {
    /// Reads the table from procfs.
    pub fn read() -> io::Result<Self> {
        // A thread may have its own mount namespace.
        let bytes = fs::read("/proc/thread-self/mountinfo")?;
        Ok(Self(bytes.split(|byte| *byte == b'\n').filter_map(parse).collect()))
    }

    /// Returns all mounts.
    pub fn iter(&self) -> impl Iterator<Item = &Mount> {
        self.0.iter()
    }

    /// Returns the topmost mount at `path`.
    pub fn at(&self, path: &Path) -> Option<&Mount> {
        let canonical = canonicalize(path);
        self.0.iter().rev().find(|mount| mount.mount_point == canonical)
    }

    /// Returns the other mounts of the same file system.
    pub fn other_mounts(&self, mount: &Mount) -> impl Iterator<Item = &Mount> {
        let device = mount.device.clone();
        let mount_point = mount.mount_point.clone();
        self.0.iter().filter(move |other| other.device == device && other.mount_point != mount_point)
    }

    /// Returns the mount that contains `path`.
    pub fn containing(&self, path: &Path) -> Option<&Mount> {
        let canonical = canonicalize(path);
        let ancestors = self.0.iter().filter(|mount| canonical.starts_with(&mount.mount_point));
        ancestors.max_by_key(|mount| mount.mount_point.as_os_str().len())
    }
}

/// Resolves symlinks if possible, since the mount table holds canonical paths.
fn canonicalize(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Parses a mountinfo line, such as `36 35 0:52 / /run/x rw,nosuid shared:1 - tmpfs source rw,size=1024k`.
fn parse(line: &[u8]) -> Option<Mount> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let (mount, superblock) = fields.split_at(fields.iter().position(|field| *field == b"-")?);
    let [_, _, device, root, mount_point, flags, propagation @ ..] = mount else { return None };
    let [_, fs_type, _source, options @ ..] = superblock else { return None };

    Some(Mount {
        device: text(device),
        root: unescape(root),
        mount_point: unescape(mount_point),
        flags: text(flags),
        is_shared: propagation.iter().any(|field| field.starts_with(b"shared:")),
        fs_type: text(fs_type),
        options: text(&options.join(&b' ')),
    })
}

/// Decodes octal escapes such as `\040`. Every backslash starts one.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(<[u8]>::split_first_chunk::<3>) {
        path.push(digits.iter().fold(0, |value: u8, digit| value << 3 | digit & 7));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_escaped_mount_point() {
        let mount = parse(br"36 35 98:0 /a /my\040dir\134x rw shared:1 - proc none rw").unwrap();
        assert!(
            mount.fs_type == "proc" && mount.mount_point == Path::new(r"/my dir\x") && mount.root == Path::new("/a")
        );
    }

    #[test]
    fn finds_topmost_mount_and_unescapes_paths() {
        let table = "\
            22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            40 22 0:50 / /nowhere/a\\040b\\134c rw,nosuid,nosymfollow - tmpfs none rw,size=1024k,mode=2770,gid=7\n\
            41 40 0:51 / /nowhere/a\\040b\\134c rw shared:7 master:2 - ramfs none rw\n\
            42 22 0:50 / /nowhere/other rw - tmpfs none rw,size=1024k\n";

        let table = MountTable(table.lines().map(str::as_bytes).filter_map(parse).collect());
        let top = table.at(Path::new("/nowhere/a b\\c")).unwrap();
        assert_eq!((top.fs_type.as_str(), top.device.as_str(), top.is_shared), ("ramfs", "0:51", true));
        assert!(table.other_mounts(top).next().is_none());

        let other = table.at(Path::new("/nowhere/other")).unwrap();
        let other_mounts: Vec<_> = table.other_mounts(other).collect();
        assert_eq!(other_mounts.len(), 1);
        assert_eq!(other_mounts[0].flags, "rw,nosuid,nosymfollow");
        assert_eq!(other_mounts[0].options, "rw,size=1024k,mode=2770,gid=7");
        assert!(table.at(Path::new("/nowhere")).is_none(), "a plain directory is not a mount point");
        assert_eq!(table.containing(Path::new("/nowhere/other/x")), Some(other));
        assert_eq!(table.containing(Path::new("/nowhere/otherwise")).unwrap().mount_point, Path::new("/"));
    }
}
