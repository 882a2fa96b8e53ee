//! The real relay of a guest, as nova-init starts it, on a thread of the test.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use nova_relay::handover::RelayFds;
use nova_relay::init::config::GuestConfig;
use nova_relay::init::surroundings::environment;
use nova_relay::init::trust::{self, TrustFiles};
use nova_relay::relay::Relay as Serving;
use serde_json::{Value, json};

use crate::{free_port, boot_token};

pub struct TestRelay {
    config: GuestConfig,
    trust: Option<TrustFiles>,
}

impl TestRelay {
    /// Takes the place of the relay of `pod` in the node's folder, with `more` in its `guest.json`. Returns when it listens and
    /// the app could start; serves until the test's process ends.
    pub fn start(dir: &Path, pod: &str, overrides: &Value) -> Self {
        let config = build_config(dir, pod, overrides);
        let (ready_tx, ready_rx) = mpsc::channel();
        let guest_config = config.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                // This relay shares the test's network, which has neither the workload's nor the callers' address.
                let mut relay_config = guest_config.for_relay();
                relay_config.workload_ip = None;
                let relay = Serving::start(relay_config, RelayFds::default()).expect("the relay starts");
                let (trust, _keeper) = trust::prepare(&guest_config).await.expect("the files are written");
                ready_tx.send(trust).expect("somebody waits");
                relay.serve().await;
            });
        });
        Self { config, trust: ready_rx.recv().expect("the relay is ready") }
    }

    /// `127.0.0.1:port` of the HTTP proxy and SOCKS5.
    pub fn proxy_addr(&self) -> String {
        format!("127.0.0.1:{}", self.config.proxy_port)
    }

    /// Where the muxer finds the relay.
    pub fn inner_socket(&self) -> PathBuf {
        self.config.socket_dir.join("guest_15080")
    }

    /// The environment of the guest's app.
    pub fn environment(&self) -> BTreeMap<String, String> {
        with_host_env(environment(&self.config, self.trust.as_ref()))
    }

    /// The same where nobody told the app of the CA of its pod.
    pub fn environment_without_trust(&self) -> BTreeMap<String, String> {
        with_host_env(environment(&self.config, None))
    }
}

/// The machine is the image here.
fn with_host_env(mut variables: BTreeMap<String, String>) -> BTreeMap<String, String> {
    for name in ["PATH", "HOME"] {
        variables.insert(name.to_owned(), std::env::var(name).unwrap_or_default());
    }
    variables
}

fn build_config(dir: &Path, pod: &str, overrides: &Value) -> GuestConfig {
    let pod_dir = dir.join("guests").join(pod);
    let link = pod_dir.join("relay");
    std::fs::create_dir(&link).expect("a folder");
    // The second is there when the node has two supervisors.
    for port in [15001, 15002] {
        symlink(pod_dir.join(format!("v.sock_{port}")), link.join(format!("host_{port}"))).expect("linked");
    }
    let hex = boot_token(pod).iter().fold(String::new(), |mut hex, byte| {
        write!(hex, "{byte:02x}").expect("a string grows");
        hex
    });
    let mut config = json!({
        "workload": "app", "workload_ip": "127.0.0.1", "boot_token": hex, "link": {"unix": {"dir": link}},
        "host_ports": [15001], "guest_port": 15080, "framed": true, "proxy_port": free_port(), "socket_dir": link,
        "command": ["app"],
    });
    for (key, value) in overrides.as_object().expect("keys of guest.json") {
        config[key] = value.clone();
    }
    serde_json::from_value(config).expect("a configuration")
}
