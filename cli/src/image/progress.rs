//! Reports the progress of an import on stderr: a bar on a terminal, and otherwise plain lines.

use std::io::Read;
use std::time::Duration;

use indicatif::{DecimalBytes, ProgressBar, ProgressFinish, ProgressStyle};

use crate::output;

const BAR: &str = "{msg:10} [{bar:30}] {decimal_bytes}/{decimal_total_bytes} {eta}";
const SPINNER: &str = "{msg:10} {spinner} {elapsed}";
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The display of one import. It is cleared on drop.
pub(super) struct Progress {
    bar: ProgressBar,
    sizes: Vec<u64>,
}

impl Progress {
    /// Starts the display for layers of the given sizes.
    pub(super) fn start(name: &str, sizes: Vec<u64>) -> Self {
        let total = sizes.iter().copied().fold(0, u64::saturating_add);
        output::note(&format!("Pulling {name} ({})", DecimalBytes(total)));

        let bar = ProgressBar::new(total).with_finish(ProgressFinish::AndClear);
        let bar = bar.with_style(style(BAR)).with_message("Layers");
        Self { bar, sizes }
    }

    /// Counts the bytes read from `reader`.
    pub(super) fn track<R: Read>(&self, reader: R) -> impl Read + use<R> {
        self.bar.wrap_read(reader)
    }

    pub(super) fn finish_layer(&self, index: usize) {
        if self.bar.is_hidden() {
            let size = DecimalBytes(self.sizes[index]);
            output::note(&format!("  layer {} of {} verified ({size})", index + 1, self.sizes.len()));
        }
    }

    pub(super) fn start_conversion(&self) {
        if self.bar.is_hidden() {
            return output::note("  converting");
        }

        self.bar.set_style(style(SPINNER));
        self.bar.set_message("Converting");
        self.bar.enable_steady_tick(TICK_INTERVAL);
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ")
}
