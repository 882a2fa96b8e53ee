//! Tests `nova-init` in service mode, where another runtime starts the app and the configuration is pushed once over a
//! socket.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_proto::push::{MAX_CONFIG_LEN, PushResponse, RESPONSE_HEADER_LEN, encode_header};
use nova_relay::init::config;
use nova_testkit::programs::write_script;
use nova_testkit::{TIMEOUT, wait_for, workspace_root};
use serde_json::{Value, json};

use crate::common::process_guest::{INIT, ProcessGuest, expect_exit};
use crate::common::{read_exact, send_signal};

struct Service {
    guest: ProcessGuest,
    init: Option<Child>,
}

impl Service {
    /// Starts `nova-init` and waits until it listens for a configuration.
    fn start() -> Self {
        let mut guest = ProcessGuest::service();
        guest.config["ingress"] = json!([{"tcp": 8080}]);

        let init = Command::new("unshare")
            .args(["-Urn", INIT, "--config"])
            .arg(format!("unix:{}", guest.path("push").display()))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to run unshare");

        let service = Self { guest, init: Some(init) };
        wait_for("the push socket to accept connections", || UnixStream::connect(service.guest.path("push")).ok());
        service
    }

    fn pid(&self) -> u32 {
        self.init.as_ref().unwrap().id()
    }

    fn dial(&self) -> UnixStream {
        let stream = UnixStream::connect(self.guest.path("push")).unwrap();
        // Longer than the configured `ready_timeout_s`.
        stream.set_read_timeout(Some(TIMEOUT * 2)).unwrap();
        stream
    }

    fn push(&self, config: &Value) -> PushResponse {
        let mut stream = self.dial();
        let text = config.to_string();
        stream.write_all(&encode_header(text.len()).unwrap()).unwrap();
        stream.write_all(text.as_bytes()).unwrap();
        read_response(stream)
    }

    #[track_caller]
    fn configure(&self) {
        assert_eq!(self.push(&self.guest.config), PushResponse::Ready);
    }

    fn relay_pid(&self) -> Option<u32> {
        let pid = self.pid();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
        children.split_whitespace().next()?.parse().ok()
    }

    /// Returns the stderr of `nova-init`. Panics unless it exits with `code`.
    #[track_caller]
    fn expect_exit(mut self, code: i32) -> String {
        expect_exit(self.init.take().unwrap(), code).1
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if let Some(init) = &mut self.init {
            // Unlike SIGKILL, SIGTERM also stops the relay.
            let _ = kill(Pid::from_raw(init.id().cast_signed()), Signal::SIGTERM);
            let _ = init.wait();
        }
    }
}

fn read_response(stream: UnixStream) -> PushResponse {
    let head = PushResponse::parse_header(read_exact(&stream, RESPONSE_HEADER_LEN).try_into().unwrap()).unwrap();
    head.with_text(&read_exact(&stream, head.text_len))
}

fn rejection_message(response: PushResponse) -> String {
    match response {
        PushResponse::Rejected(message) => message,
        other => unreachable!("{other:?}"),
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn accepts_only_first_config() {
    let service = Service::start();
    service.configure();
    assert!(service.guest.path("guest_15080").exists(), "the relay should listen before readiness is reported");
    let other_config = json!({"workload": "other"});
    assert_eq!(service.push(&other_config), PushResponse::AlreadyConfigured);
    assert_eq!(service.push(&service.guest.config), PushResponse::AlreadyConfigured);
}

#[test]
#[ignore = "needs user namespaces"]
fn ignores_empty_and_truncated_pushes() {
    let service = Service::start();
    drop(service.dial());
    let mut truncated = service.dial();
    truncated.write_all(&encode_header(1000).unwrap()).unwrap();
    truncated.write_all(b"{\"workload\":").unwrap();
    drop(truncated);
    service.configure();
}

#[test]
#[ignore = "needs user namespaces"]
fn accepts_retry_after_invalid_config() {
    let service = Service::start();
    let mut config = service.guest.config.clone();
    config["boot_token"] = json!("short");
    config["relay_uid"] = json!(0);
    assert!(rejection_message(service.push(&config)).contains("boot_token must be 32 hex digits"));

    config["boot_token"] = json!("a5".repeat(16));
    assert!(rejection_message(service.push(&config)).contains("relay_uid is 0"));

    let mut guest_init = service.guest.config.clone();
    guest_init["is_guest_init"] = json!(true);
    guest_init["command"] = json!(["/bin/true"]);
    guest_init["relay_uid"] = json!(1);
    guest_init["app_uid"] = json!(2);
    assert!(rejection_message(service.push(&guest_init)).contains("is_guest_init must be false"));
    service.configure();
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_oversized_config_by_header() {
    let service = Service::start();
    let mut stream = service.dial();
    let length = u32::try_from(MAX_CONFIG_LEN + 1).unwrap();
    stream.write_all(&length.to_be_bytes()).unwrap();
    assert!(rejection_message(read_response(stream)).contains("1 to 1048576 bytes"));
    service.configure();
}

#[test]
#[ignore = "needs user namespaces"]
fn exits_when_relay_dies() {
    let service = Service::start();
    service.configure();
    let relay = wait_for("the relay to start", || service.relay_pid());
    send_signal(relay, Signal::SIGKILL);
    let stderr = service.expect_exit(70);
    assert!(stderr.contains("relay exited with code 137"), "{stderr}");
}

#[test]
#[ignore = "needs user namespaces"]
fn stops_relay_and_exits_on_sigterm() {
    let service = Service::start();
    service.configure();
    let relay = wait_for("the relay to start", || service.relay_pid());
    send_signal(service.pid(), Signal::SIGTERM);
    service.expect_exit(0);
    assert!(!PathBuf::from(format!("/proc/{relay}")).exists(), "the relay outlived nova-init");
}

#[test]
#[ignore = "needs user namespaces"]
fn exits_on_relay_ready_timeout() {
    let service = Service::start();
    let slow_relay = service.guest.path("slow");
    write_script(&slow_relay, "#!/bin/sh\nexec sleep 1000\n");
    let mut config = service.guest.config.clone();
    config["relay"] = json!(slow_relay);
    config["ready_timeout_s"] = json!(1);
    let message = rejection_message(service.push(&config));
    assert!(message.contains("the relay was not ready within 1 s"), "{message}");
    service.expect_exit(78);
}

#[test]
fn documented_kata_config_is_service() {
    let document = workspace_root().join("docs/node/kata.md");
    let text = fs::read_to_string(&document).unwrap();
    let example = text.split("```json\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    let config = config::parse(example.as_bytes(), &document).unwrap();
    assert!(config.is_service() && config.powers_off());
}

#[test]
#[ignore = "needs user namespaces"]
fn does_not_leak_boot_token() {
    let service = Service::start();
    service.configure();

    let relay = wait_for("the relay to start", || service.relay_pid());
    for pid in [service.pid(), relay] {
        for file in ["cmdline", "environ"] {
            // The relay's environment may be unreadable even for this process.
            let text = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            assert!(!String::from_utf8_lossy(&text).contains("a5a5a5"), "{file} of {pid}");
        }
    }

    let files = fs::read_dir(service.guest.path("")).unwrap().flatten();
    let written: Vec<_> = files.filter(|file| file.file_type().is_ok_and(|kind| kind.is_file())).collect();
    assert!(written.is_empty(), "no files should be written: {written:?}");
}
