//! Reads the node's audit logs, backwards for history and forwards to follow them.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use nova_daemon::audit::{decompress, rotations};
use nova_daemon::files::unless_missing;
use nova_local::admin::{self, Instance};
use nova_local::home::Home;
use nova_proto::admin::supervisor::{ConnectionView, Request};

/// Bytes read at a time. It exceeds the longest record.
const BLOCK_SIZE: u64 = 1 << 20;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// An audit log, divided at the time it was opened into history and new lines.
pub(super) struct Log {
    path: PathBuf,
    current: Option<Cursor>,
    /// The file before the last rotation, which the writer uses until it notices the rename.
    previous: Option<Cursor>,
}

struct Cursor {
    file: File,
    offset: u64,
}

/// The rotated files on either side of the open file, each newest first.
struct Rotations {
    newer: Vec<PathBuf>,
    older: Vec<PathBuf>,
}

pub(super) fn open_all(home: &Home) -> anyhow::Result<Vec<Log>> {
    admin::audit_logs(home).into_iter().map(Log::open).collect()
}

/// Like [`open_all`], once the supervisors have written the records of all calls that have ended.
pub(super) fn open_flushed(home: &Home) -> anyhow::Result<Vec<Log>> {
    let live = admin::live_workloads(home);
    for instance in admin::instances(home) {
        flush(&instance, |name| live.as_ref().is_some_and(|live| !live.contains(name)))?;
    }
    open_all(home)
}

/// Waits until the supervisor has written its queued records, including the last ones of finished workloads. Each
/// record is queued by the time its connection ends.
pub(super) fn flush(instance: &Instance, has_finished: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    // A supervisor that does not respond has exited, and has flushed its log if it could.
    admin::poll(CLOSE_TIMEOUT, || {
        let open: Vec<ConnectionView> = instance.query(&Request::Connections).unwrap_or_default();
        let are_closed = open.iter().all(|connection| !has_finished(&connection.workload));
        anyhow::Ok(are_closed.then_some(()))
    })?;

    instance.query::<bool>(&Request::FlushAudit);
    Ok(())
}

/// Adds the logs that have appeared since [`open_all`]. A dedicated supervisor brings its own.
pub(super) fn open_added(home: &Home, logs: &mut Vec<Log>) {
    for path in admin::audit_logs(home) {
        if logs.iter().all(|log| *log.path() != path) {
            logs.push(Log::from_start(path));
        }
    }
}

impl Log {
    pub(super) fn open(path: PathBuf) -> anyhow::Result<Self> {
        let current = unless_missing(Cursor::open_at_end(&path));
        let current = current.with_context(|| format!("failed to open {}", path.display()))?;
        Ok(Self { path, current, previous: None })
    }

    /// Creates a log without history, all of whose lines are new.
    pub(super) fn from_start(path: PathBuf) -> Self {
        Self { path, current: None, previous: None }
    }

    pub(super) fn path(&self) -> &PathBuf {
        &self.path
    }

    /// Returns the time at which the history starts, if older records were deleted. The oldest file then begins with
    /// the record of a rotation.
    pub(super) fn deleted_before(&self) -> Option<String> {
        let oldest = rotations(&self.path).pop().unwrap_or_else(|| self.path.clone());
        let file = File::open(oldest).ok()?;
        let first = BufReader::new(file.take(BLOCK_SIZE)).lines().next()?.ok()?;

        if raw_field(&first, "kind")? != "rotated" {
            return None;
        }
        raw_field(&first, "time").map(str::to_owned)
    }

    /// Visits the lines of the history, newest first, including those of rotated files.
    pub(super) fn history(&self, visit: impl FnMut(&str) -> ControlFlow<()>) -> anyhow::Result<()> {
        self.scan_history(visit)
            .with_context(|| format!("failed to read {} or one of its rotated files", self.path.display()))
    }

