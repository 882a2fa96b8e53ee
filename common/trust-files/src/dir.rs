//! The directory that holds the app's trust files.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nova_linux::files::{create_world_readable, remove_if_exists};

use crate::pem::read_certificates;
use crate::store;

const TMPFS: Option<&str> = Some("tmpfs");
const RESTRICTED: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);
const SYSTEM_BUNDLE: &str = "system.pem";

/// Writes the trust files, combining the interception CAs with the image's roots.
#[derive(Debug)]
pub struct TrustDir {
    dir: PathBuf,
    /// The image's roots, read before the app started and could modify them.
    roots: Vec<u8>,
    is_vm: bool,
    /// The image's CA bundles, with symlinks resolved, and the certificates in the first of them.
    system_paths: BTreeSet<PathBuf>,
    system_roots: Vec<u8>,
    /// The contents of `variables.json`.
    variables: Option<Vec<u8>>,
    /// The image's `cacerts`, or empty.
    java_store: Vec<u8>,
}

impl TrustDir {
    /// Describes the files in `dir`. With `is_vm`, that becomes a tmpfs that is read-only between updates.
    pub fn new(dir: PathBuf, roots: Vec<u8>, is_vm: bool) -> Self {
        Self {
            dir,
            roots,
            is_vm,
            system_paths: BTreeSet::new(),
            system_roots: Vec::new(),
            variables: None,
            java_store: Vec::new(),
        }
    }

    /// Also writes `variables.json`, for the program that starts the containers.
    pub fn with_variables(self, json: Vec<u8>) -> Self {
        Self { variables: Some(json), ..self }
    }

    /// Also puts the certificates of the image's `cacerts` into `truststore.p12`.
    pub fn with_java_store(self, java_store: Vec<u8>) -> Self {
        Self { java_store, ..self }
    }

    /// Returns whether the files have been written.
    pub fn is_installed(&self) -> bool {
        self.dir.join("bundle.pem").exists()
    }

