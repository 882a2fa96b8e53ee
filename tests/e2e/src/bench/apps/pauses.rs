//! The cost of a call after a pause, on a client connection that stays open.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nova_programs::block_on;
use tokio::time::sleep;

use super::PAIRS;
use super::paths::{GRPC_METHOD, Path, Paths};
use crate::bench::Args;
use crate::bench::case::{NOVA, Pattern, Row, TWO_ENVOYS, TWO_HAPROXIES};
use crate::bench::client::Client;
use crate::bench::grpc::GrpcClient;
use crate::bench::peers::Protocol;
use crate::bench::table::{Metric, Table};
use crate::bench::target::ORDER;

pub(in crate::bench) const GRPC_ROW: &str = "nova, gRPC";

/// The name of each pair's gRPC row in `app-idle`.
const GRPC_ROWS: [(&str, &str); 3] =
    [(TWO_HAPROXIES, "two HAProxies, gRPC"), (TWO_ENVOYS, "two Envoys, gRPC"), (NOVA, GRPC_ROW)];
const IDLE_TIME: Duration = Duration::from_secs(30);
const SHORT_PAUSE: Duration = Duration::from_millis(500);
const LONG_PAUSE: Duration = Duration::from_millis(1500);
/// The state `ESTABLISHED` in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

/// A client with one open connection.
struct Caller {
    row: Row,
    callee: SocketAddr,
    connection: Connection,
}

enum Connection {
    Http(Client),
    Grpc(GrpcClient),
}

/// Counts the connections that each caller's proxy opens for one call after [`IDLE_TIME`].
pub(super) fn count_dials(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;

    block_on(async {
        let mut callers = Vec::new();
        for (name, grpc_name) in GRPC_ROWS.into_iter().filter(|(name, _)| args.selects_row(name, None)) {
            callers.push(Caller::connect(&paths, Protocol::Http, name).await?);

            let mut grpc = Caller::connect(&paths, Protocol::Grpc, name).await?;
            grpc.row.name = grpc_name;
            callers.push(grpc);
        }

        let mut table = new_table(&callers);
        for round in 1..=args.rounds() {
            eprintln!("  round {round}");
            sleep(IDLE_TIME).await;

            for caller in &mut callers {
                let before = connections_to(caller.callee)?;
                caller.call().await?;
                let dials = connections_to(caller.callee)?.difference(&before).count();
                table.record(caller.row.name, None, &[(Metric::Dials, dials as f64)]);
            }
        }

        Ok(table)
    })
}

/// Times one gRPC call after each of two pauses. Nothing else runs meanwhile, so both find the caches cold.
pub(super) fn measure_latency(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;

    block_on(async {
        let mut callers = Vec::new();
        for name in PAIRS.into_iter().filter(|name| args.selects_row(name, None)) {
            callers.push(Caller::connect(&paths, Protocol::Grpc, name).await?);
        }

        let mut table = new_table(&callers);
        for caller in &mut callers {
            eprintln!("  {}", caller.row.name);
            caller.call().await?;

            for _ in 0..args.rounds() {
                let short = caller.time_call_after(SHORT_PAUSE).await?;
                let long = caller.time_call_after(LONG_PAUSE).await?;
                let values =
                    [(Metric::ShortPauseMs, short), (Metric::LongPauseMs, long), (Metric::Ratio, long / short)];
                table.record(caller.row.name, None, &values);
            }
        }

        Ok(table)
    })
}

fn new_table(callers: &[Caller]) -> Table {
    let versions = callers.iter().map(|caller| caller.row.proxy.version.clone()).collect();
    Table { versions, rows: Vec::new() }
}

impl Caller {
    /// Connects through the pair `name`, and makes a first call.
    async fn connect(paths: &Paths, protocol: Protocol, name: &str) -> anyhow::Result<Self> {
        let path: &Path = paths.select(protocol, &[name]).next().context("no such path")?;
        let row = path.row(if protocol == Protocol::Grpc { GRPC_METHOD } else { ORDER });

        let connection = match row.pattern {
            Pattern::Grpc => Connection::Grpc(GrpcClient::connect(&row.target).await?),
            _ => Connection::Http(Client::connect(&row.target).await?),
        };

        let mut caller = Self { row, callee: path.callee, connection };
        caller.call().await?;
        Ok(caller)
    }

    async fn call(&mut self) -> anyhow::Result<()> {
        let result = match &mut self.connection {
            Connection::Http(client) => client.request(&self.row.target).await,
            Connection::Grpc(client) => client.call().await,
        };
        result.context(self.row.name)
    }

    /// Returns the latency in milliseconds.
    async fn time_call_after(&mut self, pause: Duration) -> anyhow::Result<f64> {
        sleep(pause).await;

        let start = Instant::now();
        self.call().await?;
        Ok(start.elapsed().as_secs_f64() * 1e3)
    }
}

/// Returns the local addresses of the open TCP connections to `server`, in the notation of proc_net(5).
fn connections_to(server: SocketAddr) -> anyhow::Result<BTreeSet<String>> {
    let SocketAddr::V4(server) = server else { bail!("{server} is not an IPv4 address") };
    let server = format!("{:08X}:{:04X}", u32::from_ne_bytes(server.ip().octets()), server.port());

    let mut connections = BTreeSet::new();
    for line in std::fs::read_to_string("/proc/net/tcp")?.lines() {
        if let [_, local, remote, ESTABLISHED, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
            && remote == server
        {
            connections.insert(local.to_owned());
        }
    }

    Ok(connections)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn counts_connections_to_server() {
        let listener = TcpListener::bind("127.0.1.21:0").unwrap();
        let server = listener.local_addr().unwrap();
        assert!(connections_to(server).unwrap().is_empty());

        let _clients = [(); 2].map(|()| TcpStream::connect(server).unwrap());
        assert_eq!(connections_to(server).unwrap().len(), 2);
    }
}
