//! The real relay of a guest, as nova-init starts it, on a thread of the test.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use nova_relay::handover::Handed;
use nova_relay::init::config::GuestConfig;
use nova_relay::init::surroundings::environment;
use nova_relay::init::trust::{self, Trust};
use nova_relay::relay::Relay as Serving;
use serde_json::{Value, json};

use crate::{free_port, token};

pub struct Relay {
    config: GuestConfig,
    trust: Option<Trust>,
}

impl Relay {
    /// Takes the place of the relay of `pod` in the node's folder, with `more` in its `guest.json`. Returns when it listens and
    /// the app could start; serves until the test's process ends.
    pub fn start(dir: &Path, pod: &str, more: &Value) -> Self {
        let config = config(dir, pod, more);
        let (ready, wait) = mpsc::channel();
        let its_own = config.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                // This relay shares the test's network, which has neither the workload's nor the callers' address.
                let mut relay_config = its_own.for_relay();
                relay_config.workload_ip = None;
                let relay = Serving::start(relay_config, Handed::default()).expect("the relay starts");
                let (trust, _keeper) = trust::prepare(&its_own).await.expect("the files are written");
                ready.send(trust).expect("somebody waits");
                relay.serve().await;
            });
        });
        Self { config, trust: wait.recv().expect("the relay is ready") }
    }

    /// `127.0.0.1:port` of the HTTP proxy and SOCKS5.
    pub fn proxy(&self) -> String {
        format!("127.0.0.1:{}", self.config.proxy_port)
    }

    /// Where the muxer finds the relay.
    pub fn inner_socket(&self) -> PathBuf {
        self.config.socket_dir.join("guest_15080")
    }

    /// The environment of the guest's app.
    pub fn environment(&self) -> BTreeMap<String, String> {
        in_image(environment(&self.config, self.trust.as_ref()))
    }

    /// The same where nobody told the app of the CA of its pod.
    pub fn environment_without_trust(&self) -> BTreeMap<String, String> {
        in_image(environment(&self.config, None))
    }
}

/// The machine is the image here.
fn in_image(mut variables: BTreeMap<String, String>) -> BTreeMap<String, String> {
    for name in ["PATH", "HOME"] {
        variables.insert(name.to_owned(), std::env::var(name).unwrap_or_default());
    }
    variables
}

fn config(dir: &Path, pod: &str, more: &Value) -> GuestConfig {
    let pod_dir = dir.join("guests").join(pod);
    let link = pod_dir.join("relay");
    std::fs::create_dir(&link).expect("a folder");
    // The second is there when the node has two supervisors.
    for port in [15001, 15002] {
        symlink(pod_dir.join(format!("v.sock_{port}")), link.join(format!("host_{port}"))).expect("linked");
    }
    let hex = token(pod).iter().fold(String::new(), |mut hex, byte| {
        write!(hex, "{byte:02x}").expect("a string grows");
        hex
    });
    let mut config = json!({
        "workload": "app", "workload_ip": "127.0.0.1", "boot_token": hex, "link": {"unix": {"dir": link}},
        "host_ports": [15001], "guest_port": 15080, "framed": true, "proxy_port": free_port(), "socket_dir": link,
        "command": ["app"],
    });
    for (key, value) in more.as_object().expect("keys of guest.json") {
        config[key] = value.clone();
    }
    serde_json::from_value(config).expect("a configuration")
}
