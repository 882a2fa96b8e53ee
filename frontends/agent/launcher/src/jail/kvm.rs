//! Access to KVM for a VMM that has a user of its own.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::{fs, io};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, mknod};
use rustix::fs::CWD;

use crate::share::{attach, clone_tree};

const DEVICE: &str = "/dev/kvm";

/// Covers the jail's `/dev/kvm`, if it has one, with a node that `user` owns. Without udev, only root can open the
/// host's node.
pub(super) fn grant(user: u32) -> io::Result<()> {
    let Ok(device) = fs::metadata(DEVICE) else { return Ok(()) };

    // The jail's root is read-only and allows no devices.
    mount(Some("kvm"), "/dev", Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC, None::<&str>)?;
    mknod(DEVICE, SFlag::S_IFCHR, Mode::S_IRUSR | Mode::S_IWUSR, device.rdev())?;
    chown(DEVICE, Some(user), Some(user))?;
    let node = clone_tree(CWD, Path::new(DEVICE))?;
    umount2("/dev", MntFlags::MNT_DETACH)?;

    attach(&node, Path::new(DEVICE))
}
