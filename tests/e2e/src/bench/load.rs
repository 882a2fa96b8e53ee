//! Load generator: drives concurrent clients and samples the proxy's CPU and memory usage.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use tokio::task::JoinSet;

use super::case::{Case, Denial, Pattern, Row};
use super::client::{Client, with_timeout};
use super::target::Target;
use super::testbed::Proxy;
use super::upstream::LARGE_BODY_LEN;
use super::usage;
use crate::programs::block_on;

const LOAD_THREADS: usize = 2;
/// Time for all clients to connect and reach a steady state before measuring.
const WARM_UP: Duration = Duration::from_millis(700);
/// Number of idle connections opened concurrently.
const CONNECT_BATCH_SIZE: usize = 50;

/// The result of measuring one row once.
pub(super) struct Sample {
    pub(super) count: u64,
    pub(super) errors: u64,
    seconds: f64,
    cpu: Duration,
    relay_cpu: Duration,
    pub(super) memory_kb: u64,
    /// Latencies in microseconds, sorted.
    latencies: Vec<u32>,
}

impl Sample {
    pub(super) fn rate(&self) -> f64 {
        self.count as f64 / self.seconds
    }

    /// Returns the proxy's CPU time per operation, in microseconds.
    pub(super) fn cpu_us(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.count.max(1) as f64
    }

    /// Returns the CPU time of the muxer and relay per operation, in microseconds.
    pub(super) fn relay_us(&self) -> f64 {
        self.relay_cpu.as_secs_f64() * 1e6 / self.count.max(1) as f64
    }

    pub(super) fn percentile_ms(&self, percent: usize) -> f64 {
        let index = (self.latencies.len() * percent / 100).min(self.latencies.len().saturating_sub(1));
        f64::from(self.latencies.get(index).copied().unwrap_or(0)) / 1000.0
    }
}

/// The measurement window.
#[derive(Clone, Copy)]
struct Window {
    start: Instant,
    end: Instant,
}

#[derive(Default)]
struct Stats {
    latencies: Vec<u32>,
    errors: u64,
    last_error: Option<anyhow::Error>,
}

/// Measures one row once.
pub(super) fn measure(proxy: &Proxy, row: &Row, case: &Case, duration: Duration) -> anyhow::Result<Sample> {
    let (target, pattern) = (Arc::new(row.target.clone()), case.pattern);
    let start = Instant::now() + WARM_UP;
    let window = Window { start, end: start + duration };
    let relay_pids = if row.relayed { proxy.relay_pids.as_slice() } else { &[] };
    let threads: Vec<_> = (0..LOAD_THREADS.min(case.clients))
        .map(|thread| {
            let target = Arc::clone(&target);
            let clients = (case.clients + thread) / LOAD_THREADS.min(case.clients);
            std::thread::spawn(move || drive(&target, pattern, clients, window))
        })
        .collect();
    std::thread::sleep(window.start.saturating_duration_since(Instant::now()));
    let (measured_from, cpu, relay) = (Instant::now(), usage::cpu_time(&proxy.pids)?, usage::cpu_time(relay_pids)?);
    std::thread::sleep(window.end.saturating_duration_since(Instant::now()));
    let cpu = usage::cpu_time(&proxy.pids)?.saturating_sub(cpu);
    let relay_cpu = usage::cpu_time(relay_pids)?.saturating_sub(relay);
    let seconds = measured_from.elapsed().as_secs_f64();
    let memory_kb = usage::memory_kb(&proxy.pids)?;
    let mut total = Stats::default();
    for thread in threads {
        total.merge(thread.join().map_err(|_| anyhow!("load generator thread panicked"))??);
    }
    if total.latencies.is_empty() {
        let error = total.last_error.unwrap_or_else(|| anyhow!("no response in {seconds:.1} s"));
        return Err(error.context("no request succeeded"));
    }
    total.latencies.sort_unstable();
    let count = total.latencies.len() as u64;
    Ok(Sample { count, errors: total.errors, seconds, cpu, relay_cpu, memory_kb, latencies: total.latencies })
}

fn drive(target: &Arc<Target>, pattern: Pattern, clients: usize, window: Window) -> anyhow::Result<Stats> {
    block_on(async {
        let mut tasks = JoinSet::new();
        for _ in 0..clients {
            tasks.spawn(run_client(Arc::clone(target), pattern, window));
        }
        let mut total = Stats::default();
        while let Some(stats) = tasks.join_next().await {
            total.merge(stats?);
        }
        Ok(total)
    })
}

