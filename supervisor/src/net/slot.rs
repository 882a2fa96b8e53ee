//! One instance for each slot: the later of two with the same one would take over the sockets that guests call, and remove them when
//! it ends.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest;
use thiserror::Error;

/// Why an instance cannot have its slot.
#[derive(Debug, Error)]
pub enum SlotError {
    /// Another one has it.
    #[error("another supervisor already takes the calls of the guests in {root} on port {port}; give one of them [node] slot = 1, or stop the other", root = root.display())]
    Taken {
        /// Folder of the guests.
        root: PathBuf,
        /// The port that they call.
        port: u32,
    },
    /// It cannot be told.
    #[error("[guests] root, {root}, cannot be used", root = root.display())]
    Root {
        /// Folder of the guests.
        root: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
}

/// The right to the guests in a folder that call one port. It ends with the process, however that ends.
#[derive(Debug)]
pub struct Slot(#[allow(dead_code, reason = "held for its name")] Option<UnixDatagram>);

impl Slot {
    /// Takes it for this process. Instances that are `dedicated` to a workload have guests of their own, and do not count.
    ///
    /// # Errors
    /// When another process of this network namespace has it.
    pub fn take(root: &Path, port: u32, dedicated: Option<&str>) -> Result<Self, SlotError> {
        let failed = |source| SlotError::Root { root: root.to_owned(), source };
        let folder = match fs::metadata(root) {
            // Without the folder nobody has guests in it.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self(None)),
            folder => folder.map_err(failed)?,
        };
        let whose = hashed(dedicated.unwrap_or_default().as_bytes());
        let name = format!("nova-supervisor/guests/{:x}.{:x}/{port}/{whose}", folder.dev(), folder.ino());
        match SocketAddr::from_abstract_name(name).and_then(|name| UnixDatagram::bind_addr(&name)) {
            Ok(socket) => Ok(Self(Some(socket))),
            Err(error) if error.kind() == ErrorKind::AddrInUse => Err(SlotError::Taken { root: root.to_owned(), port }),
            Err(error) => Err(failed(error)),
        }
    }
}

/// Stands for a text in the name of a socket. That has at most 107 bytes, which the text can exceed; 16 bytes of its hash tell it from
/// all others.
pub(super) fn hashed(text: &[u8]) -> String {
    hex::encode(&digest::digest(&digest::SHA256, text).as_ref()[..16])
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn two_instances_cannot_take_the_same_guests() {
        let dir = tempfile::tempdir().expect("a folder");
        let first = Slot::take(dir.path(), 15001, None).expect("free");
        let refused = Slot::take(dir.path(), 15001, None).expect_err("taken").to_string();
        assert!(refused.contains("slot = 1"), "{refused}");
        let _second = Slot::take(dir.path(), 15002, None).expect("another port");
        let _dedicated = Slot::take(dir.path(), 15001, Some("service-a")).expect("other guests");
        drop(first);
        // A program that another test starts holds the name too, until it runs.
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = Slot::take(dir.path(), 15001, None) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    #[test]
    fn workloads_whose_long_names_begin_alike_have_a_slot_each() {
        let dir = tempfile::tempdir().expect("a folder");
        let [one, other] = ["one", "other"].map(|end| format!("{}{end}", "a".repeat(120)));
        let _one = Slot::take(dir.path(), 15001, Some(&one)).expect("free");
        let _other = Slot::take(dir.path(), 15001, Some(&other)).expect("other guests");
        Slot::take(dir.path(), 15001, Some(&one)).expect_err("taken");
    }
}
