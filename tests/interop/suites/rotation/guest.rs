//! A production-like guest for CA rotation tests.
//!
//! nova-init and nova-relay run as processes in their own network namespace, with an app that runs commands on request.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use nova_testkit::programs::installed;
use nova_testkit::{Node, POD_X, boot_token, wait_until, workspace_binary};

use crate::fixture::host;
use crate::routes::TlsMode;
use crate::suites::intercept::{self, PATH};

/// Guest app that runs numbered script files in order, each in a new shell.
const APP_SCRIPT: &str = r#"
n=1
while :; do
    until [ -e "$DIR/command.$n" ]; do sleep 0.02; done
    sh "$DIR/command.$n" > "$DIR/partial.$n" 2>&1
    echo "exit=$?" >> "$DIR/partial.$n"
    mv "$DIR/partial.$n" "$DIR/output.$n"
    n=$((n + 1))
done
"#;

/// Long-lived client that loads its trust store once, as most programs do, and sends a request on demand.
const LONG_LIVED_CLIENT: &str = r#"
import os, ssl, sys, time, urllib.request
context = ssl.create_default_context()
directory, number = os.environ["DIR"], 1
while True:
    while not os.path.exists(f"{directory}/request.{number}"):
        time.sleep(0.02)
    try:
        response = urllib.request.urlopen(sys.argv[1], context=context, timeout=20).read().decode()
    except Exception as error:
        response = f"failed: {error}"
    with open(f"{directory}/.response", "w") as file:
        file.write(response)
    os.rename(f"{directory}/.response", f"{directory}/response.{number}")
    number += 1
"#;

pub(crate) struct Guest {
    pub(crate) node: Node,
    /// Host and port of the intercepted server.
    authority: String,
    init: Child,
    next_command: AtomicUsize,
    next_client_request: AtomicUsize,
}

impl Guest {
    /// Starts the guest. `sections` is appended to the supervisor's configuration.
    pub(crate) fn start(sections: &str) -> Self {
        // Fail here rather than inside the guest's shell.
        installed("curl");
        installed("openssl");

        let (fixture, _origin) = intercept::builder().with_config(sections).start_with_origin();
        let authority = fixture.authority(TlsMode::Intercept);
        let node = fixture.node;

        let dir = node.dir.path();
        let pod = dir.join("guests").join(POD_X);
        let link = pod.join("relay");
        fs::create_dir(&link).unwrap();
        symlink(pod.join("v.sock_15001"), link.join("host_15001")).unwrap();
        fs::write(dir.join("client.py"), LONG_LIVED_CLIENT).unwrap();

        let config = serde_json::json!({
            "workload": "x", "workload_ip": node.ip(11), "boot_token": hex::encode(boot_token(POD_X)),
            "link": {"unix": {"dir": link}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
            "proxy_port": 3128, "trust_dir": dir.join("trust"), "relay": workspace_binary("nova-relay"),
            "command": ["/bin/sh", "-c", APP_SCRIPT], "env": {"DIR": dir},
        });

        let file = dir.join("guest.json");
        fs::write(&file, config.to_string()).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let mut unshare = Command::new("unshare");
        unshare.arg("-Urn").arg(workspace_binary("nova-init")).arg("--config").arg(file).stdin(Stdio::null());
        let init = unshare.spawn().unwrap();
        Self { node, authority, init, next_command: 1.into(), next_client_request: 1.into() }
    }

    /// Runs `commands` in a guest shell and returns the output.
    pub(crate) fn run(&self, commands: &str) -> String {
        self.exchange("command", "output", self.next_command.fetch_add(1, Ordering::Relaxed), commands)
    }

    /// Returns whether a new curl process gets a response.
    pub(crate) fn curl_succeeds(&self) -> bool {
        let output = self.run(&format!("curl -q -sSf --max-time 20 '{}'", self.url()));
        output.contains(&format!("GET {PATH} HTTP/1.1"))
    }

    /// Returns whether a new openssl process verifies the certificate.
    pub(crate) fn openssl_verifies(&self) -> bool {
        let name = host(TlsMode::Intercept);
        let connect = format!("openssl s_client -proxy 127.0.0.1:3128 -connect {} -servername {name}", self.authority);
        let verify_flags = format!("-verify_return_error -verify_hostname {name} -x509_strict < /dev/null");
        self.run(&format!("{connect} {verify_flags}")).contains("Verify return code: 0 (ok)")
    }

    /// Starts [`LONG_LIVED_CLIENT`] in the background.
    pub(crate) fn start_long_lived_client(&self) {
        let python = installed("python3");
        self.run(&format!("{} \"$DIR/client.py\" '{}' > /dev/null 2>&1 &", python.display(), self.url()));
    }

    /// Makes the long-lived client send a request and returns its output.
    pub(crate) fn long_lived_request(&self) -> String {
        self.exchange("request", "response", self.next_client_request.fetch_add(1, Ordering::Relaxed), "")
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.node.dir.path().join(name)
    }

    fn url(&self) -> String {
        format!("https://{}{PATH}", self.authority)
    }

    fn exchange(&self, request_prefix: &str, response_prefix: &str, number: usize, text: &str) -> String {
        let temp_path = self.file(".request");
        let response_path = self.file(&format!("{response_prefix}.{number}"));
        fs::write(&temp_path, text).unwrap();
        fs::rename(temp_path, self.file(&format!("{request_prefix}.{number}"))).unwrap();
        wait_until("the app responds", || response_path.exists());
        fs::read_to_string(response_path).unwrap()
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // `unshare` has exec'd nova-init, which terminates all of its children.
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.init.id()).unwrap());
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::SIGTERM);
        let _ = self.init.wait();
    }
}
