//! Runs table rows. Each server is started once, and its clients run in sequence.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::Value;

use super::compare::differences;
use super::requests;
use super::table::PAIRS;
use crate::fixture::{Fixture, FixtureBuilder};
use crate::programs::clients::Client;
use crate::programs::server_env::ServerEnv;
use crate::programs::servers::{RunningServer, Server, ServerKind};
use crate::routes::{EgressMethod, MODES, PROTOCOLS, Route, TLS_MODES};
use crate::task::RequestSpec;

/// A rule that allows every request that the clients send.
const ALLOW_ALL_HTTP: &str = "http: {methods: [GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS], paths: ['/**']}";

/// A client, a server and the route between them.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    pub(crate) client: &'static Client,
    pub(crate) server: &'static Server,
    pub(crate) route: Route,
}

impl Row {
    pub(crate) fn name(&self) -> String {
        format!("{} to {}, {}", self.client.name, self.server.name, self.route)
    }
}

/// Selects the rows and requests to run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Sample,
    Full,
}

pub(crate) fn list(scope: Scope) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for (client, server, sample_routes, full_routes) in PAIRS {
        let full_routes = if scope == Scope::Full { full_routes } else { &[][..] };
        for route in sample_routes.iter().chain(full_routes.iter().copied().flatten()) {
            let row = Row { client: Client::by_name(client), server: Server::by_name(server), route: *route };
            if !rows.iter().any(|existing| existing.name() == row.name()) {
                rows.push(row);
            }
        }
    }

    rows
}

pub(crate) fn by_server(rows: &[Row]) -> impl Iterator<Item = &[Row]> {
    rows.chunk_by(|a, b| a.server.name == b.server.name)
}

/// Runs rows that share a server, yielding each row's name and differences. A panic counts as a difference.
pub(crate) fn run(rows: &[Row], scope: Scope) -> impl Iterator<Item = (String, Vec<String>)> {
    let started = catch_panic(|| Testbed::start(rows[0].server, scope));

    let mut baselines = HashMap::new();
    rows.iter().map(move |row| {
        let started = started.as_ref().map_err(String::clone);
        let compared = started.and_then(|testbed| catch_panic(|| compare(testbed, row, &mut baselines)));
        (row.name(), compared.unwrap_or_else(|error| vec![error]))
    })
}

/// A cleartext and a TLS instance of a server, behind a node that allows every route.
struct Testbed {
    fixture: Fixture,
    requests: Vec<RequestSpec>,
    _servers: [RunningServer; 2],
}

impl Testbed {
    fn start(server: &Server, scope: Scope) -> Self {
        let builder = allow_all_routes();
        let ports = builder.ports;
        let plain_server = server.start(ServerEnv::new(ports.plain));
        let fixture = builder.start();

        let cert = fixture.web_certificate();
        let tls_server = server.start(ServerEnv::new(ports.secure).with_tls(&cert.chain_pem(), &cert.key_pem()));

        let requests = match server.kind {
            ServerKind::Origin => requests::for_origin(fixture.dir(), scope == Scope::Sample),
            ServerKind::Files => requests::for_file_server(scope == Scope::Sample),
            ServerKind::Other => Vec::new(),
        };
        Self { fixture, requests, _servers: [plain_server, tls_server] }
    }
}

fn allow_all_routes() -> FixtureBuilder {
    let mut routes = TLS_MODES.map(|tls| Route::Out(EgressMethod::Connect, tls)).to_vec();
    for mode in MODES {
        routes.extend(PROTOCOLS.map(|protocol| Route::In(mode, protocol)));
    }

    let mut builder = Fixture::builder();
    for route in routes {
        let id = route.to_string().replace(' ', "-");
        let conditions = if route.is_inspected() { ALLOW_ALL_HTTP } else { "" };
        builder = builder.allow(&id, route, conditions);
    }

    builder
}

/// Cached direct results, keyed by client name, TLS and HTTP/2.
type BaselineCache = HashMap<(&'static str, bool, bool), Vec<Value>>;

/// Returns the requests that apply to `client`. Close-delimited bodies exist only in HTTP/1.
fn applicable_requests(client: &Client, requests: &[RequestSpec]) -> Vec<RequestSpec> {
    requests.iter().filter(|request| !(client.http2 && request.target.ends_with("/close"))).cloned().collect()
}

fn compare(testbed: &Testbed, row: &Row, baselines: &mut BaselineCache) -> Vec<String> {
    let Testbed { fixture, requests, .. } = testbed;
    let client = row.client;
    let requests = &applicable_requests(client, requests);
    let uses_tls = row.route.server_uses_tls();

    // Responses depend on the HTTP version, so the direct run uses the version that the server sees when proxied.
    let has_http2 = if uses_tls { row.server.http2.1 } else { row.server.http2.0 };
    let http2 = client.http2 && has_http2 && row.route.preserves_http2();
    let run_direct = || client.run_with_version(&fixture.direct(uses_tls), http2, requests, fixture.dir());
    let direct = baselines.entry((client.name, uses_tls, http2)).or_insert_with(run_direct);

    let mut proxied = client.run(&fixture.proxied(row.route), requests, fixture.dir());
    if has_http2 && row.route.upgrades_to_http2() {
        // The upstream connection used HTTP/2, so there was no reason phrase to forward.
        proxied.iter_mut().for_each(|result| result["version"] = 2.into());
    }

    differences(direct, &proxied)
}

fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
    })
}
