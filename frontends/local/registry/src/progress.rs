//! The progress of a pull, and its display on stderr: a bar on a terminal, and otherwise plain lines.

use std::io::{self, Read};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use indicatif::{DecimalBytes, ProgressBar, ProgressFinish, ProgressStyle};

use crate::output;

const BAR: &str = "{msg:10} [{bar:30}] {decimal_bytes}/{decimal_total_bytes} {eta}";
const SPINNER: &str = "{msg:10} {spinner} {elapsed}";
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// The bytes between two progress events of a layer.
const STEP_BYTES: u64 = 1 << 20;

/// A step of a pull. An image that is up to date has none.
pub(crate) enum PullEvent<'a> {
    /// Gives the size of each layer in bytes. The other events have indexes into this list.
    Started {
        sizes: &'a [u64],
    },
    /// Gives the bytes of a layer that are on the disk.
    Progress {
        layer: usize,
        bytes: u64,
    },
    Verified {
        layer: usize,
    },
    Converting,
    /// Describes a failure that does not end the pull. The text is escaped.
    Warning(&'a str),
}

/// Receives events, from several threads.
pub(super) type Reporter<'a> = &'a (dyn Fn(PullEvent<'_>) + Sync);

/// The reporter for one layer.
#[derive(Clone, Copy)]
pub(super) struct LayerProgress<'a> {
    pub(super) report: Reporter<'a>,
    pub(super) layer: usize,
}

struct TrackedReader<'a, R> {
    inner: R,
    progress: LayerProgress<'a>,
    position: u64,
}

/// The display of one pull. It is cleared on drop.
pub(super) struct ProgressDisplay<'a> {
    name: &'a str,
    bar: Mutex<Option<LayerBar>>,
}

struct LayerBar {
    bar: ProgressBar,
    sizes: Vec<u64>,
    received: Vec<u64>,
}

impl LayerProgress<'_> {
    /// Counts the bytes of a reader that starts at `position` in the layer.
    pub(super) fn track(self, inner: impl Read, position: u64) -> impl Read {
        TrackedReader { inner, progress: self, position }
    }
}

impl<R: Read> Read for TrackedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        let previous_step = self.position / STEP_BYTES;
        self.position += length as u64;

        if self.position / STEP_BYTES > previous_step {
            (self.progress.report)(PullEvent::Progress { layer: self.progress.layer, bytes: self.position });
        }
        Ok(length)
    }
}

impl<'a> ProgressDisplay<'a> {
    pub(super) fn new(name: &'a str) -> Self {
        Self { name, bar: Mutex::new(None) }
    }

    pub(super) fn show(&self, event: PullEvent<'_>) {
        let mut current = self.bar.lock().unwrap_or_else(PoisonError::into_inner);
        match (event, current.as_mut()) {
            (PullEvent::Started { sizes }, _) => *current = Some(LayerBar::start(self.name, sizes)),
            (PullEvent::Progress { layer, bytes }, Some(bar)) => bar.update(layer, bytes),
            (PullEvent::Verified { layer }, Some(bar)) => bar.finish_layer(layer),
            (PullEvent::Converting, Some(bar)) => bar.start_conversion(),
            (PullEvent::Warning(text), Some(LayerBar { bar, .. })) => bar.suspend(|| warn(text)),
            (PullEvent::Warning(text), None) => warn(text),
            (_, None) => {}
        }
    }
}

impl LayerBar {
    fn start(name: &str, sizes: &[u64]) -> Self {
        let total = sum(sizes);
        output::note(&format!("Pulling {name} ({})", DecimalBytes(total)));

        let bar = ProgressBar::new(total).with_finish(ProgressFinish::AndClear);
        let bar = bar.with_style(style(BAR)).with_message("Layers");
        Self { bar, sizes: sizes.to_vec(), received: vec![0; sizes.len()] }
    }

    fn update(&mut self, layer: usize, bytes: u64) {
        self.received[layer] = bytes;
        self.bar.set_position(sum(&self.received));
    }

    fn finish_layer(&mut self, layer: usize) {
        let size = self.sizes[layer];
        self.update(layer, size);

        if self.bar.is_hidden() {
            output::note(&format!("  layer {} of {} verified ({})", layer + 1, self.sizes.len(), DecimalBytes(size)));
        }
    }

    fn start_conversion(&self) {
        if self.bar.is_hidden() {
            return output::note("  converting");
        }

        self.bar.set_style(style(SPINNER));
        self.bar.set_message("Converting");
        self.bar.enable_steady_tick(TICK_INTERVAL);
    }
}

fn warn(text: &str) {
    output::note(&format!("nova: warning: {text}"));
}

fn sum(sizes: &[u64]) -> u64 {
    sizes.iter().copied().fold(0, u64::saturating_add)
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ")
}
