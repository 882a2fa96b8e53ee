//! `nova-scenario bench-app`: the server and the client at the ends of the path. They run in containers for nova, and
//! on the host for its peer.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nova_programs::block_on;
use nova_testkit::programs::KillOnDrop;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::bench::client::Client;
use crate::bench::target::{ORDER, Target, Transport, request_head};
use crate::bench::upstream::Upstream;

/// Pause between the calls to the idle peer during a burst.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// Arguments of `nova-scenario bench-app`.
#[derive(clap::Subcommand)]
pub enum Args {
    /// Answer HTTP requests on an address
    Server { addr: SocketAddr },
    /// Run one JSON job per line of stdin, and print each result
    Client,
}

/// Work for the client. Each authority is `HOST:PORT`.
#[derive(Serialize, Deserialize)]
pub(super) enum Job {
    /// Repeats a request at least once per client. Its connections stay open for the next job with as many clients.
    Repeat { authority: String, traffic: Traffic, duration: Duration },
    /// Opens `connections` to `busy` at once, and calls `idle` until each of them has completed a request.
    Burst { busy: String, idle: String, connections: usize },
}

/// Concurrent clients that each have one request in flight.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Traffic {
    pub(super) path: String,
    pub(super) clients: u32,
    /// Whether every request has a new connection.
    pub(super) reconnects: bool,
}

/// The result of a job in which every request succeeded.
#[derive(Serialize, Deserialize)]
pub(super) struct JobResult {
    pub(super) requests: usize,
    pub(super) elapsed: Duration,
    /// The duration of each call to the idle peer of a burst.
    pub(super) probes: Vec<Duration>,
}

/// A running client. It exits when its input is closed.
pub(super) struct ClientProcess {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    _child: KillOnDrop,
}

/// Runs the server until it is killed, or the client until its input ends.
///
/// # Errors
/// Fails if the server cannot listen, or a job is malformed.
pub fn run(args: &Args) -> anyhow::Result<()> {
    nova_testkit::raise_fd_limit();

    match args {
        Args::Server { addr } => {
            let mut upstream = Upstream::new()?;
            upstream.listen_on(*addr, None)?;
            upstream.run()
        }
        Args::Client => block_on(run_jobs()),
    }
}

impl Traffic {
    pub(super) fn keep_alive(path: &str, clients: u32) -> Self {
        Self { path: path.to_owned(), clients, reconnects: false }
    }
}

impl ClientProcess {
    /// Starts the client with a `command` that runs `nova-scenario`.
    pub(super) fn start(command: &mut Command) -> anyhow::Result<Self> {
        command.args(["bench-app", "client"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = KillOnDrop(command.spawn()?);

        let input = child.0.stdin.take().context("the client has no stdin")?;
        let output = child.0.stdout.take().context("the client has no stdout")?;
        Ok(Self { input, output: BufReader::new(output), _child: child })
    }

    pub(super) fn run(&mut self, job: &Job) -> anyhow::Result<JobResult> {
        writeln!(self.input, "{}", serde_json::to_string(job)?).context("the client has exited")?;

        let mut line = String::new();
        ensure!(self.output.read_line(&mut line)? > 0, "the client has exited");

        let result: Result<JobResult, String> = serde_json::from_str(&line)?;
        result.map_err(anyhow::Error::msg)
    }
}

async fn run_jobs() -> anyhow::Result<()> {
    let mut open = Vec::new();

    // No task runs between jobs, so the read may block.
    for line in io::stdin().lines() {
        let result = match serde_json::from_str(&line?)? {
            Job::Repeat { authority, traffic, duration } => repeat(&authority, &traffic, duration, &mut open).await,
            Job::Burst { busy, idle, connections } => burst(&busy, &idle, connections).await,
        };

        let result = result.map_err(|error| format!("{error:#}"));
        println!("{}", serde_json::to_string(&result)?);
    }

    Ok(())
}

async fn repeat(
    authority: &str,
    traffic: &Traffic,
    duration: Duration,
    open: &mut Vec<Client>,
) -> anyhow::Result<JobResult> {
    let target = resolve(authority, &traffic.path).await?;

    let mut tasks = JoinSet::new();
    let start = Instant::now();
    for _ in 0..traffic.clients {
        tasks.spawn(repeat_until(target.clone(), open.pop(), traffic.reconnects, start + duration));
    }
    open.clear();

    let mut requests = 0;
    for result in tasks.join_all().await {
        let (count, client) = result?;
        requests += count;
        open.extend(client);
    }

    Ok(JobResult { requests, elapsed: start.elapsed(), probes: Vec::new() })
}

/// Returns the number of requests, and the connection if it is still open.
async fn repeat_until(
    target: Target,
    mut open: Option<Client>,
    reconnects: bool,
    deadline: Instant,
) -> anyhow::Result<(usize, Option<Client>)> {
    let mut requests = 0;
    while requests == 0 || Instant::now() < deadline {
        let mut client = match open.take() {
            Some(client) => client,
            None => Client::connect(&target).await?,
        };

        client.request(&target).await?;
        requests += 1;

        if !reconnects {
            open = Some(client);
        }
    }

    Ok((requests, open))
}

async fn burst(busy: &str, idle: &str, connections: usize) -> anyhow::Result<JobResult> {
    let busy = resolve(busy, ORDER).await?;
    let idle = resolve(idle, ORDER).await?;

    let mut tasks = JoinSet::new();
    let start = Instant::now();
    for _ in 0..connections {
        tasks.spawn(Client::call(busy.clone()));
    }

    let end = Cell::new(None);
    let finish = async {
        let clients = tasks.join_all().await;
        end.set(Some(Instant::now()));
        clients
    };

    let (clients, probes) = tokio::join!(finish, probe(&idle, &end));
    let clients: Vec<Client> = clients.into_iter().collect::<Result<_, _>>()?;
    let elapsed = end.get().context("the burst has not ended")? - start;
    Ok(JobResult { requests: clients.len(), elapsed, probes: probes? })
}

/// Times calls on new connections until the burst has an `end`.
async fn probe(target: &Target, end: &Cell<Option<Instant>>) -> anyhow::Result<Vec<Duration>> {
    // Tasks start in order, so the first call queues behind the whole burst, which is its worst case.
    tokio::spawn(async {}).await?;

    let mut durations = Vec::new();
    while end.get().is_none() {
        let start = Instant::now();
        Client::call(target.clone()).await?;
        durations.push(start.elapsed());

        tokio::time::sleep(PROBE_INTERVAL).await;
    }

    Ok(durations)
}

async fn resolve(authority: &str, path: &str) -> anyhow::Result<Target> {
    let mut addresses = tokio::net::lookup_host(authority).await.with_context(|| authority.to_owned())?;
    let addr = addresses.find(SocketAddr::is_ipv4).with_context(|| format!("{authority} has no IPv4 address"))?;
    Ok(Target::new(Transport::Tcp(addr), &request_head(&format!("GET {path}"), authority)))
}
