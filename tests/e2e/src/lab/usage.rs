//! Reads the CPU and memory usage of processes from `/proc`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context;
use nix::unistd::{SysconfVar, sysconf};

/// A stopwatch for the user and system time of some processes.
pub(crate) struct CpuTimer {
    pids: Vec<u32>,
    started: Instant,
    thread_nanos: BTreeMap<PathBuf, u64>,
    ticks: u64,
}

impl CpuTimer {
    pub(crate) fn start(pids: &[u32]) -> anyhow::Result<Self> {
        let mut timer = Self { pids: pids.to_vec(), started: Instant::now(), thread_nanos: BTreeMap::new(), ticks: 0 };
        for pid in pids {
            timer.ticks += cpu_ticks(*pid)?;
            for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                let path = thread?.path().join("schedstat");
                // The thread may have exited.
                let Ok(stat) = std::fs::read_to_string(&path) else { continue };
                timer.thread_nanos.insert(path, stat.split(' ').next().unwrap_or_default().parse()?);
            }
        }

        Ok(timer)
    }

    /// Returns the average number of cores in use since the start.
    pub(crate) fn cores(&self) -> anyhow::Result<f64> {
        let elapsed = self.started.elapsed();
        Ok(self.seconds()? / elapsed.as_secs_f64())
    }

    /// Returns the CPU time since the start.
    ///
    /// `schedstat` counts nanoseconds, but omits threads that have exited. `stat` includes them, so it provides a lower
    /// bound after allowing for the rounding of its two fields to ticks of 10 ms.
    pub(crate) fn seconds(&self) -> anyhow::Result<f64> {
        let now = Self::start(&self.pids)?;
        let before = |thread| self.thread_nanos.get(thread).copied().unwrap_or(0);
        let nanos: u64 = now.thread_nanos.iter().map(|(thread, nanos)| nanos.saturating_sub(before(thread))).sum();
        let ticks = now.ticks.saturating_sub(self.ticks + 2 * self.pids.len() as u64);
        let at_least = ticks as f64 / sysconf(SysconfVar::CLK_TCK)?.context("CLK_TCK")? as f64;
        Ok((nanos as f64 / 1e9).max(at_least))
    }
}

/// Returns the resident memory of some processes, in kB of 1,024 bytes.
pub(crate) fn memory_kb(pids: &[u32]) -> anyhow::Result<f64> {
    pids.iter().map(|pid| status_field(*pid, "VmRSS:").map(f64::from)).sum()
}

/// Like [`memory_kb`], for one process, and without the pages of its program and other files.
pub(crate) fn anonymous_memory_kb(pid: u32) -> anyhow::Result<f64> {
    status_field(pid, "RssAnon:").map(f64::from)
}

/// Returns the processes whose command line starts with `prefix`, and their descendants.
pub(crate) fn process_trees(prefix: &str) -> anyhow::Result<Vec<u32>> {
    let mut found = Vec::new();
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for entry in std::fs::read_dir("/proc")? {
        let Ok(pid) = entry?.file_name().to_string_lossy().parse::<u32>() else { continue };

        // The process may have exited.
        let Ok(command) = std::fs::read(format!("/proc/{pid}/cmdline")) else { continue };
        let Ok(parent) = status_field(pid, "PPid:") else { continue };

        if command.starts_with(prefix.as_bytes()) {
            found.push(pid);
        } else {
            children.entry(parent).or_default().push(pid);
        }
    }

    while let Some(more) = found.iter().find_map(|pid| children.remove(pid)) {
        found.extend(more);
    }
    Ok(found)
}

fn status_field(pid: u32, name: &'static str) -> anyhow::Result<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)).context(name)?;
    Ok(line.trim().trim_end_matches("kB").trim().parse()?)
}

fn cpu_ticks(pid: u32) -> anyhow::Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The parenthesized command name can contain any character. After it, `utime` and `stime` are the 12th and 13th
    // fields (proc(5)).
    let (_, fields) = stat.rsplit_once(')').context("malformed /proc/PID/stat")?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<u64>);
    let user = times.next().context("utime")??;
    let system = times.next().context("stime")??;
    Ok(user + system)
}