async fn run_client(target: Arc<Target>, pattern: Pattern, window: Window) -> Stats {
    let mut stats = Stats::default();
    while Instant::now() < window.end {
        if let Err(error) = run_connection(&target, pattern, window, &mut stats).await {
            stats.errors += u64::from(Instant::now() < window.end);
            stats.last_error = Some(error);
            // Avoid a busy loop if the proxy is down.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    stats
}

/// Drives one connection until the window ends, or for a single request if the pattern requires it.
async fn run_connection(target: &Target, pattern: Pattern, window: Window, stats: &mut Stats) -> anyhow::Result<()> {
    let mut started = Instant::now();
    let mut client = Client::connect(target).await?;
    while started < window.end {
        match pattern {
            Pattern::KeepAlive | Pattern::ConnectionPerRequest => {
                let status = client.round_trip(&target.request).await?;
                ensure!(status == 200, "status {status}");
                stats.record(started, window);
            }
            Pattern::Download => {
                let (status, mut remaining) = with_timeout(client.start_request(&target.request)).await?;
                ensure!(status == 200, "status {status}");
                while remaining > 0 && Instant::now() < window.end {
                    started = Instant::now();
                    with_timeout(client.read_body(remaining.min(LARGE_BODY_LEN))).await?;
                    remaining = remaining.saturating_sub(LARGE_BODY_LEN);
                    stats.record(started, window);
                }
            }
            Pattern::Upload => {
                client.send_head(&target.request).await?;
                while Instant::now() < window.end {
                    started = Instant::now();
                    with_timeout(client.send_body(LARGE_BODY_LEN)).await?;
                    stats.record(started, window);
                }
            }
        }
        if pattern == Pattern::ConnectionPerRequest {
            return Ok(());
        }
        started = Instant::now();
    }
    Ok(())
}

impl Stats {
    /// Records an operation if it completed inside the window.
    fn record(&mut self, started: Instant, window: Window) {
        let now = Instant::now();
        if now >= window.start && now < window.end {
            self.latencies.push(u32::try_from((now - started).as_micros()).unwrap_or(u32::MAX));
        }
    }

    fn merge(&mut self, other: Self) {
        self.latencies.extend(other.latencies);
        self.errors += other.errors;
        self.last_error = other.last_error.or(self.last_error.take());
    }
}

/// Checks that the proxy allows and denies the expected requests. A proxy that enforces nothing would make the
/// comparison meaningless.
pub(super) fn check_enforcement(row: &Row, pattern: Pattern) -> anyhow::Result<()> {
    let send = async |target: &Target| Client::connect(target).await?.round_trip(&target.request).await;
    block_on(async {
        if matches!(pattern, Pattern::KeepAlive | Pattern::ConnectionPerRequest) {
            let status = send(&row.target).await.context("allowed request failed")?;
            ensure!(status == 200, "allowed request got status {status}");
        }
        for (target, denial) in &row.denied {
            match (send(target).await, denial) {
                (Ok(403), Denial::ForbiddenOrClosed) | (Err(_), _) => {}
                (Ok(status), _) => {
                    bail!("request that should be denied got status {status}: {}", target.request.trim_end())
                }
            }
        }
        Ok(())
    })
}

/// Measures resident memory per idle connection, in kB, after one request on each.
///
/// Also returns the connections, which the caller must keep open. Otherwise the proxy reuses their memory and later
/// connections appear to be free.
pub(super) fn idle_memory(proxy: &Proxy, target: &Target, count: usize) -> anyhow::Result<(f64, Vec<Client>)> {
    block_on(async {
        let before = usage::memory_kb(&proxy.pids)?;
        let mut open = Vec::with_capacity(count);
        while open.len() < count {
            let mut tasks = JoinSet::new();
            for _ in 0..CONNECT_BATCH_SIZE.min(count - open.len()) {
                let target = target.clone();
                tasks.spawn(async move {
                    let mut client = Client::connect(&target).await?;
                    let status = client.round_trip(&target.request).await?;
                    ensure!(status == 200, "status {status}");
                    anyhow::Ok(client)
                });
            }
            while let Some(client) = tasks.join_next().await {
                open.push(client??);
            }
        }
        let after = usage::memory_kb(&proxy.pids)?;
        Ok((after.saturating_sub(before) as f64 / count as f64, open))
    })
}
