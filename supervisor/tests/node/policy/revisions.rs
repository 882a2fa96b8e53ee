//! Bundle activation under load: the verdict, rule, revision and response of a request all come from a single bundle.

use std::collections::{HashMap, HashSet};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nova_testkit::{HTTPS_PORT, Node, NodeOptions, POD_X, assert_fields, has_fields, read_response, wait_until};
use serde_json::Value;

/// Number of bundle activations while requests are in flight.
const ACTIVATIONS: usize = 24;

/// Minimum number of responses to unique paths between two activations.
const MIN_RESPONSES_PER_REVISION: usize = 10;

/// Marker in paths that are requested repeatedly.
const REPEAT_MARKER: &str = "again";

/// Returns the rules for an even or odd revision. Rule IDs contain the parity, and each parity grants a path that the
/// other denies.
fn rules(parity: u64) -> String {
    let name = parity_name(parity);
    format!(
        "
rules:
  - id: {name}-to-a
    tenant: t
    from: {{workload: x}}
    to: {{workload: service-a, port: https}}
    http: {{methods: [GET], paths: ['/both/**', '/{name}/**']}}
  - id: {name}-to-plain
    tenant: t
    from: {{workload: x}}
    to: {{external: plain.test, port: 8080, addresses: [NET.80/32]}}
    http: {{methods: [GET], paths: ['/both/**', '/{name}/**']}}
    tls: none
"
    )
}

fn parity_name(parity: u64) -> &'static str {
    if parity.is_multiple_of(2) { "even" } else { "odd" }
}

/// Paths requested by a client, with their response status.
type Statuses = Vec<(String, u16)>;

/// State shared between the test and its client threads.
#[derive(Default)]
struct LoadState {
    stop: AtomicBool,
    /// Total number of responses recorded by all clients.
    responses: AtomicUsize,
}

/// Sends requests until stopped. Reconnects on failure, since a revoked grant may close the connection.
fn run_client<C>(
    client_id: String,
    load: Arc<LoadState>,
    connect: impl Fn() -> C,
    send_request: impl Fn(&mut C, &str) -> Option<u16>,
) -> Statuses {
    let mut statuses = Vec::new();
    let mut connection = connect();
    for n in 0.. {
        if load.stop.load(Ordering::Relaxed) {
            break;
        }

        let kind = ["both", "even", "odd"][n % 3];

        // Every second request repeats a path, which may have been cached under another bundle.
        let is_repeat = n % 2 == 0;
        let path =
            if is_repeat { format!("/{kind}/{REPEAT_MARKER}-{client_id}") } else { format!("/{kind}/{client_id}-{n}") };
        match send_request(&mut connection, &path) {
            Some(_) if is_repeat => {}
            Some(status) => {
                statuses.push((path, status));
                load.responses.fetch_add(1, Ordering::Relaxed);
            }
            None => connection = connect(),
        }
    }

    statuses
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn decisions_stay_consistent_across_reloads() {
    let audit = "denials_per_second = 1000000";
    let node = Arc::new(Node::start_with(NodeOptions { rules: rules(1), audit, ..NodeOptions::default() }));
    let plain = node.plain_upstream();
    let load = Arc::<LoadState>::default();

    let x = Arc::new(node.svid("x"));
    let mut clients = Vec::new();
    for n in 0..3 {
        let node = Arc::clone(&node);
        let load = Arc::clone(&load);
        let x = Arc::clone(&x);
        clients.push(std::thread::spawn(move || {
            let connect = || node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
            run_client(format!("in-{n}"), load, connect, |tls, path| {
                tls.write_all(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes()).ok()?;
                tls.read_response().ok().map(|response| response.status)
            })
        }));
    }

    for n in 0..3 {
        let node = Arc::clone(&node);
        let load = Arc::clone(&load);
        clients.push(std::thread::spawn(move || {
            let connect = || node.connect_proxy(POD_X);
            run_client(format!("out-{n}"), load, connect, |link, path| {
                let request = format!("GET http://plain.test:8080{path} HTTP/1.1\r\nHost: plain.test\r\n\r\n");
                link.write_all(request.as_bytes()).ok()?;
                read_response(link).ok().map(|response| response.status)
            })
        }));
    }

    for n in 0..ACTIVATIONS {
        let serial = node.publish(&rules(n as u64));
        assert_eq!(serial % 2, n as u64 % 2, "the serial's parity must match the rules");
        let before = load.responses.load(Ordering::Relaxed);
        wait_until("the clients make progress", || {
            load.responses.load(Ordering::Relaxed) >= before + MIN_RESPONSES_PER_REVISION
        });
    }

    load.stop.store(true, Ordering::Relaxed);
    let statuses: HashMap<String, u16> = clients.into_iter().flat_map(|client| client.join().unwrap()).collect();
    node.wait_idle(&["x", "service-a"]);

    wait_until("all records are written", || {
        let records = node.audit_records();
        let paths: HashSet<_> = records.iter().filter_map(|record| record["path"].as_str()).collect();
        statuses.keys().all(|path| paths.contains(path.as_str()))
    });

    let records = node.audit_records();
    let received = [node.app_requests(), plain.received()].concat();
    let delivered: HashSet<_> = received.iter().filter_map(|request| request.split(' ').nth(1)).collect();
    let requests: Vec<_> = records.iter().filter(|record| has_fields(record, &[("kind", "request")])).collect();
    let fewest = requests.len().min(statuses.len());
    assert!(fewest >= MIN_RESPONSES_PER_REVISION * ACTIVATIONS, "too few requests: {fewest}");

    let mut verdict_counts = [0, 0];
    for record in &requests {
        assert_matches_revision(record);
        let path = record["path"].as_str().unwrap();
        let allowed = record["verdict"] == "allow";
        verdict_counts[usize::from(allowed)] += 1;

        if let Some(status) = statuses.get(path) {
            assert_eq!(*status, if allowed { 200 } else { 403 }, "{record}");
            assert!(record["status"].is_null() || record["status"] == *status, "{record}");
        }

        assert!(
            allowed || path.contains(REPEAT_MARKER) || !delivered.contains(path),
            "denied request was forwarded: {record}"
        );
    }

    assert!(verdict_counts.iter().all(|count| *count > ACTIVATIONS), "expected both verdicts: {verdict_counts:?}");
    let revisions: HashSet<_> = requests.iter().map(|record| record["revision"].to_string()).collect();
    assert!(revisions.len() > ACTIVATIONS / 2, "too few revisions: {}", revisions.len());
}

/// Asserts that the record's verdict, reason and rule match the rules of the revision it names.
fn assert_matches_revision(record: &Value) {
    let revision = record["revision"].as_str().unwrap();
    let serial: u64 = revision.rsplit('@').next().and_then(|serial| serial.parse().ok()).unwrap();
    let name = parity_name(serial);
    let path = record["path"].as_str().unwrap();
    let granted = path.starts_with("/both/") || path.starts_with(&format!("/{name}/"));
    let (verdict, reason) = if granted { ("allow", "rule") } else { ("deny", "l7_mismatch") };
    assert_fields(record, &[("verdict", verdict), ("reason", reason)]);

    let rule = record["rule"].as_str().unwrap_or_default();
    assert!(if granted { rule.starts_with(&format!("{name}-to-")) } else { rule.is_empty() }, "{record}");
}
