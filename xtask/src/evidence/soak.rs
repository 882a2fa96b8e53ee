//! The results that the test `chaos::levels_off` leaves for the report.

use std::path::PathBuf;
use std::{fmt, fs};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use crate::paths;

/// The plot, relative to the report.
const PLOT_NAME: &str = "evidence-soak.svg";

/// The totals of a chaos run in which no daemon is killed. `Display` renders Markdown.
#[derive(Deserialize, Serialize)]
pub(super) struct Soak {
    seed: u64,
    seconds: u64,
    requests: RequestCounts,
    faults: FaultCounts,
    bundles: usize,
}

#[derive(Deserialize, Serialize)]
struct RequestCounts {
    succeeded: usize,
    error_responses: usize,
    unanswered: usize,
}

#[derive(Deserialize, Serialize)]
struct FaultCounts {
    pod_restarts: usize,
    new_pods: usize,
    svid_rotations: usize,
}

/// Deletes the results of an earlier run, so that they cannot be reported as new.
pub(super) fn clear() -> anyhow::Result<()> {
    let dir = results_dir()?;
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    }
    Ok(())
}

/// Copies the plot to the documentation and returns the totals. Without results, it removes the previous plot instead.
pub(super) fn publish() -> anyhow::Result<Option<Soak>> {
    let dir = results_dir()?;
    let plot = paths::root().join("docs/concepts").join(PLOT_NAME);

    if !dir.exists() {
        if plot.exists() {
            fs::remove_file(plot).context(PLOT_NAME)?;
        }
        return Ok(None);
    }

    fs::copy(dir.join("plot.svg"), plot).context(PLOT_NAME)?;
    let json = fs::read(dir.join("report.json")).context("failed to read the chaos report")?;
    Ok(Some(serde_json::from_slice(&json)?))
}

fn results_dir() -> anyhow::Result<PathBuf> {
    Ok(paths::target_dir()?.join("tmp/soak"))
}

impl fmt::Display for Soak {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "From this run: debug build, {} minutes, seed {}.", self.seconds / 60, self.seed)?;
        writeln!(f, "Each point is the median of a minute. Memory is resident and anonymous.\n")?;
        writeln!(f, "![Memory, descriptors and tasks of the supervisors and the node agent]({PLOT_NAME})\n")?;

        let rows = [
            ("Short-lived pods, each of a new workload", self.faults.new_pods),
            ("Restarts of other pods", self.faults.pod_restarts),
            ("Rotations of all SVIDs to a new CA", self.faults.svid_rotations),
            ("Bundles", self.bundles),
            ("Requests that succeeded", self.requests.succeeded),
            ("Requests that were denied or got another error response", self.requests.error_responses),
            ("Requests whose connection or handshake failed", self.requests.unanswered),
        ];

        writeln!(f, "| Events | Count |\n|---|--:|")?;
        rows.iter().try_for_each(|(name, count)| writeln!(f, "| {name} | {count} |"))
    }
}
