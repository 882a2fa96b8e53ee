//! App-to-app benchmark: the whole path of a call between two nodes.
//!
//! ```text
//! clients --+-- nova-relay -- nova-supervisor == mutual TLS == nova-supervisor -- nova-relay --+
//!           +------------------------ HAProxy == mutual TLS == HAProxy ------------------------+-- upstream
//!           +-------------------------- Envoy == mutual TLS == Envoy --------------------------+
//! ```

mod paths;
mod pauses;

use self::paths::Paths;
use super::Args;
use super::case::{Case, NOVA, NOVA_UNFRAMED, Pattern, Row, Suite, TWO_ENVOYS, TWO_HAPROXIES};
use super::measure::under_load;
use super::peers::Protocol;
use super::table::Table;
use super::target::ORDER;

pub(super) use self::pauses::GRPC_ROW;

pub(super) const SUITE: Suite = Suite {
    name: "apps",
    description: include_str!("description.md"),
    cases: &[
        Case { id: "app-http", title: "HTTP requests at 2,000 per second", run: http },
        Case { id: "app-http-full", title: "HTTP requests at full load", run: http_full },
        Case { id: "app-grpc", title: "Unary gRPC calls at full load", run: grpc },
        Case { id: "app-connection", title: "A new app connection per request", run: new_connection },
        Case { id: "app-tcp", title: "TCP round trips at 2,000 per second", run: tcp },
        Case { id: "app-megabyte", title: "1 MiB responses over TCP", run: megabyte },
        Case { id: "app-idle", title: "New connections between the proxies after 30 s", run: pauses::count_dials },
        Case { id: "app-pause", title: "Latency of a gRPC call after a pause", run: pauses::measure_latency },
    ],
};

const PAIRS: [&str; 3] = [TWO_HAPROXIES, TWO_ENVOYS, NOVA];
/// A moderate load, in operations per second. Few requests then share a wakeup.
const RATE: u32 = 2000;
const CONNECTIONS: usize = 16;

fn http(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;
    let rows = paths.rows(Protocol::Http, &[TWO_HAPROXIES, TWO_ENVOYS, NOVA, NOVA_UNFRAMED], ORDER);
    under_load(args, rows.into_iter().map(at_fixed_rate))
}

fn http_full(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;
    under_load(args, paths.rows(Protocol::Http, &PAIRS, ORDER))
}

fn grpc(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;
    let rows = paths.rows(Protocol::Grpc, &PAIRS, paths::GRPC_METHOD);
    under_load(args, rows.into_iter().map(|row| Row { connections: CONNECTIONS, ..row }))
}

fn new_connection(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;
    let rows = paths.rows(Protocol::Http, &PAIRS, ORDER);
    under_load(args, rows.into_iter().map(|row| Row { pattern: Pattern::ConnectionPerRequest, connections: 1, ..row }))
}

fn tcp(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;
    under_load(args, paths.rows(Protocol::Tcp, &PAIRS, ORDER).into_iter().map(at_fixed_rate))
}

fn megabyte(args: &Args) -> anyhow::Result<Table> {
    let paths = Paths::start(args)?;
    let rows = paths.rows(Protocol::Tcp, &PAIRS, "/large");
    under_load(args, rows.into_iter().map(|row| Row { connections: 1, ..row }))
}

fn at_fixed_rate(row: Row) -> Row {
    Row { pattern: Pattern::FixedRate(RATE), connections: CONNECTIONS, ..row }
}
