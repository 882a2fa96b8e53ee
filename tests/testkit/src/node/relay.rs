//! Runs the real guest relay on a test thread, configured as `nova-init` would.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use nova_proto::guest::GuestConfig;
use nova_relay::init::environment::environment;
use nova_relay::init::trust;
use nova_relay::relay::Relay;
use nova_relay::relay::config::RelayConfig;
use nova_relay::relay::handover::RelayFds;
use nova_trust_files::TrustFiles;
use serde_json::{Value, json};

use crate::{boot_token, free_port};

pub struct TestRelay {
    config: GuestConfig,
    trust: Option<TrustFiles>,
}

impl TestRelay {
    /// Starts the relay for `pod` in the node's directory, with `overrides` merged into its `guest.json`.
    ///
    /// Returns once the relay is listening. It runs until the test process exits.
    pub fn start(dir: &Path, pod: &str, overrides: &Value) -> Self {
        let config = build_config(dir, pod, overrides);
        let (ready_tx, ready_rx) = mpsc::channel();
        let guest_config = config.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                // This relay shares the test's network namespace, which has neither the workload's address nor the
                // clients'.
                let mut relay_config = RelayConfig::new(&guest_config);
                relay_config.workload_ip = None;
                let mut relay = Relay::start(relay_config, RelayFds::default()).unwrap();
                let (trust, _keeper) = trust::prepare(&guest_config).await.unwrap();
                ready_tx.send(trust).unwrap();
                relay.serve().await;
            });
        });

        Self { config, trust: ready_rx.recv().unwrap() }
    }

    /// Returns the `127.0.0.1:port` address of the HTTP and SOCKS5 proxy.
    pub fn proxy_addr(&self) -> String {
        format!("127.0.0.1:{}", self.config.relay.proxy_port)
    }

    /// Returns the socket on which the relay accepts connections from the muxer.
    pub fn inner_socket(&self) -> PathBuf {
        self.config.relay.socket_dir.join("guest_15080")
    }

    /// Returns the environment variables of the guest's app.
    pub fn environment(&self) -> BTreeMap<String, String> {
        with_host_env(environment(&self.config, self.trust.as_ref()))
    }

    /// Like [`Self::environment`], without the variables that point to the pod CA.
    pub fn environment_without_trust(&self) -> BTreeMap<String, String> {
        with_host_env(environment(&self.config, None))
    }
}

/// Adds the host's `PATH` and `HOME`, since the host stands in for the guest image.
fn with_host_env(mut variables: BTreeMap<String, String>) -> BTreeMap<String, String> {
    for name in ["PATH", "HOME"] {
        variables.insert(name.to_owned(), std::env::var(name).unwrap_or_default());
    }
    variables
}

fn build_config(dir: &Path, pod: &str, overrides: &Value) -> GuestConfig {
    let pod_dir = dir.join("guests").join(pod);
    let link = pod_dir.join("relay");
    std::fs::create_dir(&link).unwrap();

    // Port 15002 is used when the node has a second supervisor.
    for port in [15001, 15002] {
        symlink(pod_dir.join(format!("v.sock_{port}")), link.join(format!("host_{port}"))).unwrap();
    }

    let hex = boot_token(pod).iter().fold(String::new(), |mut hex, byte| {
        write!(hex, "{byte:02x}").unwrap();
        hex
    });

    let mut config = json!({
        "workload": "app", "workload_ip": "127.0.0.1", "boot_token": hex, "link": {"unix": {"dir": link}},
        "host_ports": [15001], "guest_port": 15080, "framed": true, "proxy_port": free_port(), "socket_dir": link,
        "command": ["app"],
    });

    for (key, value) in overrides.as_object().unwrap() {
        config[key] = value.clone();
    }

    serde_json::from_value(config).unwrap()
}
