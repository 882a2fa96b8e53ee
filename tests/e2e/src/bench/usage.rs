//! Reads the CPU and memory usage of processes from `/proc`.

use std::time::Duration;

use anyhow::Context;
use nix::unistd::{SysconfVar, sysconf};

/// Returns the total user and system time of all threads of these processes.
pub(super) fn cpu_time(pids: &[u32]) -> anyhow::Result<Duration> {
    let ticks_per_second = sysconf(SysconfVar::CLK_TCK)?.context("CLK_TCK")?;
    let ticks = pids.iter().copied().map(cpu_ticks).sum::<anyhow::Result<u64>>()?;
    Ok(Duration::from_secs_f64(ticks as f64 / ticks_per_second as f64))
}

/// Returns the total resident memory of these processes, in kB.
pub(super) fn memory_kb(pids: &[u32]) -> anyhow::Result<u64> {
    let mut sum = 0;
    for pid in pids {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("VmRSS")?;
        sum += line.trim().trim_end_matches("kB").trim().parse::<u64>()?;
    }
    Ok(sum)
}

fn cpu_ticks(pid: u32) -> anyhow::Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The parenthesized command name can contain any character. After it, `utime` and `stime` are the 12th and 13th
    // fields (proc(5)).
    let (_, fields) = stat.rsplit_once(')').context("malformed /proc/PID/stat")?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<u64>);
    let (user, system) = (times.next().context("utime")??, times.next().context("stime")??);
    Ok(user + system)
}
