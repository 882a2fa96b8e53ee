//! Serials that keep rising across restarts and clock changes, since a supervisor rejects a lower one as a rollback.
//!
//! Each writer reserves a block from one counter on disk, so most bundles need no write to it.

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use nova_bundle::MAX_COMPRESSED;
use nova_daemon::file_watch;
use nova_local::home::{Home, StateError, write_private};
use nova_policy::controller::StoredBundle;
use nova_policy::renewal::next_serial;
use serde::{Deserialize, Serialize};

const COUNTER_FILE: &str = "node/bundle.json";
const BLOCK_LEN: u64 = 100;

/// Serializes the writers' access to the counter. Only the daemon's process has any.
static COUNTER_LOCK: Mutex<()> = Mutex::new(());

#[derive(Default, Serialize, Deserialize)]
struct Counter {
    /// No bundle has a higher serial.
    serial: u64,
}

/// The unused part of a writer's block.
#[derive(Default)]
pub(super) struct Serials(Range<u64>);

impl Serials {
    /// Returns the serial for the successor of `bundle`.
    pub(super) fn next(&mut self, home: &Home, bundle: &Path, now_ms: u64) -> Result<u64, StateError> {
        if self.0.is_empty() {
            // The clock and the last bundle cover for a lost counter.
            let last = file_watch::read(bundle, MAX_COMPRESSED as u64).unwrap_or_default();
            let floor = StoredBundle::new(&last).serial.max(self.0.end);
            self.0 = reserve(home, floor, now_ms)?;
        }

        let serial = self.0.start;
        self.0.start += 1;
        Ok(serial)
    }
}

/// Durably reserves a block above `floor` and above all earlier blocks.
fn reserve(home: &Home, floor: u64, now_ms: u64) -> Result<Range<u64>, StateError> {
    let _guard = COUNTER_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let counter: Counter = home.read_json(COUNTER_FILE).unwrap_or_default();
    let start = next_serial(counter.serial.max(floor), now_ms);
    let end = start + BLOCK_LEN;

    write_private(&home.join(COUNTER_FILE), &serde_json::to_vec(&Counter { serial: end })?)?;
    File::open(home.join("node"))?.sync_all()?;
    Ok(start..end)
}
