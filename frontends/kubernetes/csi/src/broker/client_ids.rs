//! The credentials that an app sees on a connection from the broker.
//!
//! `SO_PEERCRED` and `SO_PEERGROUPS` report the thread that called connect(2). Databases such as MariaDB and PostgreSQL
//! authenticate by them, so a remote client must not get the broker's root.

use rustix::io::{Errno, Result};
use rustix::process::{Gid, Uid, getegid, geteuid, getgroups};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};

/// The default uid and gid. In a guest, apps see the relay under the same uid. It is neither `nobody` (65534) nor
/// distroless `nonroot` (65532), which apps run as, and it fits a user namespace with 65536 ids.
pub(super) const RESERVED_ID: u32 = 64001;

/// The effective uid and gid under which the broker connects to apps.
#[derive(Debug, Clone, Copy)]
pub struct ClientIds {
    pub uid: u32,
    pub gid: u32,
}

impl ClientIds {
    /// The ids of root. Only for a user namespace that maps no others.
    pub const DANGEROUS_ROOT: Self = Self { uid: 0, gid: 0 };

    /// Runs `work` on this thread with these effective ids and no supplementary groups.
    ///
    /// `work` keeps `CAP_DAC_OVERRIDE`, which the peer cannot see, so the mode of the app's socket does not matter.
    pub(crate) fn run<T>(self, work: impl FnOnce() -> T) -> Result<T> {
        let uid = geteuid();
        let gid = getegid();
        let caps = capabilities(None)?;

        if uid.as_raw() == self.uid && gid.as_raw() == self.gid {
            return Ok(work());
        }

        let outcome = match self.assume(caps) {
            Ok(()) => Ok(work()),
            Err(error) => Err(error),
        };

        // The real and saved uid are unchanged, which allows switching back.
        set_thread_res_uid(None, uid, None)?;
        set_capabilities(None, caps)?;
        set_thread_res_gid(None, gid, None)?;
        outcome
    }

    fn assume(self, caps: CapabilitySets) -> Result<()> {
        // To the kernel, -1 means "unchanged".
        if self.uid == u32::MAX || self.gid == u32::MAX {
            return Err(Errno::INVAL);
        }

        // Supplementary groups are not restored, since the driver needs none.
        if !getgroups()?.is_empty() {
            set_thread_groups(&[])?;
        }

        set_thread_res_gid(None, Gid::from_raw(self.gid), None)?;
        set_thread_res_uid(None, Uid::from_raw(self.uid), None)?;
        set_capabilities(None, CapabilitySets { effective: caps.permitted & CapabilitySet::DAC_OVERRIDE, ..caps })
    }
}

impl Default for ClientIds {
    fn default() -> Self {
        Self { uid: RESERVED_ID, gid: RESERVED_ID }
    }
}
