//! What programs of ordinary images take for granted in a machine, because container runtimes give it to them.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};

use nix::sys::reboot::set_cad_enabled;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::config::{GuestConfig, are_nested};

/// By these names a program opens its own input and output, as web servers do for their logs.
const STDIO_LINKS: [(&str, &str); 4] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
];
/// Open files that a program may ask for. The kernel gives the first process 4,096.
const NOFILE_LIMIT: u64 = 512 * 1024;

/// Gives the app's programs all of it but the folders, once `/dev` and `/proc` are there.
pub(super) fn prepare_container_env(config: &GuestConfig) -> io::Result<()> {
    for (name, target) in STDIO_LINKS {
        match symlink(target, name) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    // The console, which the app has as its output. To open it by such a name takes its owner.
    fchown(io::stdout(), config.app_uid, None)?;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft, hard.max(NOFILE_LIMIT))?;
    // A VMM that presses Ctrl-Alt-Del then sends us SIGINT, and the app can end before the machine does.
    Ok(set_cad_enabled(false)?)
}

/// Folders of the image where a file system is mounted over them, such as `/run/postgresql`: its programs cannot make them.
pub(super) struct ImageDirs(Vec<(PathBuf, Metadata)>);

impl ImageDirs {
    /// All below `top` but our own and what those are in: whoever owns that could replace them.
    pub(super) fn scan(top: &Path, config: &GuestConfig) -> Self {
        let reserved = [Some(&config.socket_dir), config.egress_dir.as_ref(), config.trust_dir.as_ref()];
        let (mut found, mut pending) = (Vec::new(), vec![top.to_owned()]);
        while let Some(dir) = pending.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                // Of the entry itself: a link is no folder.
                let Some(metadata) = entry.metadata().ok().filter(Metadata::is_dir) else { continue };
                if !reserved.iter().flatten().any(|reserved_dir| are_nested(reserved_dir, &entry.path())) {
                    found.push((entry.path(), metadata));
                }
                pending.push(entry.path());
            }
        }
        Self(found)
    }

    /// Makes them again, empty, for the same users.
    pub(super) fn recreate(&self) -> io::Result<()> {
        self.0.iter().try_for_each(|(path, metadata)| {
            fs::create_dir_all(path)?;
            chown(path, Some(metadata.uid()), Some(metadata.gid()))?;
            fs::set_permissions(path, metadata.permissions())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::init::config::tests::sample;

    #[test]
    fn recreates_image_dirs_except_reserved() {
        let run = tempfile::tempdir().expect("a folder");
        let path = |name: &str| run.path().join(name);
        for name in ["postgresql/deep", "nova/of-the-app"] {
            fs::create_dir_all(path(name)).expect("made");
        }
        fs::set_permissions(path("postgresql"), fs::Permissions::from_mode(0o1775)).expect("its mode");
        symlink("postgresql", path("link")).expect("a link");
        let config = GuestConfig { egress_dir: Some(path("nova/egress")), ..sample() };
        let dirs = ImageDirs::scan(run.path(), &config);
        for name in ["postgresql", "nova"] {
            fs::remove_dir_all(path(name)).expect("covered");
        }
        fs::remove_file(path("link")).expect("covered");
        dirs.recreate().expect("made again");
        assert!(path("postgresql/deep").is_dir() && !path("link").exists());
        assert_eq!(fs::metadata(path("postgresql")).expect("there").mode() & 0o7777, 0o1775);
        let collected: Vec<_> = dirs.0.iter().map(|(path, _)| path.clone()).collect();
        assert!(!collected.contains(&path("nova")), "its owner could put other sockets in the place of ours: {collected:?}");
    }
}