    /// Also maintains a replacement for each of the CA `bundles` that exists.
    pub fn replacing<'a>(self, bundles: impl Iterator<Item = &'a Path>) -> Self {
        // The image chooses where its symlinks lead, so only files that hold certificates are replaced.
        let is_bundle = |path: &PathBuf| read_certificates(path).is_some_and(|pem| !pem.is_empty());
        let paths: Vec<PathBuf> = bundles.filter_map(|path| path.canonicalize().ok()).filter(is_bundle).collect();
        let system_roots = paths.iter().find_map(|path| read_certificates(path)).unwrap_or_default();
        Self { system_paths: paths.into_iter().collect(), system_roots, ..self }
    }

    /// Bind-mounts the replacement over the image's bundles, for programs that read no variable. Call it once, after
    /// [`Self::install`] and on the thread that starts the app.
    pub fn mount_system_bundle(&self) -> io::Result<()> {
        const NONE: Option<&str> = None;
        if !self.is_vm && !self.system_paths.is_empty() {
            // A process guest may share its mounts with the host, which must never trust the pod's CA.
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        }

        let source = self.dir.join(SYSTEM_BUNDLE);
        for path in &self.system_paths {
            mount(Some(&source), path, NONE, MsFlags::MS_BIND, NONE)?;
        }

        Ok(())
    }

    /// Writes the trust files, replacing each one atomically.
    pub fn install(&self, ca: &str) -> io::Result<()> {
        let is_mounted = self.is_installed();
        create_world_readable(&self.dir)?;

        if self.is_vm {
            let flags = if is_mounted { RESTRICTED | MsFlags::MS_REMOUNT } else { RESTRICTED };
            mount(TMPFS, &self.dir, TMPFS, flags, Some("mode=0755,size=16m"))?;
        }

        let result = self.write_all(ca);
        if self.is_vm {
            mount(TMPFS, &self.dir, TMPFS, RESTRICTED | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, None::<&str>)?;
        }

        result
    }

    /// Atomically replaces `bundle.pem` with a symlink.
    pub fn link_bundle(&self, target: &Path) -> io::Result<()> {
        let temp_path = self.dir.join(".bundle.pem.new");
        remove_if_exists(&temp_path)?;

        std::os::unix::fs::symlink(target, &temp_path)?;
        fs::rename(temp_path, self.dir.join("bundle.pem"))
    }

    fn write_all(&self, ca: &str) -> io::Result<()> {
        let bundle = [ca.as_bytes(), b"\n", &self.roots].concat();
        self.write("ca.pem", ca.as_bytes())?;
        self.write("truststore.p12", &store::pkcs12(&bundle, &self.java_store))?;

        if !self.system_paths.is_empty() {
            self.write_system_bundle(ca)?;
        }

        // Written last, so that their presence implies that the other files exist.
        self.write("bundle.pem", &bundle)?;
        self.variables.as_ref().map_or(Ok(()), |json| self.write("variables.json", json))
    }

    /// Overwrites in place, because the bind mounts pin the inode. The roots come first and never change.
    fn write_system_bundle(&self, ca: &str) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).custom_flags(OFlag::O_NOFOLLOW.bits());
        let mut file = options.open(self.dir.join(SYSTEM_BUNDLE))?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
        let bundle = [&self.system_roots, ca.as_bytes()].concat();
        file.write_all(&bundle)?;
        file.set_len(bundle.len() as u64)
    }

    /// Atomically replaces `name` with a read-only, world-readable file.
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let temp_path = self.dir.join(format!(".{name}.new"));
        remove_if_exists(&temp_path)?;
        // `O_EXCL` guarantees a new file and does not follow symlinks.
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o444).open(&temp_path)?;
        file.set_permissions(fs::Permissions::from_mode(0o444))?;
        file.write_all(bytes)?;
        fs::rename(temp_path, self.dir.join(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_contains_ca_and_image_roots() {
        let dir = tempfile::tempdir().unwrap();
        let trust_dir = TrustDir::new(dir.path().to_owned(), b"roots".to_vec(), false);
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        for round in ["first", "second"] {
            trust_dir.install(round).unwrap();
            assert_eq!((read("bundle.pem"), read("ca.pem")), (format!("{round}\nroots"), round.to_owned()));
            let mode = fs::metadata(dir.path().join("truststore.p12")).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o444);
        }

        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "no temporary files remain");
    }

    #[test]
    fn replaces_atomically_ignoring_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let trust_dir = TrustDir::new(dir.path().to_owned(), Vec::new(), false);
        trust_dir.install("first").unwrap();
        let mut open = fs::File::open(dir.path().join("ca.pem")).unwrap();
        let link_target = dir.path().join("elsewhere");
        std::os::unix::fs::symlink(&link_target, dir.path().join(".ca.pem.new")).unwrap();
        trust_dir.install("second").unwrap();
        let mut text = String::new();
        io::Read::read_to_string(&mut open, &mut text).unwrap();
        assert_eq!(text, "first");
        assert!(!link_target.exists());
    }

    #[test]
    #[ignore = "needs user namespaces"]
    fn remounts_read_only_after_update() {
        if !nova_testkit::namespaces::enter_mountns(&remounts_read_only_after_update) {
            return;
        }

        let dir = tempfile::tempdir().unwrap();
        let trust_dir = TrustDir::new(dir.path().to_owned(), b"roots".to_vec(), true);
        for round in ["first", "second", "third"] {
            trust_dir.install(round).unwrap();
            assert_eq!(fs::read_to_string(dir.path().join("ca.pem")).unwrap(), round);
            let error = fs::write(dir.path().join("more"), "").unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ReadOnlyFilesystem);
        }

        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        assert_eq!(mounts.matches(&*dir.path().to_string_lossy()).count(), 1, "mounts must not stack");
        nix::mount::umount(dir.path()).unwrap();
    }
}
