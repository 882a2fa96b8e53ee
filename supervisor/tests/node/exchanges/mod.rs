//! Every call is logged and revocable until its last byte, on every route and with any peer.
//!
//! A seed gives each combination of route and client version two calls with random peers, and revokes one of the two at a
//! random moment. The checks compare the audit log with what the peers saw.

mod peers;
mod routes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use nova_testkit::{Node, TIMEOUT};
use serde_json::Value;
use tokio::runtime::Runtime;

use self::peers::{Call, Course, Reply, Server};
use self::routes::{KEPT, REVOKED, ROUTES, Version};

/// Longer than the age at which a request gets its `open` record.
const MAX_REVOCATION_DELAY_MS: u64 = 1500;

/// The calls of one seed, and the broken promises so far.
struct Round {
    node: Arc<Node>,
    calls: Vec<Arc<Call>>,
    violations: Vec<String>,
}

#[test]
fn holds_for_few_seeds() {
    (0..3).for_each(check_seed);
}

#[test]
#[ignore = "long: takes minutes"]
fn holds_for_many_seeds() {
    (3..100).for_each(check_seed);
}

fn check_seed(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let servers = Runtime::new().unwrap();
    let clients = Runtime::new().unwrap();
    let node = Arc::new(Node::start_with(routes::options()));
    let calls = plan_calls(&mut rng);

    routes::start_servers(&node, &servers, &Server::new(&calls));
    routes::install_trust_bundle(&node);
    for call in &calls {
        clients.spawn(peers::run_client(Arc::clone(&node), Arc::clone(call)));
    }
    let mut round = Round { node, calls, violations: Vec::new() };

    std::thread::sleep(Duration::from_millis(rng.u64(..MAX_REVOCATION_DELAY_MS)));
    round.node.publish(&routes::rules(&[KEPT]));
    round.check_with_stalled_peers();

    round.calls.iter().for_each(|call| call.resume());
    round.check_with_resumed_peers();

    drop(clients);
    round.check_after_disconnect();

    assert!(round.violations.is_empty(), "seed {seed}:\n{}", round.violations.join("\n"));
}

fn plan_calls(rng: &mut fastrand::Rng) -> Vec<Arc<Call>> {
    let mut calls = Vec::new();
    for route in &ROUTES {
        for version in Version::ALL {
            for prefix in [KEPT, REVOKED] {
                let path = format!("{prefix}{}", calls.len());
                calls.push(Arc::new(Call::random(route, version, path, rng)));
            }
        }
    }

    calls
}

impl Round {
    fn check_with_stalled_peers(&mut self) {
        self.expect("an allowed call reaches its server", |_, call| {
            call.has_arrived() || call.is_revoked() || call.upload == Course::Reset
        });
        self.expect("a call that reached a server has a record", |log, call| {
            !call.has_arrived() || log.has_record(call, &["open", "request"])
        });
        self.expect("a revoked call ends in the log", |log, call| {
            !call.is_revoked() || !call.has_arrived() || log.has_record(call, &["request"])
        });
    }

    fn check_with_resumed_peers(&mut self) {
        self.expect("a revoked call ends at both peers", |_, call| {
            !call.is_revoked() || call.has_ended_at_server() && call.has_ended_at_client()
        });
        self.expect("an early response reaches the client", |_, call| {
            let is_due = call.reply == Reply::Early && call.upload != Course::Reset && !call.is_revoked();
            !is_due || call.has_complete_response()
        });
        self.expect("an acknowledged body reaches its server", |_, call| {
            let is_acknowledged = call.upload == Course::Complete && call.has_complete_response();
            !is_acknowledged || call.is_revoked() || call.has_complete_request()
        });
        self.expect("no upload outlives its record", |log, call| {
            !log.has_record(call, &["request"]) || call.has_ended_at_server()
        });
        self.expect("only a revoked call is cut off", |log, call| {
            call.is_revoked() || log.records(call).all(|record| record["close"] != "policy_revoked")
        });
    }

    fn check_after_disconnect(&mut self) {
        self.expect("a call ends with its client", |log, call| {
            !call.has_arrived() || call.has_ended_at_server() && log.has_record(call, &["request"])
        });
        self.expect("the logged sizes cover what was delivered", |log, call| {
            let (uploaded, downloaded) = call.delivered();
            let mut forwarded = log.records(call).filter(|record| record["kind"] == "request" && call.has_arrived());
            forwarded.all(|record| {
                record["bytes_in"].as_u64() >= Some(uploaded) && record["bytes_out"].as_u64() >= Some(downloaded)
            })
        });
        self.expect("an unfinished upload never looks complete", |_, call| !call.is_truncation_hidden());
        self.expect("an unfinished upload is never done", |log, call| {
            let mut forwarded = log.records(call).filter(|record| record["verdict"] == "allow");
            call.upload == Course::Complete || forwarded.all(|record| record["close"] != "done")
        });
    }

    /// Waits until `holds` is true of every call, and notes those of which it is not.
    fn expect(&mut self, promise: &str, holds: impl Fn(&Log, &Call) -> bool) {
        // After the first violation, the test only collects further ones for its report.
        let deadline = Instant::now() + if self.violations.is_empty() { TIMEOUT } else { TIMEOUT / 20 };
        loop {
            let log = Log::read(&self.node);
            let broken: Vec<_> = self.calls.iter().filter(|call| !holds(&log, call)).collect();

            if broken.is_empty() || Instant::now() >= deadline {
                let describe = |call: &&Arc<Call>| {
                    let closes: Vec<_> = log.records(call).map(|record| record["close"].as_str()).collect();
                    format!("{promise}: {call:?}, closed with {closes:?}")
                };
                return self.violations.extend(broken.iter().map(describe));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

struct Log(Vec<Value>);

impl Log {
    fn read(node: &Node) -> Self {
        Self([node.in_progress_records(), node.audit_records()].concat())
    }

    fn records(&self, call: &Call) -> impl Iterator<Item = &Value> {
        self.0.iter().filter(|record| record["path"] == call.path)
    }

    /// Returns whether each supervisor hop of the call has a record of one of these kinds.
    fn has_record(&self, call: &Call, kinds: &[&str]) -> bool {
        call.route.directions().iter().all(|direction| {
            let mut records = self.records(call).filter(|record| record["direction"] == *direction);
            records.any(|record| record["verdict"] != "deny" && kinds.iter().any(|kind| record["kind"] == *kind))
        })
    }
}
