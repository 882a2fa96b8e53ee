//! One instance for each slot: the later of two with the same one would take over the sockets that guests call, and remove them when
//! it ends.

use std::fs::File;
use std::io;

use aws_lc_rs::digest;
use thiserror::Error;

use super::run_dir::{RunDir, open_lock, try_lock};

/// Why an instance cannot have its slot.
#[derive(Debug, Error)]
pub enum SlotError {
    /// Another one has it.
    #[error(
        "another supervisor already takes the calls of these guests on port {0}; give one of them [node] slot = 1, or stop the other"
    )]
    InUse(u32),
    /// The lock file cannot be used.
    #[error("failed to lock a file in [node] run_dir")]
    Lock(#[from] io::Error),
}

/// The right to the guests that call one port. It ends with the process, however that ends.
#[derive(Debug)]
pub struct SlotLock(#[allow(dead_code, reason = "held for its lock")] File);

impl SlotLock {
    /// Takes it for this process. Instances that are `dedicated` to a workload have guests of their own, and do not count.
    ///
    /// # Errors
    /// When another process with this run directory has it.
    pub fn acquire(run_dir: &RunDir, port: u32, dedicated: Option<&str>) -> Result<Self, SlotError> {
        let owner_hash = short_hash(dedicated.unwrap_or_default().as_bytes());
        let lock = open_lock(&run_dir.join(&format!("guests-{port}-{owner_hash}.lock")))?;
        if try_lock(&lock)? { Ok(Self(lock)) } else { Err(SlotError::InUse(port)) }
    }
}

/// Stands for a text in the name of a socket. That has at most 107 bytes, which the text can exceed; 16 bytes of its hash tell it from
/// all others.
pub(super) fn short_hash(text: &[u8]) -> String {
    hex::encode(&digest::digest(&digest::SHA256, text).as_ref()[..16])
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn rejects_second_instance_in_slot() {
        let dir = tempfile::tempdir().expect("a folder");
        let run_dir = RunDir::open(&dir.path().join("run"), None).expect("created");
        let first = SlotLock::acquire(&run_dir, 15001, None).expect("free");
        let message = SlotLock::acquire(&run_dir, 15001, None).expect_err("taken").to_string();
        assert!(message.contains("slot = 1"), "{message}");
        let _second = SlotLock::acquire(&run_dir, 15002, None).expect("another port");
        let _dedicated = SlotLock::acquire(&run_dir, 15001, Some("service-a")).expect("other guests");
        drop(first);
        // A program that another test starts holds the lock too, until it runs.
        let deadline = Instant::now() + Duration::from_secs(60);
        while let Err(error) = SlotLock::acquire(&run_dir, 15001, None) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    #[test]
    fn distinguishes_long_workload_names() {
        let dir = tempfile::tempdir().expect("a folder");
        let run_dir = RunDir::open(&dir.path().join("run"), None).expect("created");
        let [one, other] = ["one", "other"].map(|suffix| format!("{}{suffix}", "a".repeat(120)));
        let _one = SlotLock::acquire(&run_dir, 15001, Some(&one)).expect("free");
        let _other = SlotLock::acquire(&run_dir, 15001, Some(&other)).expect("other guests");
        SlotLock::acquire(&run_dir, 15001, Some(&one)).expect_err("taken");
    }
}
