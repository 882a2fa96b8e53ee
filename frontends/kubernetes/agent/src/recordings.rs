//! Keeps the syscall recordings of pods for a while, and prints them for `nova profile propose`.

use std::convert::Infallible;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use nova_audit::{Record, Verdict};
use nova_daemon::audit::LogTail;

use crate::context::Context;
use crate::paths;

/// Time for which a recording is kept after its pod was last seen.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum total size of the recordings of pods that have left the node. A typical one has 30 KiB.
const MAX_RETAINED_BYTES: u64 = 256 << 20;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// The recording of a pod that has left the node.
struct Finished {
    path: PathBuf,
    len: u64,
}

/// `nova-kube-agent audit --syscalls`: prints the recordings and the denied syscalls of a namespace.
pub(crate) fn print(namespace: &str) -> anyhow::Result<()> {
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    let recordings =
        fs::read_dir(paths::RECORDINGS).with_context(|| format!("failed to list {}", paths::RECORDINGS))?;
    for entry in recordings {
        copy(&entry?.path(), &mut stdout, |record| record.tenant() == namespace)?;
    }

    let is_denial = |record: &Record| record.tenant() == namespace && record.verdict().known() == Some(Verdict::Deny);
    copy(&paths::syscall_audit_file(), &mut stdout, is_denial)?;
    Ok(stdout.flush()?)
}

/// Removes old recordings.
pub(crate) async fn run(context: Context) -> Infallible {
    loop {
        tokio::time::sleep(CLEANUP_INTERVAL).await;

        let is_running = |uid: &str| context.config.borrow().pods.contains_key(uid);
        if let Err(error) = remove_old(Path::new(paths::RECORDINGS), is_running, SystemTime::now()) {
            tracing::warn!(%error, "failed to remove old syscall recordings");
        }
    }
}

fn copy(path: &Path, output: &mut impl Write, is_selected: impl Fn(&Record) -> bool) -> anyhow::Result<()> {
    let mut written = Ok(());
    for file in LogTail::open_with_rotations(path, u64::MAX) {
        let read = file.for_each_line(|line| {
            if written.is_ok() && Record::parse(line).is_ok_and(|record| is_selected(&record)) {
                written = output.write_all(&[line.trim_ascii_end(), b"\n"].concat());
            }
        });
        read.with_context(|| format!("failed to read {}", path.display()))?;
    }

    Ok(written?)
}

fn remove_old(dir: &Path, is_running: impl Fn(&str) -> bool, now: SystemTime) -> io::Result<()> {
    let mut finished = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if is_running(&path.file_stem().unwrap_or_default().to_string_lossy()) {
            // An app may make no new syscall for weeks.
            touch(&path)?;
            continue;
        }

        let metadata = entry.metadata()?;
        if now.duration_since(metadata.modified()?).is_ok_and(|age| age > RETENTION) {
            fs::remove_file(path)?;
        } else {
            finished.push(Finished { path, len: metadata.len() });
        }
    }

    // The largest go first, so that a few hostile pods cannot displace all other recordings.
    finished.sort_by_key(|recording| recording.len);
    let mut total = 0;
    for Finished { path, len } in finished {
        total += len;
        if total > MAX_RETAINED_BYTES {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Sets the modification time to now. The directory belongs to the syscall supervisor, so no symlink is followed.
fn touch(path: &Path) -> io::Result<()> {
    use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};

    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    Ok(utimensat(CWD, path, &Timestamps { last_access: now, last_modification: now }, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn keeps_running_and_recent_recordings() {
        let dir = tempfile::tempdir().unwrap();
        let now = SystemTime::now();
        let hour = Duration::from_secs(3600);
        for (name, age, len) in [
            ("running", 2 * RETENTION, 1),
            ("recent", 2 * hour, 1),
            ("oversized", hour, MAX_RETAINED_BYTES),
            ("expired", 2 * RETENTION, 1),
        ] {
            let file = File::create(dir.path().join(format!("{name}.jsonl"))).unwrap();
            file.set_len(len).unwrap();
            file.set_modified(now - age).unwrap();
        }

        remove_old(dir.path(), |uid| uid == "running", now).unwrap();
        remove_old(dir.path(), |_| false, now).unwrap();
        let mut kept: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        kept.sort();
        assert_eq!(kept, ["recent.jsonl", "running.jsonl"]);

        remove_old(dir.path(), |_| false, now + 2 * RETENTION).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
