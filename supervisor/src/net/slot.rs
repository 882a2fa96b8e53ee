//! Ensures that only one instance uses each slot.
//!
//! A second instance in the same slot would take over the sockets that guests connect to, and remove them on exit.

use std::fs::File;
use std::io;

use aws_lc_rs::digest;
use thiserror::Error;

use super::run_dir::{RunDir, open_lock, try_lock};

/// An error acquiring a slot.
#[derive(Debug, Error)]
pub enum SlotError {
    #[error(
        "another supervisor is already serving these guests on port {0}; set [node] slot = 1 for one of \
         them, or stop the other"
    )]
    InUse(u32),
    #[error("failed to lock a file in [node] run_dir")]
    Lock(#[from] io::Error),
}

/// An exclusive lock on serving the guests that connect to one port. The kernel releases it when the process exits.
#[derive(Debug)]
pub(crate) struct SlotLock(#[allow(dead_code, reason = "held for its lock")] File);

impl SlotLock {
    /// Acquires the slot for `port`.
    ///
    /// An instance `dedicated` to a workload serves different guests, so it uses a separate lock.
    pub(crate) fn acquire(run_dir: &RunDir, port: u32, dedicated: Option<&str>) -> Result<Self, SlotError> {
        let owner_hash = short_hash(dedicated.unwrap_or_default().as_bytes());
        let lock = open_lock(&run_dir.join(&format!("guests-{port}-{owner_hash}.lock")))?;
        if try_lock(&lock)? { Ok(Self(lock)) } else { Err(SlotError::InUse(port)) }
    }
}

/// Returns a 16-byte hash of `text` in hex, for use in socket paths, which are limited to 107 bytes.
pub(super) fn short_hash(text: &[u8]) -> String {
    hex::encode(&digest::digest(&digest::SHA256, text).as_ref()[..16])
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn rejects_second_instance_in_slot() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::open(&dir.path().join("run"), None).unwrap();
        let first = SlotLock::acquire(&run_dir, 15001, None).unwrap();
        let message = SlotLock::acquire(&run_dir, 15001, None).unwrap_err().to_string();
        assert!(message.contains("slot = 1"), "{message}");

        let _second = SlotLock::acquire(&run_dir, 15002, None).unwrap();
        let _dedicated = SlotLock::acquire(&run_dir, 15001, Some("service-a")).unwrap();
        drop(first);

        // A child that another test forks also holds the lock until its exec.
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = SlotLock::acquire(&run_dir, 15001, None) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn distinguishes_long_workload_names() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::open(&dir.path().join("run"), None).unwrap();
        let [one, other] = ["one", "other"].map(|suffix| format!("{}{suffix}", "a".repeat(120)));
        let _one = SlotLock::acquire(&run_dir, 15001, Some(&one)).unwrap();
        let _other = SlotLock::acquire(&run_dir, 15001, Some(&other)).unwrap();
        SlotLock::acquire(&run_dir, 15001, Some(&one)).unwrap_err();
    }
}
