//! Load generator: drives concurrent clients and samples the proxy's CPU usage.

use std::sync::atomic::Ordering;
use std::sync::{Barrier, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use nova_programs::block_on;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use super::case::{Denial, Pattern, Row};
use super::client::{Client, with_timeout};
use super::grpc::GrpcClient;
use super::table::Metric;
use super::target::Target;
use super::upstream::{CONNECTIONS, LARGE_BODY_LEN};
use crate::lab::usage::CpuTimer;

const LOAD_THREADS: usize = 2;
/// Time for the connected clients to reach a steady state before measuring.
pub(super) const WARM_UP: Duration = Duration::from_millis(200);
/// Many clients need longer, because the proxy first opens an upstream connection for each.
const WARM_UP_PER_CONNECTION: Duration = Duration::from_millis(1);
/// Concurrent calls on each gRPC connection.
const GRPC_STREAMS: usize = 4;

/// The result of measuring one row once.
pub(super) struct Sample {
    /// Number of successful operations in the window.
    pub(super) count: usize,
    pub(super) values: Vec<(Metric, f64)>,
}

/// The measurement window.
#[derive(Clone, Copy)]
struct Window {
    start: Instant,
    end: Instant,
}

/// The times at which a client's requests are due, with [`Pattern::FixedRate`].
type Schedule = UnboundedReceiver<Instant>;

#[derive(Default)]
struct Stats {
    latencies: Vec<Duration>,
    /// Successful operations, including those outside the window.
    completed: usize,
    errors: u32,
    last_error: Option<anyhow::Error>,
}

/// Measures one row once, and checks its audit records.
pub(super) fn measure(row: &Row, duration: Duration) -> anyhow::Result<Sample> {
    let connected = Barrier::new(LOAD_THREADS + 1);
    let warm_up = WARM_UP.max(WARM_UP_PER_CONNECTION * u32::try_from(row.connections)?);
    let warm = OnceLock::new();
    let wait_for_window = || {
        connected.wait();
        let start = *warm.get_or_init(|| Instant::now() + warm_up);
        Window { start, end: start + duration }
    };

    let (senders, mut schedules): (Vec<_>, Vec<_>) = (0..row.connections).map(|_| unbounded_channel()).unzip();
    std::thread::scope(|scope| {
        let threads: [_; LOAD_THREADS] = std::array::from_fn(|thread| {
            let share = schedules.drain(..(row.connections + thread) / LOAD_THREADS).collect();
            scope.spawn(move || block_on(drive(row, share, wait_for_window)))
        });

        let window = wait_for_window();
        if let Pattern::FixedRate(rate) = row.pattern {
            scope.spawn(move || pace(rate, &senders, window));
        }

        sleep_until(window.start);
        let proxy = CpuTimer::start(&row.proxy.pids)?;
        let relays = CpuTimer::start(&row.proxy.other_pids)?;
        let connections = CONNECTIONS.load(Ordering::Relaxed);

        sleep_until(window.end);
        let dials = CONNECTIONS.load(Ordering::Relaxed) - connections;
        let proxy = proxy.cores()?;
        let relays = relays.cores()?;

        let mut total = Stats::default();
        for thread in threads {
            total.merge(thread.join().map_err(|_| anyhow!("load generator thread panicked"))??);
        }

        row.proxy.finish_log(row.audit_kind, total.completed)?;

        let mut sample = total.into_sample(duration, proxy, relays)?;
        if row.counts_dials {
            sample.values.push((Metric::Dials, f64::from(dials) / sample.count as f64));
        }
        Ok(sample)
    })
}

/// Checks that the proxy allows and denies the expected requests. A proxy that enforces nothing would make the
/// comparison meaningless.
pub(super) fn check_enforcement(row: &Row) -> anyhow::Result<()> {
    let send = async |target: &Target| match row.pattern {
        Pattern::Grpc => GrpcClient::connect(target).await?.call().await.map(|()| 200),
        _ => Client::connect(target).await?.round_trip(&target.next_request()).await,
    };
    block_on(async {
        if !matches!(row.pattern, Pattern::Download | Pattern::Upload | Pattern::Events) {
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

/// Schedules requests on the clients in turn. This needs a thread, because Tokio's timers round up to milliseconds.
fn pace(rate: u32, clients: &[UnboundedSender<Instant>], window: Window) {
    let times = (0..).map(|number| window.start - WARM_UP + Duration::from_secs(number) / rate);
    for (due, client) in times.take_while(|due| *due < window.end).zip(clients.iter().cycle()) {
        sleep_until(due);
        // A client that has stopped reports its own error.
        let _ = client.send(due);
    }
}

fn sleep_until(deadline: Instant) {
    std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
}

/// Runs one client for each schedule.
async fn drive(row: &Row, schedules: Vec<Schedule>, wait_for_window: impl Fn() -> Window) -> anyhow::Result<Stats> {
    let is_persistent = matches!(row.pattern, Pattern::KeepAlive | Pattern::FixedRate(_));
    let clients = Client::connect_many(&row.target, if is_persistent { schedules.len() } else { 0 }).await;

    // The other threads wait for this call, even after an error.
    let window = wait_for_window();
    let mut clients = clients?;
    let mut total = Stats { completed: clients.len(), ..Stats::default() };

    let mut tasks = JoinSet::new();
    for schedule in schedules {
        if row.pattern == Pattern::Grpc {
            let client = GrpcClient::connect(&row.target).await?;
            for _ in 0..GRPC_STREAMS {
                tasks.spawn(run_grpc_stream(client.clone(), window));
            }
        } else {
            tasks.spawn(run_client(row.clone(), clients.pop(), schedule, window));
        }
    }

    while let Some(stats) = tasks.join_next().await {
        total.merge(stats?);
    }

    Ok(total)
}

async fn run_grpc_stream(mut client: GrpcClient, window: Window) -> Stats {
    let mut stats = Stats::default();
    while Instant::now() < window.end {
        let started = Instant::now();
        match client.call().await {
            Ok(()) => stats.record(started, window),
            Err(error) => stats.back_off(error).await,
        }
    }

    stats
}

async fn run_client(row: Row, mut client: Option<Client>, mut schedule: Schedule, window: Window) -> Stats {
    let mut stats = Stats::default();
    loop {
        if let Err(error) = run_connection(&row, client.take(), &mut schedule, window, &mut stats).await {
            stats.back_off(error).await;
        }
        if Instant::now() >= window.end {
            return stats;
        }
    }
}

/// Drives one connection until the window ends, or for a single request if the pattern requires it.
async fn run_connection(
    Row { target, pattern, .. }: &Row,
    client: Option<Client>,
    schedule: &mut Schedule,
    window: Window,
    stats: &mut Stats,
) -> anyhow::Result<()> {
    let mut started = Instant::now();
    let mut client = match client {
        Some(client) => client,
        None => Client::connect(target).await?,
    };

    let mut remaining = 0;
    if matches!(pattern, Pattern::Upload | Pattern::Events) {
        client.send_head(&target.request).await?;
    }

    while started < window.end || !schedule.is_empty() {
        match pattern {
            Pattern::FixedRate(_) => {
                // Counting from the due time, even if the response comes after the window, avoids coordinated omission.
                while let Some(due) = schedule.recv().await {
                    client.request(target).await?;
                    stats.completed += 1;
                    stats.latencies.extend((due >= window.start).then(|| due.elapsed()));
                }
                tokio::time::sleep_until(window.end.into()).await;
                break;
            }
            Pattern::Download => {
                if remaining == 0 {
                    let (status, length) = with_timeout(client.start_request(&target.request)).await?;
                    ensure!(status == 200, "status {status}");
                    remaining = length;
                }
                with_timeout(client.read_body(remaining.min(LARGE_BODY_LEN))).await?;
                remaining = remaining.saturating_sub(LARGE_BODY_LEN);
            }
            Pattern::Upload => with_timeout(client.send_body(LARGE_BODY_LEN)).await?,
            Pattern::Events => {
                while remaining == 0 {
                    remaining = with_timeout(client.read_events()).await?;
                }
                remaining -= 1;
            }
            _ => client.request(target).await?,
        }

        stats.record(started, window);
        if *pattern == Pattern::ConnectionPerRequest {
            break;
        }

        started = Instant::now();
    }

    Ok(())
}

impl Stats {
    /// Counts an operation, and records its latency if it completed inside the window.
    fn record(&mut self, started: Instant, window: Window) {
        self.completed += 1;

        let now = Instant::now();
        if now >= window.start && now < window.end {
            self.latencies.push(now - started);
        }
    }

    /// Records a failure, and pauses to avoid a busy loop if the proxy is down.
    async fn back_off(&mut self, error: anyhow::Error) {
        self.errors += 1;
        self.last_error = Some(error);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    fn merge(&mut self, other: Self) {
        self.latencies.extend(other.latencies);
        self.completed += other.completed;
        self.errors += other.errors;
        self.last_error = other.last_error.or(self.last_error.take());
    }

    fn into_sample(mut self, duration: Duration, proxy_cores: f64, relay_cores: f64) -> anyhow::Result<Sample> {
        if let Some(error) = &self.last_error {
            eprintln!("  {} errors, such as: {error:#}", self.errors);
        }

        let count = self.latencies.len();
        ensure!(count > 0, "no request succeeded");

        self.latencies.sort_unstable();
        let percentile_ms = |percent: usize| self.latencies[count * percent / 100].as_secs_f64() * 1e3;
        let rate = count as f64 / duration.as_secs_f64();
        let mut values = vec![
            (Metric::PerSecond, rate),
            (Metric::P50Ms, percentile_ms(50)),
            (Metric::P99Ms, percentile_ms(99)),
            (Metric::CpuUs, (proxy_cores + relay_cores) * 1e6 / rate),
            (Metric::ProxyUs, proxy_cores * 1e6 / rate),
        ];

        values.extend((self.errors > 0).then_some((Metric::Errors, self.errors.into())));
        Ok(Sample { count, values })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::target::{Transport, request_head};
    use crate::bench::testbed::Proxy;
    use crate::bench::upstream::Upstream;

    #[tokio::test]
    async fn fixed_rate_counts_overdue_requests_in_full() {
        let listen = || {
            let mut upstream = Upstream::new().unwrap();
            let addr = upstream.listen_tcp(None).unwrap();
            upstream.serve().unwrap();
            addr
        };

        let addr = std::thread::spawn(listen).join().unwrap();
        let target = Target::new(Transport::Tcp(addr), &request_head("GET /", "app"));
        let row = Row { pattern: Pattern::FixedRate(100), ..Row::new("", "", &Proxy::default(), target, Vec::new()) };

        // The client starts long after the window has ended, as after a stall.
        let stall = Duration::from_secs(5);
        let end = Instant::now() - stall;
        let window = Window { start: end - Duration::from_millis(100), end };
        let (sender, schedule) = unbounded_channel();
        pace(100, &[sender], window);
        let stats = run_client(row, None, schedule, window).await;
        assert_eq!(stats.latencies.len(), 10);
        assert!(stats.latencies.iter().all(|latency| *latency >= stall));
    }
}