    fn scan_history(&self, mut visit: impl FnMut(&str) -> ControlFlow<()>) -> io::Result<()> {
        if let Some(Cursor { file, offset }) = &self.current
            && scan_backwards(file, *offset, &mut visit)?.is_break()
        {
            return Ok(());
        }

        for path in self.split_rotations()?.older {
            let Some(file) = unless_missing(File::open(path))? else { continue };
            let flow = match decompress(&file)? {
                Some(mut reader) => {
                    let mut contents = Vec::new();
                    reader.read_to_end(&mut contents)?;
                    String::from_utf8_lossy(&contents).rsplit('\n').try_for_each(&mut visit)
                }
                None => scan_backwards(&file, file.metadata()?.len(), &mut visit)?,
            };

            if flow.is_break() {
                break;
            }
        }

        Ok(())
    }

    /// Visits the complete lines that were written since the last call, oldest first.
    pub(super) fn poll(&mut self, mut visit: impl FnMut(&str)) -> io::Result<()> {
        let inode = unless_missing(fs::metadata(&self.path))?.map(|metadata| metadata.ino());
        if inode != self.open_inode()?
            && let Some(file) = unless_missing(File::open(&self.path))?
        {
            if let Some(previous) = &mut self.previous {
                previous.drain(&mut visit)?;
            }

            // A slow reader can miss whole files. The one just opened may have been rotated too.
            let opened = file.metadata()?.ino();
            for path in self.split_rotations()?.newer.into_iter().rev() {
                let Some(missed) = unless_missing(File::open(path))? else { continue };
                if missed.metadata()?.ino() == opened {
                    break;
                }

                if let Some(current) = &mut self.current {
                    current.drain(&mut visit)?;
                }
                self.current = Some(Cursor { file: missed, offset: 0 });
            }

            self.previous = self.current.replace(Cursor { file, offset: 0 });
        }

        for cursor in self.previous.iter_mut().chain(&mut self.current) {
            cursor.drain(&mut visit)?;
        }

        Ok(())
    }

    fn split_rotations(&self) -> io::Result<Rotations> {
        let paths = rotations(&self.path);
        let open = self.open_inode()?;

        let index = paths.iter().position(|path| fs::metadata(path).is_ok_and(|other| Some(other.ino()) == open));
        Ok(match index {
            Some(index) => Rotations { newer: paths[..index].to_vec(), older: paths[index + 1..].to_vec() },
            None => Rotations { newer: Vec::new(), older: paths },
        })
    }

    fn open_inode(&self) -> io::Result<Option<u64>> {
        let Some(current) = &self.current else { return Ok(None) };
        Ok(Some(current.file.metadata()?.ino()))
    }
}

impl Cursor {
    fn open_at_end(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let offset = file.metadata()?.len();
        Ok(Self { file, offset })
    }

    fn drain(&mut self, visit: &mut impl FnMut(&str)) -> io::Result<()> {
        let end = self.file.metadata()?.len();
        while self.offset < end {
            let block = read_range(&self.file, self.offset, end.min(self.offset + BLOCK_SIZE))?;
            let Some(last) = block.iter().rposition(|byte| *byte == b'\n') else { break };

            for line in String::from_utf8_lossy(&block[..last]).split('\n') {
                visit(line);
            }
            self.offset += last as u64 + 1;
        }

        Ok(())
    }
}

fn scan_backwards(
    file: &File,
    mut end: u64,
    visit: &mut impl FnMut(&str) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    while end > 0 {
        let start = end.saturating_sub(BLOCK_SIZE);
        let block = read_range(file, start, end)?;

        // The first line may begin in the next block to be read.
        let skipped = if start == 0 { 0 } else { block.iter().position(|byte| *byte == b'\n').unwrap_or(0) };
        for line in String::from_utf8_lossy(&block[skipped..]).rsplit('\n') {
            if visit(line).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }

        end = start + skipped as u64;
    }

    Ok(ControlFlow::Continue(()))
}

fn read_range(file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let length = usize::try_from(end - start).map_err(io::Error::other)?;
    let mut block = vec![0; length];
    file.read_exact_at(&mut block, start)?;
    Ok(block)
}

/// Returns the value of a string field without parsing the line. Only for fields whose values have no escapes.
///
/// A guest cannot forge a match, because quotes inside JSON strings are escaped.
pub(super) fn raw_field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = line.split_once(&format!("\"{name}\":\""))?;
    rest.split_once('"').map(|(value, _)| value)
}
