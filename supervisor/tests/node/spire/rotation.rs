//! SVIDs are renewed every second or two while calls go on.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_supervisor::identity::TrustBundles;
use nova_testkit::spire::verify_server;
use nova_testkit::{Node, TlsClient, POD_X};
use rustls::ClientConfig;

use super::support::{SHORT_TTL, get_status, call_from, connect, start_with_spire};

const MIN_ROTATIONS: usize = 20;
const MIN_REQUESTS: usize = 10_000;
/// Of a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Who is called, by address and name.
const CALLEES: [(u8, &str); 2] = [(21, "service-a"), (31, "b")];

/// What all callers together have seen.
struct LoadState<'a> {
    node: &'a Node,
    client_config: Arc<ClientConfig>,
    trust: TrustBundles,
    /// What each workload has presented, in that order.
    presented: Mutex<BTreeMap<u8, Vec<Vec<u8>>>>,
    requests: AtomicUsize,
    failures: Mutex<Vec<String>>,
    /// Connections that still served when other certificates had taken the place of theirs.
    outlived: AtomicUsize,
    stop: AtomicBool,
}

#[test]
#[ignore = "interop: needs SPIRE"]
fn rotates_under_load_without_failures() {
    let (spire, node) = start_with_spire(SHORT_TTL);
    let load = LoadState {
        node: &node,
        client_config: spire.client_config("/t/t/w/x"),
        trust: spire.trust_bundles(),
        presented: Mutex::default(),
        requests: AtomicUsize::new(0),
        failures: Mutex::default(),
        outlived: AtomicUsize::new(0),
        stop: AtomicBool::new(false),
    };
    let start = Instant::now();
    std::thread::scope(|scope| {
        for (octet, workload) in CALLEES {
            let load = &load;
            scope.spawn(move || load.run_persistent_client(octet, workload));
            scope.spawn(move || load.run_persistent_client(octet, workload));
            scope.spawn(move || load.request_loop(workload, || load.request_on_new_connection(octet, workload)));
            scope.spawn(move || load.request_loop(workload, || call_from(load.node, POD_X, workload)));
        }
        while !load.is_done() && start.elapsed() < TEST_TIMEOUT {
            std::thread::sleep(Duration::from_millis(50));
        }
        load.stop.store(true, Ordering::SeqCst);
    });
    let (rotations, requests) = (load.rotations(), load.requests.load(Ordering::SeqCst));
    let (failures, outlived) = (load.failures.lock().expect("no panic"), load.outlived.load(Ordering::SeqCst));
    println!(
        "{rotations} rotations, {requests} requests, {} failed, {outlived} connections outlived a rotation, {:.0} s",
        failures.len(),
        start.elapsed().as_secs_f64()
    );
    assert!(failures.is_empty(), "{} failed, the first: {:#?}", failures.len(), &failures[..failures.len().min(5)]);
    assert!(rotations >= MIN_ROTATIONS && requests >= MIN_REQUESTS, "not in time");
    assert!(outlived >= 1, "no connection was kept");
}

impl LoadState<'_> {
    /// One connection until the end.
    fn run_persistent_client(&self, octet: u8, workload: &str) {
        let mut tls = match self.connect_and_verify(octet, workload) {
            Ok(tls) => tls,
            Err(error) => return self.record_failure(format!("{workload}: {error}")),
        };
        if self.request_loop(workload, || get_status(&mut tls)) {
            let is_renewed =
                self.presented.lock().expect("no panic")[&octet].last() != Some(&tls.server_certificate().to_vec());
            self.outlived.fetch_add(usize::from(is_renewed), Ordering::SeqCst);
        }
    }

    /// One request on a connection of its own.
    fn request_on_new_connection(&self, octet: u8, workload: &str) -> io::Result<u16> {
        get_status(&mut self.connect_and_verify(octet, workload)?)
    }

    /// Connects, and notes the certificate, which must be a good one of this workload.
    fn connect_and_verify(&self, octet: u8, workload: &str) -> io::Result<TlsClient> {
        let tls = connect(self.node, &self.client_config, octet)?;
        let certificate = tls.server_certificate();
        let id = verify_server(&self.trust, &certificate).map_err(io::Error::other)?;
        if id != format!("spiffe://nova.test/t/t/w/{workload}") {
            return Err(io::Error::other(format!("it says that it is {id}")));
        }
        let mut by_callee = self.presented.lock().expect("no panic");
        let certificates = by_callee.entry(octet).or_default();
        if !certificates.iter().any(|known| known[..] == certificate[..]) {
            certificates.push(certificate.to_vec());
        }
        Ok(tls)
    }

    /// Asks until the end. False if a request failed, which is the last one then.
    fn request_loop(&self, workload: &str, mut send: impl FnMut() -> io::Result<u16>) -> bool {
        while !self.stop.load(Ordering::SeqCst) {
            self.requests.fetch_add(1, Ordering::SeqCst);
            let result = send();
            if !matches!(result, Ok(200)) {
                self.record_failure(format!("{workload}: {result:?}"));
                return false;
            }
        }
        true
    }

    fn record_failure(&self, failure: String) {
        self.failures.lock().expect("no panic").push(failure);
    }

    /// How often a workload came with another certificate than before.
    fn rotations(&self) -> usize {
        self.presented.lock().expect("no panic").values().map(|certificates| certificates.len() - 1).sum()
    }

    /// Whether there is nothing to wait for.
    fn is_done(&self) -> bool {
        let is_enough = self.rotations() >= MIN_ROTATIONS && self.requests.load(Ordering::SeqCst) >= MIN_REQUESTS;
        is_enough || !self.failures.lock().expect("no panic").is_empty()
    }
}
