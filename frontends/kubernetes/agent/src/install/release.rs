//! Copies of the image's binaries on the host, where processes that outlive the agent's container run from.

use std::fs::{File, Permissions};
use std::io::{self, Seek};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use sha2::{Digest, Sha256};

use super::fs;

/// Link to the newest release, relative to the state directory.
const CURRENT: &str = "current";
/// Link to the release before it. A container that was created just before an upgrade has not mounted it yet.
const PREVIOUS: &str = "previous";
const RELEASES: &str = "releases";

/// The open binaries of an image, which stay readable from another mount namespace.
pub(super) struct Release {
    hash: String,
    binaries: Vec<(String, File)>,
}

/// Removes the releases that are neither linked to nor named in `references`.
pub(super) fn prune(state: &Path, references: &str) -> anyhow::Result<()> {
    let linked = [CURRENT, PREVIOUS].map(|link| std::fs::read_link(state.join(link)).unwrap_or_default());
    for dir in fs::list(&state.join(RELEASES))? {
        let relative = dir.strip_prefix(state)?;
        if !linked.iter().any(|target| target == relative) && !references.contains(&*relative.to_string_lossy()) {
            fs::remove(&dir)?;
        }
    }

    Ok(())
}

/// Returns the executables of all processes, and their mounts of a release.
pub(super) fn references() -> anyhow::Result<String> {
    let mut references = String::new();
    // Most errors here mean that the process has exited, or that the entry is not a process.
    for process in fs::list(Path::new("/proc"))? {
        references += &std::fs::read_link(process.join("exe")).unwrap_or_default().to_string_lossy();
        let mounts = std::fs::read(process.join("mountinfo")).unwrap_or_default();
        references.extend(String::from_utf8_lossy(&mounts).lines().filter(|mount| mount.contains(RELEASES)));
    }

    Ok(references)
}

impl Release {
    /// Opens and hashes the `nova-*` files in `dir`.
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let mut hasher = Sha256::new();
        let mut binaries = Vec::new();
        for path in fs::list(dir)? {
            let name = path.strip_prefix(dir)?.to_string_lossy().into_owned();
            if name.starts_with("nova-") {
                hasher.update(&name);
                hasher.update(Sha256::digest(std::fs::read(&path)?));
                binaries.push((name, File::open(&path)?));
            }
        }

        Ok(Self { hash: hex::encode(&hasher.finalize()[..12]), binaries })
    }

    /// Copies the binaries unless they are already there, and makes them the current release.
    pub(super) fn install(&self, state: &Path) -> anyhow::Result<()> {
        let relative = Path::new(RELEASES).join(&self.hash);
        if !state.join(&relative).exists() {
            fs::replace(&state.join(&relative), |temporary| self.copy_to(temporary))?;
        }

        if let Ok(previous) = std::fs::read_link(state.join(CURRENT))
            && previous != relative
        {
            fs::replace(&state.join(PREVIOUS), |temporary| symlink(previous, temporary))?;
        }

        tracing::info!(release = self.hash, "installed the binaries");
        fs::replace(&state.join(CURRENT), |temporary| symlink(relative, temporary))
    }

    fn copy_to(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir(dir)?;
        for (name, source) in &self.binaries {
            let mut source = source;
            let mut copy = File::create(dir.join(name))?;
            source.rewind()?;
            io::copy(&mut source, &mut copy)?;
            copy.set_permissions(Permissions::from_mode(0o755))?;
            copy.sync_all()?;
        }

        // Kata shares this directory with its guests, where kata-agent runs the hooks that are regular files.
        for hook in ["prestart", "poststop"] {
            std::fs::create_dir(dir.join(hook))?;
            std::fs::hard_link(dir.join("nova-init"), dir.join(hook).join("nova-init"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    fn install(state: &Path, content: &str) -> PathBuf {
        let image = tempfile::tempdir().unwrap();
        std::fs::write(image.path().join("nova-init"), content).unwrap();
        Release::open(image.path()).unwrap().install(state).unwrap();
        for hook in ["current/prestart/nova-init", "current/poststop/nova-init"] {
            assert_eq!(std::fs::read_to_string(state.join(hook)).unwrap(), content);
        }
        state.join(std::fs::read_link(state.join(CURRENT)).unwrap())
    }

    #[test]
    fn prunes_only_unused_releases() {
        let state = tempfile::tempdir().unwrap();
        let releases = ["unused", "open", "previous", "current", "current"].map(|text| install(state.path(), text));
        prune(state.path(), &format!("/usr/bin/env{}/nova-cni", releases[1].display())).unwrap();
        assert_eq!(releases.map(|dir| dir.exists()), [false, true, true, true, true]);
    }

    #[test]
    fn references_include_running_executables() {
        assert!(references().unwrap().contains(std::env::current_exe().unwrap().to_str().unwrap()));
    }
}
