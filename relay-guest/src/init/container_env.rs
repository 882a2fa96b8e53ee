//! Sets up the parts of the environment that ordinary images expect from a container runtime.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};

use nix::sys::reboot::set_cad_enabled;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nova_proto::guest::GuestConfig;

use super::config::are_nested;

/// Symlinks through which a program reopens its standard streams, as web servers do for their logs.
const STDIO_LINKS: [(&str, &str); 4] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
];
/// Hard `RLIMIT_NOFILE` for the app and the relay. The kernel gives PID 1 only 4,096.
const NOFILE_LIMIT: u64 = 512 * 1024;

/// Sets up stdio symlinks, console ownership, resource limits and Ctrl-Alt-Del. `/dev` and `/proc` must be mounted.
pub(super) fn prepare_container_env(config: &GuestConfig) -> io::Result<()> {
    for (name, target) in STDIO_LINKS {
        match symlink(target, name) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }

    // The app's stdout is the console, and only its owner can reopen it through `/dev/stdout`.
    fchown(io::stdout(), config.app_uid, None)?;
    raise_hard_file_limit()?;

    // Turn Ctrl-Alt-Del from the VMM into SIGINT, so that the app can shut down before the machine does.
    Ok(set_cad_enabled(false)?)
}

/// Raises the hard `RLIMIT_NOFILE` that children inherit. Requires `CAP_SYS_RESOURCE`.
pub(super) fn raise_hard_file_limit() -> nix::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft, hard.max(NOFILE_LIMIT))
}

/// Image directories, such as `/run/postgresql`, that a mount is about to hide and that the app lacks permission to
/// recreate.
pub(super) struct ImageDirs(Vec<(PathBuf, Metadata)>);

impl ImageDirs {
    /// Collects the directories below `top`, except nova's own and their ancestors, whose owner could replace them.
    pub(super) fn scan(top: &Path, config: &GuestConfig) -> Self {
        let reserved = [Some(&config.relay.socket_dir), config.egress_dir.as_ref(), config.trust_dir.as_ref()];
        let mut found = Vec::new();
        let mut pending = vec![top.to_owned()];
        while let Some(dir) = pending.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                // `DirEntry::metadata` does not follow symlinks.
                let Some(metadata) = entry.metadata().ok().filter(Metadata::is_dir) else { continue };
                if !reserved.iter().flatten().any(|reserved_dir| are_nested(reserved_dir, &entry.path())) {
                    found.push((entry.path(), metadata));
                }
                pending.push(entry.path());
            }
        }

        Self(found)
    }

    /// Recreates the directories, empty, with their original owners and modes.
    pub(super) fn recreate(&self) -> io::Result<()> {
        for (path, metadata) in &self.0 {
            fs::create_dir_all(path)?;
            chown(path, Some(metadata.uid()), Some(metadata.gid()))?;
            fs::set_permissions(path, metadata.permissions())?;
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::init::config::tests::sample;

    #[test]
    fn recreates_image_dirs_except_reserved() {
        let run = tempfile::tempdir().unwrap();
        let path = |name: &str| run.path().join(name);
        for name in ["postgresql/deep", "nova/app-owned"] {
            fs::create_dir_all(path(name)).unwrap();
        }

        fs::set_permissions(path("postgresql"), fs::Permissions::from_mode(0o1775)).unwrap();
        symlink("postgresql", path("link")).unwrap();
        let config = GuestConfig { egress_dir: Some(path("nova/egress")), ..sample() };
        let dirs = ImageDirs::scan(run.path(), &config);

        for name in ["postgresql", "nova"] {
            fs::remove_dir_all(path(name)).unwrap();
        }

        fs::remove_file(path("link")).unwrap();
        dirs.recreate().unwrap();
        assert!(path("postgresql/deep").is_dir() && !path("link").exists());
        assert_eq!(fs::metadata(path("postgresql")).unwrap().mode() & 0o7777, 0o1775);

        let collected: Vec<_> = dirs.0.iter().map(|(path, _)| path.clone()).collect();
        assert!(!collected.contains(&path("nova")), "its owner could replace the egress sockets: {collected:?}");
    }
}
