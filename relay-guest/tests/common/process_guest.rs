//! Runs a real `nova-init` as a process guest in its own user and network namespaces.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nova_testkit::free_port;
use nova_testkit::programs::stdout_stderr;
use serde_json::{Value, json};
use tempfile::TempDir;

pub(crate) const INIT: &str = env!("CARGO_BIN_EXE_nova-init");
/// Environment variable that is set when the test binary is re-executed as the guest's app.
pub(crate) const APP_ENV: &str = "NOVA_TEST_APP";

pub(crate) struct ProcessGuest {
    pub(crate) config: Value,
    /// Mode of the configuration file.
    pub(crate) config_mode: u32,
    dir: TempDir,
}

impl ProcessGuest {
    /// Creates a guest without an app.
    pub(crate) fn service() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = json!({
            "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
            "link": {"unix": {"dir": dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
            "proxy_port": free_port(), "relay": env!("CARGO_BIN_EXE_nova-relay"), "ready_timeout_s": 60,
        });
        Self { config, config_mode: 0o600, dir }
    }

    /// Creates a guest whose app is a shell script. `$DIR` is the guest's directory.
    pub(crate) fn shell(script: &str) -> Self {
        let mut guest = Self::service();
        guest.config["command"] = json!(["/bin/sh", "-c", script]);
        guest.config["env"] = json!({"DIR": guest.dir.path()});
        guest
    }

    /// Makes the running test the guest's app, with [`APP_ENV`] set.
    pub(crate) fn use_test_as_app(&mut self) {
        // libtest names the test's thread after the test.
        let test_binary = std::env::current_exe().unwrap();
        let thread = std::thread::current();
        let test = thread.name().unwrap();
        self.config["command"] = json!([test_binary, "--exact", test, "--include-ignored", "--nocapture"]);
        self.config["env"][APP_ENV] = json!("1");
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn start(&self) -> Child {
        self.start_under(&["unshare", "-Urn"])
    }

    /// Runs the guest and returns its stdout and stderr. Panics unless it exits with `code`.
    #[track_caller]
    pub(crate) fn expect_exit(&self, code: i32) -> (String, String) {
        expect_exit(self.start(), code)
    }

    /// Appends the `nova-init` command line to `wrapper`, which must create the namespaces, and starts it.
    pub(crate) fn start_under(&self, wrapper: &[&str]) -> Child {
        let file = self.path("guest.json");
        fs::write(&file, self.config.to_string()).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(self.config_mode)).unwrap();
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).args([INIT, "--config"]).arg(file);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect(wrapper[0])
    }
}

/// Waits for `child` and returns its stdout and stderr. Panics unless it exits with `code`.
#[track_caller]
pub(crate) fn expect_exit(child: Child, code: i32) -> (String, String) {
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    stdout_stderr(&output)
}
