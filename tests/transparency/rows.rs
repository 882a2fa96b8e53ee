//! Running rows: a stage for each server, and on it one client after the other.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::Value;

use crate::calls::{self, Call};
use crate::clients::Client;
use crate::compare::differences;
use crate::servers::{Has, Server};
use crate::stage::Stage;
use crate::table::PAIRS;
use crate::ways::Way;

/// A pair and one way between them.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    pub(crate) client: &'static Client,
    pub(crate) server: &'static Server,
    pub(crate) way: Way,
}

impl Row {
    pub(crate) fn name(&self) -> String {
        format!("{} to {}, {}", self.client.name, self.server.name, self.way)
    }
}

/// Which rows and requests run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Sample,
    Full,
}

pub(crate) fn list(scope: Scope) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for (client, server, quick, more) in PAIRS {
        let more = if scope == Scope::Full { more } else { &[][..] };
        for way in quick.iter().chain(more.iter().copied().flatten()) {
            let row = Row { client: Client::named(client), server: Server::named(server), way: *way };
            if !rows.iter().any(|known| known.name() == row.name()) {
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
    let server = rows[0].server;
    let started = caught(|| {
        let stage = Stage::start(server);
        let calls = match server.has {
            Has::Paths => calls::all(stage.folder(), scope == Scope::Sample),
            Has::Files => calls::files(scope == Scope::Sample),
            Has::Other => Vec::new(),
        };
        (stage, calls)
    });
    let mut known = HashMap::new();
    rows.iter().map(move |row| {
        let started = started.as_ref().map_err(String::clone);
        let compared = started.and_then(|(stage, calls)| caught(|| compare(stage, row, calls, &mut known)));
        (row.name(), compared.unwrap_or_else(|error| vec![error]))
    })
}

/// What each client got directly, by its name, and whether it was over TLS and in HTTP/2.
type Known = HashMap<(&'static str, bool, bool), Vec<Value>>;

/// What ends with its connection ends so in HTTP/1 only.
fn fit(client: &Client, calls: &[Call]) -> Vec<Call> {
    calls.iter().filter(|call| !(client.http2 && call.target.ends_with("/close"))).cloned().collect()
}

fn compare(stage: &Stage, row: &Row, calls: &[Call], known: &mut Known) -> Vec<String> {
    let client = row.client;
    let calls = &fit(client, calls);
    let is_secure = row.way.reaches_tls();
    // Servers answer differently in each version: directly they are spoken to as they are through the supervisor.
    let has_http2 = if is_secure { row.server.http2.1 } else { row.server.http2.0 };
    let http2 = client.http2 && has_http2 && row.way.keeps_http2();
    let ask = || client.run(&stage.direct(is_secure), http2, calls, stage.folder());
    let direct = known.entry((client.name, is_secure, http2)).or_insert_with(ask);
    let mut through = client.run(&stage.through(row.way), client.http2, calls, stage.folder());
    if has_http2 && row.way.chooses_version() {
        // The server was spoken to in HTTP/2, which has no reason phrases to hand on.
        through.iter_mut().for_each(|line| line["version"] = 2.into());
    }
    differences(direct, &through)
}

fn caught<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
    })
}
