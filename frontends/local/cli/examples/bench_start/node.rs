//! The costs of an ordinary user's node with no workloads and with many.
//!
//! The benchmark has its own PID namespace, so `/proc` shows only its processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nova_testkit::oci::busybox;
use nova_testkit::wait_for_within;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::common::{Host, TIMEOUT};
use crate::{Args, Row, rounds};

const RUN: &str = "run --isolation container --preset pypi";
const RUNS_PER_ROUND: u32 = 10;
/// Pause after each run, so that the work which the node defers is counted, and is not shared with the next run.
const RUN_INTERVAL: Duration = Duration::from_secs(1);
/// A multiple of the node's timer intervals.
const IDLE_PERIOD: Duration = Duration::from_secs(10);
/// Lets the work of earlier commands end.
const SETTLE_PERIOD: Duration = Duration::from_secs(5);
/// The soft limit of a login session.
const MAX_OPEN_FILES: u64 = 1024;

pub(crate) fn measure(args: &Args, host: &Host) -> Vec<Row> {
    setrlimit(Resource::Nofile, Rlimit { current: Some(MAX_OPEN_FILES), ..getrlimit(Resource::Nofile) }).unwrap();
    let image = busybox().write(&host.dir().join("busybox"));
    let run = format!("{RUN} --rm {image} true");
    let Args { workloads, burst, .. } = *args;

    let fixtures = processes();
    host.nova(&run);
    let alone = Row::new("container: CPU of one run, all processes (s)", run_cost(args, host, &run));

    sleep(SETTLE_PERIOD);
    let wakeups = rounds(args.rounds, "idle", || wakeups_per_second(&fixtures));

    assert_eq!(start_at_once(host, &image, workloads), workloads);
    let beside_running = run_cost(args, host, &run);

    host.nova(&format!("kill {}", names(host, "ps").join(" ")));
    wait_for_within(TIMEOUT, "all have exited", || names(host, "ps").is_empty().then_some(()));
    let beside_exited = run_cost(args, host, &run);
    remove_all(host);

    let start = Instant::now();
    let started = start_at_once(host, &image, burst);
    let burst_seconds = start.elapsed().as_secs_f64();
    remove_all(host);
    host.nova("node stop");

    let baseline = alone.median();
    vec![
        alone,
        Row::new(format!("CPU beside {workloads} running / alone"), beside_running.iter().map(|cost| cost / baseline)),
        Row::new(format!("CPU beside {workloads} exited / alone"), beside_exited.iter().map(|cost| cost / baseline)),
        Row::new("empty node: wakeups per second", wakeups),
        Row::new(format!("{burst} simultaneous runs: failures"), [(burst - started) as f64]),
        Row::new(format!("{burst} simultaneous runs: time until all run (s)"), [burst_seconds]),
    ]
}

/// Returns the number of commands that succeeded and left a running workload.
fn start_at_once(host: &Host, image: &str, count: usize) -> usize {
    eprintln!("starting {count} workloads");
    let mut command = host.command(&format!("{RUN} -d {image} sleep 1d"));
    command.stdout(Stdio::null());

    let children: Vec<_> = (0..count).map(|_| command.spawn().unwrap()).collect();
    let statuses = children.into_iter().map(|mut child| child.wait().unwrap());
    let succeeded = statuses.filter(|status| status.success()).count();
    succeeded.min(names(host, "ps").len())
}

fn names(host: &Host, ps: &str) -> Vec<String> {
    let workloads = host.json(&format!("{ps} --json"));
    workloads.as_array().unwrap().iter().map(|workload| workload["name"].as_str().unwrap().to_owned()).collect()
}

fn remove_all(host: &Host) {
    host.nova(&format!("rm --force {}", names(host, "ps --all").join(" ")));
}

/// Returns the CPU seconds that one `run` adds to the node's idle use, in each round.
fn run_cost(args: &Args, host: &Host, run: &str) -> Vec<f64> {
    sleep(SETTLE_PERIOD);

    rounds(args.rounds, "CPU of a run", || {
        let idle = Usage::measure(|| sleep(IDLE_PERIOD));
        let busy = Usage::measure(|| {
            for _ in 0..RUNS_PER_ROUND {
                host.nova(run);
                sleep(RUN_INTERVAL);
            }
        });
        (busy.cpu - idle.cpu / idle.elapsed * busy.elapsed) / f64::from(RUNS_PER_ROUND)
    })
}

/// Times in seconds.
struct Usage {
    cpu: f64,
    elapsed: f64,
}

impl Usage {
    fn measure(action: impl FnOnce()) -> Self {
        let before = total_cpu_seconds();
        let start = Instant::now();
        action();

        let cpu = total_cpu_seconds() - before;
        Self { cpu, elapsed: start.elapsed().as_secs_f64() }
    }
}

fn total_cpu_seconds() -> f64 {
    processes().iter().filter_map(|process| cpu_seconds(process)).sum()
}

/// Returns the CPU time of a process and of the children that it has reaped, but not the benchmark's own.
fn cpu_seconds(process: &Path) -> Option<f64> {
    let stat = fs::read_to_string(process.join("stat")).ok()?;
    // Fields 14 to 17 in proc_pid_stat(5).
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
    let times: Vec<f64> = fields.map(|ticks| ticks.parse::<f64>().unwrap() / ticks_per_second).collect();

    let children = times[2] + times[3];
    if process.ends_with(std::process::id().to_string()) {
        return Some(children);
    }

    // Ticks are too coarse for hundreds of idle processes, but only they include the threads that have ended.
    let nanoseconds: f64 = threads(process).filter_map(|thread| number_after(&thread.join("schedstat"), "")).sum();
    Some(children + f64::max(times[0] + times[1], nanoseconds / 1e9))
}

fn wakeups_per_second(fixtures: &BTreeSet<PathBuf>) -> f64 {
    let before = wakeups_by_thread(fixtures);
    sleep(IDLE_PERIOD);

    let after = wakeups_by_thread(fixtures);
    let total: f64 = after.iter().map(|(thread, count)| count - before.get(thread).unwrap_or(&0.0)).sum();
    total / IDLE_PERIOD.as_secs_f64()
}

fn wakeups_by_thread(fixtures: &BTreeSet<PathBuf>) -> BTreeMap<PathBuf, f64> {
    let mut wakeups = BTreeMap::new();
    for thread in processes().difference(fixtures).flat_map(|process| threads(process)) {
        if let Some(count) = number_after(&thread.join("status"), "\nvoluntary_ctxt_switches:") {
            wakeups.insert(thread, count);
        }
    }
    wakeups
}

fn processes() -> BTreeSet<PathBuf> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok())
        .map(|entry| entry.path())
        .collect()
}

fn threads(process: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(process.join("task")).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn number_after(file: &Path, label: &str) -> Option<f64> {
    let text = fs::read_to_string(file).ok()?;
    text.split_once(label)?.1.split_whitespace().next()?.parse().ok()
}
