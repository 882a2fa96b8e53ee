//! Who calls while a node is upgraded: callers outside over mutual TLS, and an app in a guest through its relay.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;

use crate::lab::files::{A, X};
use crate::lab::guest::Guest;
use crate::lab::instance::WORKLOAD_CA;
use crate::lab::node::Node;
use crate::lab::pki::Handover;
use crate::lab::spawn::{Net, command, run};
use crate::programs::load::Outcome;

/// Callers are started anew after so many seconds, until the upgrade is over.
const ROUND: u64 = 5;
/// A round with the longest answer that may begin in it, on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// What is asked for: an answer at once, or one in ten pieces that takes six of the 30 seconds that a drain has.
const SHORT: &str = "/v1/orders/1";
const LONG: &str = "/v1/orders/slow?s=6";
/// Bytes of the long answer.
const LONG_LENGTH: &str = "80";

/// Everybody who calls.
pub(super) struct Calls {
    is_over: Arc<AtomicBool>,
    requests: Vec<JoinHandle<anyhow::Result<Outcome>>>,
    streams: Vec<JoinHandle<anyhow::Result<Outcome>>>,
}

/// Where callers are.
#[derive(Clone)]
enum Place {
    /// Outside of the node, with an identity that a rule names.
    Outside { net: Net, roots: PathBuf, identity: String },
    /// In a guest, as its app.
    Guest(Guest),
}

impl Calls {
    /// Starts them. All instances must run: those that start write the file of roots anew.
    pub(super) fn begin(node: &Node) -> anyhow::Result<Self> {
        let roots = node.run.join("roots-of-callers.pem");
        fs::copy(node.run.join("node").join(WORKLOAD_CA), &roots)?;
        let identity = node.partner_ca.leaf(Some("spiffe://partner/callers"), None)?;
        let outside = Place::Outside { net: node.net.outside, roots, identity };
        let guest = Place::Guest(node.guest(X));
        let is_over = Arc::new(AtomicBool::new(false));
        let call = |place: &Place, way: &'static str, callers: &'static str, path: &'static str| {
            let (place, is_over) = (place.clone(), Arc::clone(&is_over));
            std::thread::spawn(move || {
                let mut all = Outcome::default();
                while !is_over.load(Ordering::Relaxed) {
                    all.take(place.call(way, callers, path)?);
                }
                anyhow::Ok(all)
            })
        };
        let requests = vec![
            call(&outside, "kept", "4", SHORT),
            call(&outside, "http2", "2", SHORT),
            call(&outside, "new", "2", SHORT),
            call(&guest, "kept", "3", SHORT),
            call(&guest, "new", "2", SHORT),
        ];
        let streams = vec![
            call(&outside, "kept", "2", LONG),
            call(&outside, "http2", "2", LONG),
            call(&guest, "kept", "2", LONG),
        ];
        Ok(Self { is_over, requests, streams })
    }

    /// Lets them finish; what came of requests, and of answers that took long.
    pub(super) fn end(self) -> anyhow::Result<(Outcome, Outcome)> {
        self.is_over.store(true, Ordering::Relaxed);
        let all = |threads: Vec<JoinHandle<anyhow::Result<Outcome>>>| {
            let mut all = Outcome::default();
            for thread in threads {
                all.take(thread.join().map_err(|_| anyhow::anyhow!("a caller broke"))??);
            }
            anyhow::Ok(all)
        };
        Ok((all(self.requests)?, all(self.streams)?))
    }
}

impl Place {
    /// One round.
    fn call(&self, way: &str, callers: &str, path: &str) -> anyhow::Result<Outcome> {
        let round = ROUND.to_string();
        let mut argv = vec!["load", "--way", way, "--callers", callers, "--seconds", &round];
        if path == LONG {
            argv.extend(["--length", LONG_LENGTH]);
        }
        match self {
            Self::Outside { net, roots, identity } => {
                let me = std::env::current_exe()?.display().to_string();
                let handover = Handover::new(identity)?;
                let (to, url) = (format!("tcp:{}:443", A.ip), format!("https://{}{path}", A.host()));
                let (roots, number) = (roots.display().to_string(), handover.number().to_string());
                argv.insert(0, &me);
                argv.extend(["--to", &to, "--url", &url, "--roots", &roots, "--identity-fd", &number]);
                let output = run(&mut command(*net, argv)?)?;
                Ok(serde_json::from_slice(&output.stdout)?)
            }
            Self::Guest(guest) => {
                let url = format!("http://{}{path}", A.host());
                argv.insert(0, "nova-lab");
                argv.extend(["--to", "tcp:127.0.0.1:3128", "--proxy", "--url", &url]);
                let ended = guest.exec(&argv, b"", LIMIT)?;
                serde_json::from_str(&ended.stdout).with_context(|| ended.stderr)
            }
        }
    }
}
