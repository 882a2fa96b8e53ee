//! Load during an upgrade: external mTLS clients, and a guest app that goes through its relay.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nova_programs::load::LoadOutcome;

use crate::lab::files::{A, X};
use crate::lab::guest::{Guest, PROXY};
use crate::lab::instance::WORKLOAD_CA;
use crate::lab::node::LabNode;
use crate::lab::spawn::{NetNs, run_client};

/// Length of one load round in seconds. Rounds repeat until the upgrade finishes.
const ROUND_SECS: u64 = 5;
/// Covers one round plus the longest response that can start in it, on a loaded machine.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// Request paths. The first responds immediately. The second streams ten chunks over 6 s, well within the 30 s drain
/// timeout.
const SHORT_PATH: &str = "/v1/orders/1";
const STREAM_PATH: &str = "/v1/orders/slow?s=6";
/// Length of the streamed response body in bytes.
const STREAM_LEN: &str = "80";

/// The running load generator threads.
pub(super) struct BackgroundLoad {
    stop: Arc<AtomicBool>,
    requests: Vec<JoinHandle<anyhow::Result<LoadOutcome>>>,
    streams: Vec<JoinHandle<anyhow::Result<LoadOutcome>>>,
}

/// Location of a group of clients.
#[derive(Clone)]
enum ClientLocation {
    /// Outside the node, with an identity that the policy allows.
    Outside { net: NetNs, roots: PathBuf, identity: String },
    /// Inside a guest, running as its app.
    Guest(Guest),
}

impl BackgroundLoad {
    /// Starts the clients. All instances must already be running, because a starting instance rewrites the roots file.
    pub(super) fn start(node: &LabNode) -> anyhow::Result<Self> {
        let roots = node.run_dir.join("client-roots.pem");
        fs::copy(node.run_dir.join("node").join(WORKLOAD_CA), &roots)?;
        let identity = node.partner_ca.issue_pem(Some("spiffe://partner/callers"), None).combined();
        let outside = ClientLocation::Outside { net: node.net.outside, roots, identity };
        let guest = ClientLocation::Guest(node.guest(X));

        let stop = Arc::new(AtomicBool::new(false));
        let spawn_clients =
            |location: &ClientLocation, mode: &'static str, clients: &'static str, path: &'static str| {
                let location = location.clone();
                let stop = Arc::clone(&stop);
                std::thread::spawn(move || {
                    let mut total = LoadOutcome::default();
                    while !stop.load(Ordering::Relaxed) {
                        total.merge(location.run_round(mode, clients, path)?);
                    }
                    anyhow::Ok(total)
                })
            };

        let requests = vec![
            spawn_clients(&outside, "keep-alive", "4", SHORT_PATH),
            spawn_clients(&outside, "http2", "2", SHORT_PATH),
            spawn_clients(&outside, "new", "2", SHORT_PATH),
            spawn_clients(&guest, "keep-alive", "3", SHORT_PATH),
            spawn_clients(&guest, "new", "2", SHORT_PATH),
        ];

        let streams = vec![
            spawn_clients(&outside, "keep-alive", "2", STREAM_PATH),
            spawn_clients(&outside, "http2", "2", STREAM_PATH),
            spawn_clients(&guest, "keep-alive", "2", STREAM_PATH),
        ];
        Ok(Self { stop, requests, streams })
    }

    /// Stops after the current round and returns the outcomes of short requests and of streams.
    pub(super) fn finish(self) -> anyhow::Result<(LoadOutcome, LoadOutcome)> {
        self.stop.store(true, Ordering::Relaxed);
        let join_all = |threads: Vec<JoinHandle<anyhow::Result<LoadOutcome>>>| {
            let mut total = LoadOutcome::default();
            for thread in threads {
                total.merge(thread.join().map_err(|_| anyhow::anyhow!("client thread panicked"))??);
            }
            anyhow::Ok(total)
        };
        Ok((join_all(self.requests)?, join_all(self.streams)?))
    }
}

impl ClientLocation {
    /// Runs one load round.
    fn run_round(&self, mode: &str, clients: &str, path: &str) -> anyhow::Result<LoadOutcome> {
        let round = ROUND_SECS.to_string();
        let mut argv = vec!["load", "--mode", mode, "--clients", clients, "--seconds", &round];
        if path == STREAM_PATH {
            argv.extend(["--length", STREAM_LEN]);
        }

        match self {
            Self::Outside { net, roots, identity } => {
                let to = format!("tcp:{}:443", A.ip);
                let url = format!("https://{}{path}", A.host());
                let roots = roots.display().to_string();
                argv.extend(["--to", &to, "--url", &url, "--roots", &roots]);
                run_client(*net, &argv, Some(identity))
            }
            Self::Guest(guest) => {
                let url = format!("http://{}{path}", A.host());
                argv.extend(["--to", PROXY, "--proxy", "--url", &url]);
                guest.run_client(&argv, b"", ROUND_TIMEOUT)
            }
        }
    }
}
