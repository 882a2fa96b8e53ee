//! The cgroup of a process guest, which is the root of its cgroup namespace.
//!
//! ```text
//! pod-<uid>/init        nova-init and the relay
//! pod-<uid>/container   the container, with the limits; nova-init creates it
//! ```
//!
//! The outer launcher stays outside, so that it can remove the cgroup even if no agent is running.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use anyhow::Context;
use nix::sched::{CloneFlags, unshare};
use nova_linux::cgroup::enable_controllers;
use rustix::fs::{AtFlags, unlinkat};

const INIT: &str = "init";
const CONTAINER: &str = "container";

/// A guest's cgroup. Dropping it removes it, provided that its processes have exited.
pub(super) struct GuestCgroup {
    /// Held open, because the guest's mounts hide it.
    parent: File,
    name: OsString,
}

impl GuestCgroup {
    pub(super) fn create(dir: &Path) -> anyhow::Result<Self> {
        Self::replace(dir).with_context(|| format!("cannot create the cgroup {}", dir.display()))
    }

    fn replace(dir: &Path) -> io::Result<Self> {
        let parent = dir.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let name = dir.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        enable_controllers(parent)?;

        // A killed launcher leaves its cgroup behind.
        let cgroup = Self { parent: File::open(parent)?, name: name.to_owned() };
        cgroup.remove();

        fs::create_dir(dir)?;
        fs::create_dir(dir.join(INIT))?;
        Ok(cgroup)
    }

    fn remove(&self) {
        let root = Path::new(&self.name);
        for dir in [&root.join(CONTAINER), &root.join(INIT), root] {
            let _ = unlinkat(&self.parent, dir, AtFlags::REMOVEDIR);
        }
    }
}

impl Drop for GuestCgroup {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Moves this process below the guest's cgroup `dir`, and hides the rest of the hierarchy from it.
pub(super) fn enter(dir: &Path) -> io::Result<()> {
    fs::write(dir.join("cgroup.procs"), "0")?;
    unshare(CloneFlags::CLONE_NEWCGROUP)?;
    fs::write(dir.join(INIT).join("cgroup.procs"), "0")
}
