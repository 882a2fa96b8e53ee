//! Watches a microVM's serial console log.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use nova_proto::link::RELAY_READY;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::time::{Instant, sleep};

use crate::children::ManagedProcess;
use crate::host::path_watch::PathWatch;

const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the boot of a container's VM has failed. Emulation may be nested.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// The start of the log, which is kept. Only the kernel and nova-init write to it before [`RELAY_READY`].
const HEAD_BYTES: u64 = 1 << 20;
/// The end of the log, which is kept.
const TAIL_BYTES: u64 = 16 << 20;

/// Returns whether the guest has reported that its relay is listening.
pub(crate) fn is_relay_ready(console: &Path) -> io::Result<bool> {
    let mut text = Vec::new();
    File::open(console)?.take(HEAD_BYTES).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).contains(RELAY_READY))
}

/// Waits until [`is_relay_ready`] holds or fails.
pub(crate) async fn wait_for_relay(console: &Path) -> io::Result<()> {
    let mut watch = PathWatch::new(console);
    while !is_relay_ready(console)? {
        watch.changed().await;
    }
    Ok(())
}

/// Starts a task that bounds the disk space of the log. If `must_boot` is set, it ends when the boot times out, and so
/// ends the guest.
pub(super) fn watch(console: &Path, must_boot: bool) -> ManagedProcess {
    let path = console.to_owned();
    let mut deadline = must_boot.then(|| Instant::now() + BOOT_TIMEOUT);
    ManagedProcess::with_monitor("boot", 0, console, |mut stop| async move {
        loop {
            tokio::select! {
                () = sleep(TRIM_INTERVAL) => {}
                _ = &mut stop => return "stopped".to_owned(),
            }

            // The file system may not support holes, and the guest is of more use than the space.
            let _ = trim(&path);

            if deadline.is_some_and(|deadline| deadline < Instant::now()) {
                if !is_relay_ready(&path).unwrap_or(true) {
                    return format!("not ready after {BOOT_TIMEOUT:?}");
                }
                deadline = None;
            }
        }
    })
}

/// Frees the middle of the log. Unlike truncation, a hole does not race with QEMU's writes.
fn trim(console: &Path) -> io::Result<()> {
    let excess = console.metadata()?.len().saturating_sub(HEAD_BYTES + TAIL_BYTES);
    if excess > 0 {
        let file = File::options().write(true).open(console)?;
        fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, HEAD_BYTES, excess)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn keeps_only_head_and_tail() {
        let log = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&log, [RELAY_READY.as_bytes(), &vec![b'x'; 24 << 20], b"end"].concat()).unwrap();
        trim(log.path()).unwrap();
        assert!(log.path().metadata().unwrap().blocks() * 512 < 18 << 20);
        assert!(is_relay_ready(log.path()).unwrap() && std::fs::read(&log).unwrap().ends_with(b"xend"));
    }
}
