//! Samples the daemons' memory, descriptors and tasks, and checks that they level off.

use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::context::ChaosContext;
use super::resources::admin_command;
use crate::lab::node::LabNode;
use crate::lab::spawn::stdout;
use crate::lab::usage;
use crate::plot::{self, Panel};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples whose median is one point of the plot.
const SAMPLES_PER_MINUTE: usize = 60 / SAMPLE_INTERVAL.as_secs() as usize;
/// The fraction by which any resource may grow from the second quarter of the run to the last.
const MAX_GROWTH: f64 = 0.1;

/// A process that runs for the whole test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Daemon {
    /// The supervisor in slot 0.
    FirstSupervisor,
    /// The supervisor in slot 1, whose disk fills up.
    SecondSupervisor,
    /// The node agent.
    Agent,
}

/// A resource that a daemon could leak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resource {
    /// Resident anonymous memory, in MiB.
    Memory,
    /// Open file descriptors.
    Descriptors,
    /// The metric `nova_tasks`, which only supervisors have.
    Tasks,
}

/// One daemon's use of one resource over the run.
#[derive(Debug)]
pub(super) struct Trend {
    daemon: Daemon,
    resource: Resource,
    /// One value for every five seconds.
    samples: Vec<f64>,
}

/// The medians of a trend.
#[derive(Debug, Serialize, Deserialize)]
pub struct TrendSummary {
    /// The daemon and the resource.
    pub name: String,
    /// The median of each quarter of the run.
    pub quarters: [f64; 4],
}

/// A running daemon.
#[derive(Clone, Copy)]
pub(super) struct Process {
    daemon: Daemon,
    pid: u32,
}

/// Returns the daemons of `node`.
pub(super) fn processes(node: &LabNode) -> anyhow::Result<Vec<Process>> {
    let daemons = [Daemon::FirstSupervisor, Daemon::SecondSupervisor, Daemon::Agent];
    let mut processes = Vec::new();

    for daemon in daemons {
        let pid = match daemon.slot() {
            Some(slot) => node.supervisors[slot].pid(),
            None => node.agent.pid(),
        };
        processes.push(Process { daemon, pid: pid.context("a daemon is not running")? });
    }
    Ok(processes)
}

/// Samples `processes` until the deadline.
pub(super) fn sample(context: &ChaosContext<'_>, processes: &[Process]) -> anyhow::Result<Vec<Trend>> {
    let mut trends: Vec<Trend> = Vec::new();
    let mut next = Instant::now();

    while next < context.deadline && !processes.is_empty() {
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        next += SAMPLE_INTERVAL;

        for &Process { daemon, pid } in processes {
            for resource in Resource::ALL {
                let Some(value) = measure(context.node, daemon, pid, resource)? else { continue };

                match trends.iter_mut().find(|trend| trend.daemon == daemon && trend.resource == resource) {
                    Some(trend) => trend.samples.push(value),
                    None => trends.push(Trend { daemon, resource, samples: vec![value] }),
                }
            }
        }
    }

    Ok(trends)
}

/// Draws the median of each minute as SVG, with one panel for each resource.
///
/// # Errors
/// Fails if the plot cannot be laid out.
pub(super) fn plot(trends: &[Trend]) -> anyhow::Result<String> {
    let mut panels = Vec::new();
    for resource in Resource::ALL {
        let trends = trends.iter().filter(|trend| trend.resource == resource);
        let lines = trends.map(|trend| (trend.daemon.name(), trend.medians_by_minute())).collect();
        panels.push(Panel { title: resource.name(), lines });
    }

    plot::lines("minute", &panels)
}

fn measure(node: &LabNode, daemon: Daemon, pid: u32, resource: Resource) -> anyhow::Result<Option<f64>> {
    match resource {
        Resource::Memory => Ok(Some(usage::anonymous_memory_kb(pid)? / 1024.0)),
        Resource::Descriptors => Ok(Some(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64)),
        Resource::Tasks => daemon.slot().map(|slot| count_tasks(node, slot)).transpose(),
    }
}

fn count_tasks(node: &LabNode, slot: usize) -> anyhow::Result<f64> {
    let metrics = stdout(&mut admin_command(node, slot, "metrics"))?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("nova_tasks "));
    Ok(value.context("the supervisor has no metric nova_tasks")?.parse()?)
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}

impl Trend {
    /// Returns whether usage has stopped growing. The first quarter of the run fills the caches, and is ignored.
    ///
    /// A leak grows in every quarter. One small step is accepted, because the blocking pool gains a thread, with a heap
    /// of its own, whenever more admin requests and route changes overlap than before.
    pub(super) fn levels_off(&self) -> bool {
        let second = self.quarter_median(1);
        let third = self.quarter_median(2);
        let fourth = self.quarter_median(3);
        let tolerance = second * self.resource.tolerance();

        let has_flat_quarter = third - second <= tolerance || fourth - third <= tolerance;
        has_flat_quarter && fourth - second <= second * MAX_GROWTH
    }

    pub(super) fn summary(&self) -> TrendSummary {
        let name = format!("{}, {}", self.daemon.name(), self.resource.name());
        TrendSummary { name, quarters: [0, 1, 2, 3].map(|index| self.quarter_median(index)) }
    }

    /// Returns the median of the quarter with this index, or NaN if it has no sample.
    fn quarter_median(&self, index: usize) -> f64 {
        let length = self.samples.len();
        median(&self.samples[length * index / 4..length * (index + 1) / 4])
    }

    fn medians_by_minute(&self) -> Vec<(u32, f64)> {
        (0..).zip(self.samples.chunks(SAMPLES_PER_MINUTE).map(median)).collect()
    }
}

impl Daemon {
    fn slot(self) -> Option<usize> {
        match self {
            Self::FirstSupervisor => Some(0),
            Self::SecondSupervisor => Some(1),
            Self::Agent => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::FirstSupervisor => "supervisor 0",
            Self::SecondSupervisor => "supervisor 1",
            Self::Agent => "node agent",
        }
    }
}

impl Resource {
    const ALL: [Self; 3] = [Self::Memory, Self::Descriptors, Self::Tasks];

    /// Returns the fraction by which the resource may grow in a quarter that is flat. Counts vary with the faults that
    /// are in progress.
    fn tolerance(self) -> f64 {
        match self {
            Self::Memory => 0.025,
            Self::Descriptors | Self::Tasks => 0.05,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory (MiB)",
            Self::Descriptors => "descriptors",
            Self::Tasks => "tasks",
        }
    }
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TrendSummary { name, quarters } = self.summary();
        write!(f, "{name}, by quarter: {quarters:.1?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(value: impl Fn(f64) -> f64) -> Trend {
        let samples = (0..720).map(f64::from).map(value).collect();
        Trend { daemon: Daemon::Agent, resource: Resource::Memory, samples }
    }

    #[test]
    fn detects_steady_growth() {
        assert!(!memory(|index| 20.0 + index / 200.0).levels_off());
    }

    #[test]
    fn accepts_only_small_step() {
        assert!(memory(|index| if index < 570.0 { 20.0 } else { 21.5 }).levels_off());
        assert!(!memory(|index| if index < 570.0 { 20.0 } else { 22.5 }).levels_off());
    }

    #[test]
    fn accepts_warm_up_and_spikes() {
        assert!(memory(|index| index.min(150.0)).levels_off());
        assert!(memory(|index| if index % 7.0 == 0.0 { index } else { 20.0 }).levels_off());
    }

    #[test]
    fn rejects_run_without_samples() {
        assert!(!Trend { samples: Vec::new(), ..memory(|_| 0.0) }.levels_off());
    }
}
