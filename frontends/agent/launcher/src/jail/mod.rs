//! The jail of every process that parses data from a guest or an image.
//!
//! A jailed program has its own mount, PID, IPC and UTS namespaces, a session without a terminal and an empty
//! environment. Its root is an empty read-only tmpfs, with the program, the system's libraries and the paths that the
//! [`Jail`] lists, each under its path on the host. It runs as the host's root user only to write root's own files. Its
//! [`Role`] decides the rest.
//!
//! The agent's child is itself PID 1 of the jail, so the agent signals and adopts it like any other, and killing it
//! ends everything inside. bubblewrap and crun would each put a resident process in between, and bubblewrap can neither
//! forward signals nor change the user.

mod kvm;
mod privileges;
mod role;
mod root;

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{getpid, setsid};
use serde::{Deserialize, Serialize};

use self::privileges::Account;
pub use self::role::Role;
use self::root::Access;

/// The files of the dynamic linker.
const LIBRARY_PATHS: [&str; 7] =
    ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/local/lib", "/usr/local/lib64", "/etc/ld.so.cache"];
/// The files of a wrapper script, which may run any installed program.
const SCRIPT_PATHS: [&str; 2] = ["/bin", "/usr"];
/// The files of kata-deploy's wrapper, which needs only a shell. Some nodes keep their state in `/usr/local`.
const SHELL_PATHS: [&str; 2] = ["/bin", "/usr/bin"];
const DEVICES: [&str; 3] = ["/dev/null", "/dev/random", "/dev/urandom"];
/// QEMU's own seccomp filter. Unlike the jail's, it is installed after `exec`, and can deny that too.
pub const QEMU_SANDBOX: &str = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";
/// The directories of QEMU's modules and firmware, below its installation prefix.
const QEMU_DIRS: [&str; 6] =
    ["lib", "share/qemu", "share/qemu-firmware", "share/seabios", "share/qboot", "share/kata-qemu"];
/// The only variables that a jailed program inherits.
pub(super) const VARIABLES: [&str; 2] = ["RUST_LOG", "RUST_BACKTRACE"];

/// The user and the files of one jailed program.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Jail {
    role: Role,
    account: Option<Account>,
    /// Sorted, so that a directory is mounted before the paths below it.
    paths: BTreeMap<PathBuf, Access>,
    /// The contents of the files that exist only in the jail.
    files: BTreeMap<PathBuf, String>,
    pub(super) env: BTreeMap<String, String>,
}

impl Jail {
    /// Describes a jail without data files. `user` is a UID and GID, and defaults to [`Role::default_user`].
    pub fn new(role: Role, user: Option<u32>) -> Self {
        let account = user.map(Account::with_own_group);
        Self { role, account, paths: BTreeMap::new(), files: BTreeMap::new(), env: BTreeMap::new() }
    }

    /// Makes the files that the program creates belong to the owner of `dir`, if this process is the host's root user.
    pub fn run_as_owner(&mut self, dir: &Metadata) {
        if self.role.default_user().is_some() {
            self.account = Some(Account { uid: dir.uid(), gid: dir.gid() });
        }
    }

    /// Sets a variable of the program. Its value appears in the launcher's arguments.
    pub fn env(&mut self, name: &str, value: impl Into<String>) {
        self.env.insert(name.to_owned(), value.into());
    }

    /// Adds a small read-only file, or covers one in an added directory. `contents` appear in the launcher's arguments.
    pub fn file(&mut self, path: impl Into<PathBuf>, contents: impl Into<String>) {
        self.files.insert(path.into(), contents.into());
    }

    /// Adds a read-only file, directory or socket, unless it is already writable. Connecting needs no more.
    pub fn read(&mut self, path: impl Into<PathBuf>) {
        self.paths.entry(path.into()).or_insert(Access::Read);
    }

