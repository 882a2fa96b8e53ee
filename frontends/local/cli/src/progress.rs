//! The display of a pull on stderr: a bar on a terminal, and otherwise plain lines.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use indicatif::{DecimalBytes, ProgressBar, ProgressFinish, ProgressStyle};
use nova_registry::{PullEvent, PullProgress};

use crate::output;

const BAR: &str = "{msg:10} [{bar:30}] {decimal_bytes}/{decimal_total_bytes} {eta}";
const SPINNER: &str = "{msg:10} {spinner} {elapsed}";
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The display of one pull. It is cleared on drop.
struct ProgressDisplay {
    name: String,
    bar: Mutex<Option<LayerBar>>,
}

struct LayerBar {
    bar: ProgressBar,
    sizes: Vec<u64>,
    received: Vec<u64>,
}

/// Creates the display for the image `name`. It shows nothing until the pull has work to do.
pub(crate) fn display(name: &str) -> Box<dyn PullProgress> {
    Box::new(ProgressDisplay { name: name.to_owned(), bar: Mutex::new(None) })
}

impl PullProgress for ProgressDisplay {
    fn report(&self, event: PullEvent<'_>) {
        let mut current = self.bar.lock().unwrap_or_else(PoisonError::into_inner);
        match (event, current.as_mut()) {
            (PullEvent::Started { sizes }, _) => *current = Some(LayerBar::start(&self.name, sizes)),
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
