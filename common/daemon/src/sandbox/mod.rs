//! Confines a daemon with Landlock and seccomp, so that a compromised one cannot run programs or reach unrelated files.
//!
//! A daemon lists its paths in a [`Sandbox`] and enters it after [`privileges::drop`], while it has one thread. Later
//! threads inherit both restrictions.
//!
//! Landlock rules attach to inodes, and configuration files are replaced by rename or by a symlink swap. So a file is
//! granted through its directory.

mod filter;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    RulesetStatus, Scope, make_bitflags, path_beneath_rules,
};
use nix::unistd::{AccessFlags, access};
use nova_proto::admin::{Problem, ProblemCode};

use crate::component::Component;
use crate::config::SandboxConfig;
use crate::files::parent_dir;
use crate::process::privileges::{self, PrivilegeError};

type Rights = BitFlags<AccessFs>;

const READ: Rights = make_bitflags!(AccessFs::{ReadFile | ReadDir});
/// No right to remove, rename or truncate. Landlock has no append-only right, so overwriting remains possible.
const LOG: Rights = make_bitflags!(AccessFs::{ReadFile | ReadDir | WriteFile | MakeReg});
const WRITE: Rights = make_bitflags!(AccessFs::{ReadFile | ReadDir | WriteFile | MakeReg | RemoveFile | Truncate});
const SOCKETS: Rights = make_bitflags!(AccessFs::{ReadDir | MakeSock | RemoveFile});

/// Read by libc, the standard library and backtraces. Landlock itself hides the private parts of other processes.
/// In a static binary, the `getrandom` crate cannot look up the libc function, and uses both random devices.
const SYSTEM_PATHS: [&str; 7] = [
    "/proc",
    "/proc/self/exe",
    "/sys/fs/cgroup",
    "/sys/devices/system/cpu",
    "/dev/null",
    "/dev/random",
    "/dev/urandom",
];
/// Where getaddrinfo(3) finds its NSS modules.
const LIBRARY_PATHS: [&str; 4] = ["/lib", "/lib64", "/usr/lib", "/usr/lib64"];