    /// Adds a writable file or directory. Other jailed programs may write there too, so symlinks are not followed.
    pub fn write(&mut self, path: impl Into<PathBuf>) {
        self.paths.insert(path.into(), Access::Write);
    }

    /// Like [`Self::write`], but symlinks are followed, within the jail.
    pub fn write_with_symlinks(&mut self, path: impl Into<PathBuf>) {
        self.paths.insert(path.into(), Access::WriteWithSymlinks);
    }

    /// Adds installed software, such as libraries or firmware, if this host has it.
    pub fn system(&mut self, path: impl Into<PathBuf>) {
        self.paths.insert(path.into(), Access::System);
    }

    /// Adds the modules and the firmware of the QEMU at `program`, a canonical path.
    pub fn qemu(&mut self, program: &Path) {
        let Some(prefix) = program.ancestors().nth(2) else { return };
        for dir in QEMU_DIRS {
            self.system(prefix.join(dir));
        }

        // Under another prefix than /opt/kata, kata-deploy runs QEMU through a script beside it.
        if is_script(program) {
            self.system(prefix.join("bin"));
        }
    }

    /// Adds an empty, writable directory in memory. Only the program's cgroup limits its size.
    pub(super) fn scratch(&mut self, path: impl Into<PathBuf>) {
        self.paths.insert(path.into(), Access::Scratch);
    }

    /// Adds a device, if this host has it.
    pub fn device(&mut self, path: impl Into<PathBuf>) {
        self.paths.insert(path.into(), Access::Device);
    }

    /// Covers a subdirectory of an added directory. The program can neither open nor replace it.
    pub fn hide(&mut self, path: impl Into<PathBuf>) {
        self.paths.insert(path.into(), Access::Hidden);
    }

    /// Makes the certificates in the PEM file at `path` the program's system roots.
    pub fn trust(&mut self, path: &Path) {
        self.read(path);
        self.env("SSL_CERT_FILE", path.to_string_lossy());
    }

    pub(super) fn role(&self) -> Role {
        self.role
    }

    /// Moves this process into the jail of `program`, a canonical path. The process must have one thread, and be PID 1
    /// of a new PID namespace unless it is a [`Role::KataVmm`].
    pub(super) fn enter(mut self, program: &Path) -> anyhow::Result<Entered> {
        ensure!(self.role == Role::KataVmm || getpid().as_raw() == 1, "the jail has no PID namespace");
        let account = self.account.or_else(|| self.role.default_user().map(Account::with_own_group));

        // A process group can be signalled across PID namespaces.
        setsid().context("failed to start a session")?;
        let namespaces = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS;
        unshare(namespaces).context("failed to create the jail's namespaces")?;

        self.add_program(program);
        root::replace(&self.paths, &self.files, self.role)?;
        if let Some(account) = account {
            kvm::grant(account.uid).context("failed to create /dev/kvm in the jail, which needs CAP_MKNOD")?;
        }

        Ok(Entered { role: self.role, account })
    }

    fn add_program(&mut self, program: &Path) {
        // Running it from a read-only mount also keeps it from overwriting itself through `/proc/self/exe`.
        self.system(program);

        for path in LIBRARY_PATHS {
            self.system(path);
        }
        for path in DEVICES {
            self.device(path);
        }

        if is_script(program) {
            let paths = if self.role == Role::KataVmm { SHELL_PATHS } else { SCRIPT_PATHS };
            for path in paths {
                self.system(path);
            }
        }
    }
}

/// A process in its jail that can still open any file there.
#[must_use]
pub(super) struct Entered {
    role: Role,
    account: Option<Account>,
}

impl Entered {
    /// Switches the user, and gives up the capabilities and system calls that the role does not need.
    pub(super) fn drop_privileges(self) -> anyhow::Result<()> {
        privileges::drop(self.role, self.account)
    }
}

fn is_script(program: &Path) -> bool {
    let mut magic = [0; 2];
    let read = File::open(program).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && magic == *b"#!"
}
