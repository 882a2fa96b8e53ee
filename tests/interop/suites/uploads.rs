//! Servers that accept an upload before they read it receive as much through nova as in a direct call.

use std::fs;

use libtest_mimic::Trial;
use nova_testkit::wait_until;

use crate::fixture::Fixture;
use crate::programs::clients::Client;
use crate::programs::server_env::ServerEnv;
use crate::programs::servers::Server;
use crate::routes::{Mode, Protocol, Route};
use crate::task::{RequestSpec, Target, checksum, content, get, upload};
use crate::trial::trial;

const OUTSIDE: Route = Route::In(Mode::Tcp, Protocol::Http);
const WORKLOAD: Route = Route::In(Mode::Mtls, Protocol::Http);
const BODY_LENS: [usize; 3] = [2000, 300_000, 20_000_000];

pub(crate) fn trials() -> Vec<Trial> {
    let servers = ["node", "aiohttp", "gunicorn", "gunicorn-threads"];
    let test = |server: &'static str| {
        let name = format!("{}_reads_after_202", server.replace('-', "_"));
        trial(module_path!(), &name, move || reads_after_202(server))
    };
    servers.map(test).into()
}

fn reads_after_202(server: &str) {
    let builder = Fixture::builder().allow("outside", OUTSIDE, "").allow("workload", WORKLOAD, "");
    let _server = Server::by_name(server).start(ServerEnv::new(builder.ports.plain));
    let fixture = builder.start();

    let between_workloads = Target {
        base: fixture.proxied(WORKLOAD).base.replace("https:", "http:"),
        proxy: format!("http://{}", fixture.relay().proxy_addr()),
        ..Target::default()
    };

    let mut requests = Vec::new();
    let mut sums = Vec::new();
    for len in BODY_LENS {
        let file = fixture.file(&format!("body-{len}"));
        fs::write(&file, content(len)).unwrap();

        requests.extend([true, false].map(|sized| RequestSpec { sized, ..upload("/accept", &file) }));
        sums.extend([checksum(&content(len)), checksum(&content(len))]);
    }

    let mut expected = Vec::new();
    for target in [fixture.direct(false), fixture.proxied(OUTSIDE), between_workloads] {
        // This client sends the whole body before it reads the response.
        for result in Client::by_name("requests").run(&target, &requests, fixture.dir()) {
            assert_eq!(result["status"], 202, "{}: {result}", target.base);
        }

        expected.extend(sums.iter().cloned());
        expected.sort();
        wait_until(&format!("{server} has read every body from {}", target.base), || received(&fixture) == expected);
    }

    // A call between workloads has a record on each side.
    fixture.node.expect_records(3 * requests.len(), &[("kind", "request"), ("close", "done")]);
}

/// Returns the sorted checksums of the bodies that the server has read.
fn received(fixture: &Fixture) -> Vec<String> {
    let results = Client::by_name("curl").run(&fixture.direct(false), &[get("/accept")], fixture.dir());
    let mut sums: Vec<String> = serde_json::from_str(results[0]["text"].as_str().unwrap()).unwrap();
    sums.sort();
    sums
}