/// An error that prevents a daemon from starting in its sandbox.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    /// The daemon would run as root.
    #[error(
        "refusing to run as uid 0\n\
         set [node] uid and gid, start as another user, or set\n\
         [sandbox] allow_root = true"
    )]
    Root,
    /// The kernel has no Landlock, or a seccomp profile hides it.
    #[error(
        "Landlock is not available\n\
         boot Linux 5.13 or later with landlock in the lsm= list, or set\n\
         [sandbox] allow_no_landlock = true"
    )]
    NoLandlock,
    /// A thread is already running and would stay unconfined.
    #[error(transparent)]
    Threads(#[from] PrivilegeError),
    /// The kernel rejected the ruleset.
    #[error("failed to apply the Landlock rules")]
    Landlock(#[from] RulesetError),
    /// The kernel rejected the filter.
    #[error("failed to install the seccomp filter")]
    Seccomp(#[from] seccompiler::Error),
}

/// Checks that `config` permits a daemon that runs as `uid` on this kernel. Changes nothing.
pub fn check(config: &SandboxConfig, uid: u32) -> Result<(), SandboxError> {
    if uid == 0 && !config.allow_root {
        return Err(SandboxError::Root);
    }

    let required = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    if required.handle_access(AccessFs::from_all(ABI::V1)).is_err() && !config.allow_no_landlock {
        return Err(SandboxError::NoLandlock);
    }

    Ok(())
}

/// The paths that a daemon may use. Landlock does not restrict connecting to Unix sockets, so those need no entry.
#[derive(Debug)]
pub struct Sandbox {
    config: SandboxConfig,
    rules: Vec<(PathBuf, Rights)>,
    /// The configured paths, which must stay reachable.
    watched: BTreeSet<PathBuf>,
}

impl Sandbox {
    /// Starts with the system paths and `[sandbox] read`.
    pub fn new(config: &SandboxConfig) -> Self {
        let paths = SYSTEM_PATHS.iter().map(PathBuf::from).chain(config.read.iter().cloned());
        Self { config: config.clone(), rules: paths.map(|path| (path, READ)).collect(), watched: BTreeSet::new() }
    }

    /// Allows reading a file and its replacements, or a directory and the targets of the symlinks in it.
    pub fn read(&mut self, path: &Path) {
        self.watched.insert(path.to_owned());
        let Ok(entries) = fs::read_dir(path) else { return self.allow_file(path, READ) };
        self.allow_directory(path, READ);
        for link in entries.flatten().map(|entry| entry.path()).filter(|entry| entry.is_symlink() && entry.is_file()) {
            self.allow_file(&link, READ);
        }
    }

    /// Allows writing a log, creating it again after rotation, and reading the rotated files. If the daemon
    /// `rotates` the log itself, it may also rename and remove files, which are one right in Landlock.
    pub fn log(&mut self, file: &Path, rotates: bool) {
        if fs::metadata(file).is_ok_and(|metadata| metadata.file_type().is_char_device()) {
            return self.rules.push((file.to_owned(), LOG));
        }
        self.watched.insert(parent_dir(file).to_owned());
        self.allow_file(file, if rotates { LOG | AccessFs::RemoveFile } else { LOG });
    }

    /// Allows creating, replacing and removing `file` and the other regular files of its directory.
    pub fn write(&mut self, file: &Path) {
        self.watched.insert(parent_dir(file).to_owned());
        self.allow_file(file, WRITE);
    }

    /// Allows creating, replacing and removing regular files beneath `directory`.
    pub fn write_beneath(&mut self, directory: &Path) {
        self.watched.insert(directory.to_owned());
        self.allow_directory(directory, WRITE);
    }

    /// Allows creating and removing `socket`.
    pub fn listen(&mut self, socket: &Path) {
        self.listen_beneath(parent_dir(socket));
    }

    /// Allows creating and removing sockets anywhere beneath `directory`, without access to the content of files.
    pub fn listen_beneath(&mut self, directory: &Path) {
        self.watched.insert(directory.to_owned());
        self.allow_directory(directory, SOCKETS);
    }

    /// Allows the files that the system resolver needs to resolve `host`. Does nothing for an IP address.
    ///
    /// This makes `/etc` readable, because network managers replace `resolv.conf` and `hosts` by rename.
    pub fn resolve(&mut self, host: &str) {
        if host.trim_matches(['[', ']']).parse::<IpAddr>().is_err() {
            for file in ["/etc/resolv.conf", "/etc/hosts", "/etc/nsswitch.conf"] {
                self.allow_file(Path::new(file), READ);
            }
            self.rules.extend(LIBRARY_PATHS.map(|path| (path.into(), READ)));
        }
    }

    /// Permanently confines this process. Must be called before any thread is spawned.
    ///
    /// # Errors
    /// The caller must exit on any [`SandboxError`].
    pub fn enter(self) -> Result<Confinement, SandboxError> {
        privileges::require_single_thread()?;
        check(&self.config, nix::unistd::geteuid().as_raw())?;
        let confinement = self.confine_thread()?;
        if !confinement.has_landlock {
            tracing::warn!("{NO_LANDLOCK}");
        }
        Ok(confinement)
    }

    fn confine_thread(self) -> Result<Confinement, SandboxError> {
        // Rights that an older kernel lacks are skipped. ABI 9 would restrict connect(2), but Kata's sockets are
        // symlinks to paths that are not known at startup.
        let mut ruleset =
            Ruleset::default().handle_access(AccessFs::from_all(ABI::V6))?.scope(Scope::Signal)?.create()?;
        for (path, rights) in &self.rules {
            // Skips paths that do not exist.
            ruleset = ruleset.add_rules(path_beneath_rules([path], *rights))?;
        }

        let has_landlock = ruleset.restrict_self()?.ruleset != RulesetStatus::NotEnforced;
        filter::install()?;
        Ok(Confinement { has_landlock, watched: self.watched })
    }

    fn allow_file(&mut self, file: &Path, rights: Rights) {
        self.allow_directory(parent_dir(file), rights);
        if file.is_symlink()
            && let Ok(target) = file.canonicalize()
        {
            self.rules.push((parent_dir(&target).to_owned(), rights));
        }
    }

    fn allow_directory(&mut self, directory: &Path, rights: Rights) {
        let Ok(directory) = std::path::absolute(directory) else { return };
        // A directory that is created later is granted through its nearest ancestor, but never through `/`.
        let existing = directory.ancestors().find(|path| path.exists());
        if let Some(path) = existing
            && (path == directory || path.parent().is_some())
        {
            self.rules.push((path.to_owned(), rights));
        }

        if rights == READ {
            let swappable = directory.ancestors().filter_map(release_directory);
            self.rules.extend(swappable.map(|path| (path, rights)));
        }
    }
}

/// For a symlink such as `current -> releases/1` or `..data -> ..2024_01`, returns the directory that will hold its
/// next target.
///
/// Symlinks that point outside their directory or are located in `/`, such as `/var/run` and `/lib`, belong to the
/// system and do not change.
fn release_directory(link: &Path) -> Option<PathBuf> {
    if !link.is_symlink() {
        return None;
    }

    let link_dir = link.parent()?.canonicalize().ok()?;
    let releases = link.canonicalize().ok()?.parent()?.to_owned();
    (link_dir.parent().is_some() && releases.starts_with(link_dir)).then_some(releases)
}

const NO_LANDLOCK: &str = "Landlock is not available: file access is not confined";

/// An active sandbox. As a [`Component`], it warns about missing Landlock support and unreachable paths.
#[derive(Debug)]
pub struct Confinement {
    has_landlock: bool,
    watched: BTreeSet<PathBuf>,
}

impl Component for Confinement {
    fn name(&self) -> String {
        "sandbox".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        if !self.has_landlock {
            return vec![Problem::new(ProblemCode::LandlockMissing, NO_LANDLOCK)];
        }
        let warning =
            |path: &PathBuf| format!("{} now leads outside the sandbox; restart this daemon to use it", path.display());
        self.watched
            .iter()
            .filter(|path| is_denied(path))
            .map(warning)
            .map(|message| Problem::new(ProblemCode::FileOutsideSandbox, message))
            .collect()
    }
}

/// Returns `true` if Landlock, rather than the file's mode, denies reading. Landlock does not apply to access(2).
fn is_denied(path: &Path) -> bool {
    (path.is_file() || path.is_dir())
        && access(path, AccessFlags::R_OK).is_ok()
        && File::open(path).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

#[cfg(test)]
mod tests;
