//! What programs of ordinary images take for granted in a machine, because container runtimes give it to them.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};

use nix::sys::reboot::set_cad_enabled;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::config::{GuestConfig, are_nested};

/// By these names a program opens its own input and output, as web servers do for their logs.
const STREAMS: [(&str, &str); 4] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
];
/// Open files that a program may ask for. The kernel gives the first process 4,096.
const OPEN_FILES: u64 = 512 * 1024;

/// Gives the app's programs all of it but the folders, once `/dev` and `/proc` are there.
pub(super) fn furnish(config: &GuestConfig) -> io::Result<()> {
    for (name, target) in STREAMS {
        match symlink(target, name) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    // The console, which the app has as its output. To open it by such a name takes its owner.
    fchown(io::stdout(), config.app_uid, None)?;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft, hard.max(OPEN_FILES))?;
    // A VMM that presses Ctrl-Alt-Del then sends us SIGINT, and the app can end before the machine does.
    Ok(set_cad_enabled(false)?)
}

/// Folders of the image where a file system is mounted over them, such as `/run/postgresql`: its programs cannot make them.
pub(super) struct Folders(Vec<(PathBuf, Metadata)>);

impl Folders {
    /// All below `top` but our own and what those are in: whoever owns that could replace them.
    pub(super) fn below(top: &Path, config: &GuestConfig) -> Self {
        let ours = [Some(&config.socket_dir), config.egress_dir.as_ref(), config.trust_dir.as_ref()];
        let (mut found, mut next) = (Vec::new(), vec![top.to_owned()]);
        while let Some(folder) = next.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                // Of the entry itself: a link is no folder.
                let Some(about) = entry.metadata().ok().filter(Metadata::is_dir) else { continue };
                if !ours.iter().flatten().any(|own| are_nested(own, &entry.path())) {
                    found.push((entry.path(), about));
                }
                next.push(entry.path());
            }
        }
        Self(found)
    }

    /// Makes them again, empty, for the same users.
    pub(super) fn make(&self) -> io::Result<()> {
        self.0.iter().try_for_each(|(path, about)| {
            fs::create_dir_all(path)?;
            chown(path, Some(about.uid()), Some(about.gid()))?;
            fs::set_permissions(path, about.permissions())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::init::config::tests::sample;

    #[test]
    fn folders_of_the_image_are_there_again_but_none_that_ours_are_in() {
        let run = tempfile::tempdir().expect("a folder");
        let path = |name: &str| run.path().join(name);
        for name in ["postgresql/deep", "nova/of-the-app"] {
            fs::create_dir_all(path(name)).expect("made");
        }
        fs::set_permissions(path("postgresql"), fs::Permissions::from_mode(0o1775)).expect("its mode");
        symlink("postgresql", path("link")).expect("a link");
        let config = GuestConfig { egress_dir: Some(path("nova/egress")), ..sample() };
        let folders = Folders::below(run.path(), &config);
        for name in ["postgresql", "nova"] {
            fs::remove_dir_all(path(name)).expect("covered");
        }
        fs::remove_file(path("link")).expect("covered");
        folders.make().expect("made again");
        assert!(path("postgresql/deep").is_dir() && !path("link").exists());
        assert_eq!(fs::metadata(path("postgresql")).expect("there").mode() & 0o7777, 0o1775);
        let kept: Vec<_> = folders.0.iter().map(|(path, _)| path.clone()).collect();
        assert!(!kept.contains(&path("nova")), "its owner could put other sockets in the place of ours: {kept:?}");
    }
}
