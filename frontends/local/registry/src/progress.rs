//! The progress of a pull.

use std::io::{self, Read};

/// The bytes between two progress events of a layer.
const STEP_BYTES: u64 = 1 << 20;

/// A step of a pull. An image that is up to date has none.
pub enum PullEvent<'a> {
    /// Gives the size of each layer in bytes. The other events have indexes into this list.
    Started { sizes: &'a [u64] },
    /// Gives the bytes of a layer that are on the disk.
    Progress { layer: usize, bytes: u64 },
    /// A layer matches its digest and its diff ID.
    Verified { layer: usize },
    /// The layers are being merged into a root file system.
    Converting,
    /// Describes a failure that does not end the pull. The text is escaped.
    Warning(&'a str),
}

/// A receiver of the events of one pull. Several threads call it, and it is dropped when the pull ends.
pub trait PullProgress: Sync {
    /// Shows or forwards an event.
    fn report(&self, event: PullEvent<'_>);
}

pub(crate) type Reporter<'a> = &'a dyn PullProgress;

/// The reporter for one layer.
#[derive(Clone, Copy)]
pub(crate) struct LayerProgress<'a> {
    pub(crate) reporter: Reporter<'a>,
    pub(crate) layer: usize,
}

struct TrackedReader<'a, R> {
    inner: R,
    progress: LayerProgress<'a>,
    position: u64,
}

impl LayerProgress<'_> {
    /// Counts the bytes of a reader that starts at `position` in the layer.
    pub(crate) fn track(self, inner: impl Read, position: u64) -> impl Read {
        TrackedReader { inner, progress: self, position }
    }
}

impl<R: Read> Read for TrackedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        let previous_step = self.position / STEP_BYTES;
        self.position += length as u64;

        if self.position / STEP_BYTES > previous_step {
            self.progress.reporter.report(PullEvent::Progress { layer: self.progress.layer, bytes: self.position });
        }
        Ok(length)
    }
}
