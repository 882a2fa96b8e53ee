//! SVIDs are renewed every second or two while calls go on.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_supervisor::identity::TrustBundles;
use nova_testkit::spire::server_of;
use nova_testkit::{Node, Tls, X};
use rustls::ClientConfig;

use super::support::{SHORT, ask, call_from, connect, stand};

const ROTATIONS: usize = 20;
const REQUESTS: usize = 10_000;
/// Of a busy machine.
const LIMIT: Duration = Duration::from_secs(600);
/// Who is called, by address and name.
const CALLED: [(u8, &str); 2] = [(21, "service-a"), (31, "b")];

/// What all callers together have seen.
struct Load<'a> {
    node: &'a Node,
    who: Arc<ClientConfig>,
    trust: TrustBundles,
    /// What each workload has presented, in that order.
    presented: Mutex<BTreeMap<u8, Vec<Vec<u8>>>>,
    requests: AtomicUsize,
    failures: Mutex<Vec<String>>,
    /// Connections that still served when other certificates had taken the place of theirs.
    outlived: AtomicUsize,
    is_over: AtomicBool,
}

#[test]
#[ignore = "interop: needs SPIRE"]
fn rotation_under_load_loses_nothing() {
    let (spire, node) = stand(SHORT);
    let load = Load {
        node: &node,
        who: spire.caller("/t/t/w/x"),
        trust: spire.trust(),
        presented: Mutex::default(),
        requests: AtomicUsize::new(0),
        failures: Mutex::default(),
        outlived: AtomicUsize::new(0),
        is_over: AtomicBool::new(false),
    };
    let start = Instant::now();
    std::thread::scope(|scope| {
        for (n, workload) in CALLED {
            let load = &load;
            scope.spawn(move || load.keep_connection(n, workload));
            scope.spawn(move || load.keep_connection(n, workload));
            scope.spawn(move || load.repeat(workload, || load.fresh(n, workload)));
            scope.spawn(move || load.repeat(workload, || call_from(load.node, X, workload)));
        }
        while !load.is_done() && start.elapsed() < LIMIT {
            std::thread::sleep(Duration::from_millis(50));
        }
        load.is_over.store(true, Ordering::SeqCst);
    });
    let (rotations, requests) = (load.rotations(), load.requests.load(Ordering::SeqCst));
    let (failures, outlived) = (load.failures.lock().expect("no panic"), load.outlived.load(Ordering::SeqCst));
    println!(
        "{rotations} rotations, {requests} requests, {} failed, {outlived} connections outlived a rotation, {:.0} s",
        failures.len(),
        start.elapsed().as_secs_f64()
    );
    assert!(failures.is_empty(), "{} failed, the first: {:#?}", failures.len(), &failures[..failures.len().min(5)]);
    assert!(rotations >= ROTATIONS && requests >= REQUESTS, "not in time");
    assert!(outlived >= 1, "no connection was kept");
}

impl Load<'_> {
    /// One connection until the end.
    fn keep_connection(&self, n: u8, workload: &str) {
        let mut tls = match self.open(n, workload) {
            Ok(tls) => tls,
            Err(error) => return self.note(format!("{workload}: {error}")),
        };
        if self.repeat(workload, || ask(&mut tls)) {
            let is_renewed =
                self.presented.lock().expect("no panic")[&n].last() != Some(&tls.server_certificate().to_vec());
            self.outlived.fetch_add(usize::from(is_renewed), Ordering::SeqCst);
        }
    }

    /// One request on a connection of its own.
    fn fresh(&self, n: u8, workload: &str) -> io::Result<u16> {
        ask(&mut self.open(n, workload)?)
    }

    /// Connects, and notes the certificate, which must be a good one of this workload.
    fn open(&self, n: u8, workload: &str) -> io::Result<Tls> {
        let tls = connect(self.node, &self.who, n)?;
        let certificate = tls.server_certificate();
        let id = server_of(&self.trust, &certificate).map_err(io::Error::other)?;
        if id != format!("spiffe://nova.test/t/t/w/{workload}") {
            return Err(io::Error::other(format!("it says that it is {id}")));
        }
        let mut all = self.presented.lock().expect("no panic");
        let of_it = all.entry(n).or_default();
        if !of_it.iter().any(|known| known[..] == certificate[..]) {
            of_it.push(certificate.to_vec());
        }
        Ok(tls)
    }

    /// Asks until the end. False if a request failed, which is the last one then.
    fn repeat(&self, workload: &str, mut ask: impl FnMut() -> io::Result<u16>) -> bool {
        while !self.is_over.load(Ordering::SeqCst) {
            self.requests.fetch_add(1, Ordering::SeqCst);
            let answer = ask();
            if !matches!(answer, Ok(200)) {
                self.note(format!("{workload}: {answer:?}"));
                return false;
            }
        }
        true
    }

    fn note(&self, failure: String) {
        self.failures.lock().expect("no panic").push(failure);
    }

    /// How often a workload came with another certificate than before.
    fn rotations(&self) -> usize {
        self.presented.lock().expect("no panic").values().map(|all| all.len() - 1).sum()
    }

    /// Whether there is nothing to wait for.
    fn is_done(&self) -> bool {
        let is_enough = self.rotations() >= ROTATIONS && self.requests.load(Ordering::SeqCst) >= REQUESTS;
        is_enough || !self.failures.lock().expect("no panic").is_empty()
    }
}
