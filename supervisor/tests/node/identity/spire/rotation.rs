//! SVID rotation every one to two seconds under request load.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_identity::TrustBundles;
use nova_testkit::spire::verify_server;
use nova_testkit::{Node, POD_X, TlsClient};
use rustls::ClientConfig;

use super::support::{SHORT_TTL, call_from, connect, get_status, start_with_spire};

const MIN_ROTATIONS: usize = 20;
const MIN_REQUESTS: usize = 10_000;
/// Upper bound that allows for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Callees, as the last octet of their address and their workload name.
const CALLEES: [(u8, &str); 2] = [(21, "service-a"), (31, "b")];

/// State shared by all client threads.
struct LoadState<'a> {
    node: &'a Node,
    client_config: Arc<ClientConfig>,
    trust: TrustBundles,
    /// Distinct certificates presented by each callee, in order.
    presented: Mutex<BTreeMap<u8, Vec<Vec<u8>>>>,
    requests: AtomicUsize,
    failures: Mutex<Vec<String>>,
    /// Number of connections that kept working after their certificate was rotated.
    outlived: AtomicUsize,
    stop: AtomicBool,
}

#[test]
#[ignore = "needs SPIRE"]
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

    let rotations = load.rotations();
    let requests = load.requests.load(Ordering::SeqCst);
    let failures = load.failures.lock().unwrap();
    let outlived = load.outlived.load(Ordering::SeqCst);
    println!(
        "{rotations} rotations, {requests} requests, {} failed, {outlived} connections outlived a rotation, {:.0} s",
        failures.len(),
        start.elapsed().as_secs_f64()
    );

    let first_failures = &failures[..failures.len().min(5)];
    assert!(failures.is_empty(), "{} requests failed, starting with: {first_failures:#?}", failures.len());
    assert!(rotations >= MIN_ROTATIONS && requests >= MIN_REQUESTS, "timed out before enough rotations and requests");
    assert!(outlived >= 1, "no connection outlived a rotation");
}

impl LoadState<'_> {
    /// Sends requests on a single connection until the test stops.
    fn run_persistent_client(&self, octet: u8, workload: &str) {
        let mut tls = match self.connect_and_verify(octet, workload) {
            Ok(tls) => tls,
            Err(error) => return self.record_failure(format!("{workload}: {error}")),
        };
        if self.request_loop(workload, || get_status(&mut tls)) {
            let is_renewed = self.presented.lock().unwrap()[&octet].last() != Some(&tls.server_certificate().to_vec());
            self.outlived.fetch_add(usize::from(is_renewed), Ordering::SeqCst);
        }
    }

    fn request_on_new_connection(&self, octet: u8, workload: &str) -> io::Result<u16> {
        get_status(&mut self.connect_and_verify(octet, workload)?)
    }

    /// Connects, verifies that the certificate is a valid SVID of `workload`, and records it.
    fn connect_and_verify(&self, octet: u8, workload: &str) -> io::Result<TlsClient> {
        let tls = connect(self.node, &self.client_config, octet)?;
        let certificate = tls.server_certificate();
        let id = verify_server(&self.trust, &certificate).map_err(io::Error::other)?;
        if id != format!("spiffe://nova.test/t/t/w/{workload}") {
            return Err(io::Error::other(format!("unexpected SPIFFE ID {id}")));
        }

        let mut by_callee = self.presented.lock().unwrap();
        let certificates = by_callee.entry(octet).or_default();
        if !certificates.iter().any(|known| known[..] == certificate[..]) {
            certificates.push(certificate.to_vec());
        }

        Ok(tls)
    }

    /// Sends requests until the test stops. Returns `false` at the first failure.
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
        self.failures.lock().unwrap().push(failure);
    }

    /// Returns the number of certificate changes seen across all callees.
    fn rotations(&self) -> usize {
        self.presented.lock().unwrap().values().map(|certificates| certificates.len() - 1).sum()
    }

    /// Returns whether the targets were reached or a request failed.
    fn is_done(&self) -> bool {
        let is_enough = self.rotations() >= MIN_ROTATIONS && self.requests.load(Ordering::SeqCst) >= MIN_REQUESTS;
        is_enough || !self.failures.lock().unwrap().is_empty()
    }
}
