//! nova-init as a service of a guest whose programs somebody else starts: no app, and a configuration that is pushed once.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_proto::push::{ANSWER_HEAD_LEN, Answer, MAX, encode_head};
use nova_relay::init::config::GuestConfig;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{PATIENCE, eventually, free_port};

struct Service {
    dir: TempDir,
    init: Option<Child>,
}

impl Service {
    /// Waits for its configuration.
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("dir");
        let init = Command::new("unshare")
            .args(["-Urn", env!("CARGO_BIN_EXE_nova-init"), "--config"])
            .arg(format!("unix:{}", dir.path().join("push").display()))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("unshare must start");
        let service = Self { dir, init: Some(init) };
        eventually("it waits for its configuration", || UnixStream::connect(service.path("push")).ok());
        service
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn pid(&self) -> u32 {
        self.init.as_ref().expect("runs").id()
    }

    fn config(&self) -> Value {
        json!({
            "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
            "link": {"unix": {"dir": self.dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
            "proxy_port": free_port(), "ingress": [{"tcp": 8080}], "relay": env!("CARGO_BIN_EXE_nova-relay"),
            "ready_timeout_s": 60,
        })
    }

    fn dial(&self) -> UnixStream {
        let stream = UnixStream::connect(self.path("push")).expect("it listens");
        // Longer than any answer takes.
        stream.set_read_timeout(Some(PATIENCE * 2)).expect("timeout");
        stream
    }

    fn push(&self, config: &Value) -> Answer {
        let (mut stream, text) = (self.dial(), config.to_string());
        stream.write_all(&encode_head(text.len()).expect("it fits")).expect("head");
        stream.write_all(text.as_bytes()).expect("text");
        answer(stream)
    }

    fn relay(&self) -> Option<u32> {
        let pid = self.pid();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
        children.split_whitespace().next()?.parse().ok()
    }

    fn end(mut self) -> Output {
        self.init.take().expect("runs").wait_with_output().expect("output")
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if let Some(init) = &mut self.init {
            // On this signal it takes its relay along.
            let _ = kill(Pid::from_raw(init.id().cast_signed()), Signal::SIGTERM);
            let _ = init.wait();
        }
    }
}

fn answer(mut stream: UnixStream) -> Answer {
    let mut head = [0; ANSWER_HEAD_LEN];
    stream.read_exact(&mut head).expect("an answer");
    let head = Answer::parse_head(head).expect("an answer");
    let mut text = vec![0; head.text_len];
    stream.read_exact(&mut text).expect("its text");
    head.with_text(&text)
}

fn refusal(answer: Answer) -> String {
    match answer {
        Answer::Refused(why) => why,
        other => unreachable!("{other:?}"),
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_first_configuration_is_served_and_the_second_pusher_learns_that_he_was_not_the_first() {
    let service = Service::start();
    assert_eq!(service.push(&service.config()), Answer::Ready);
    assert!(service.path("guest_15080").exists(), "the relay listens before anybody hears that it is ready");
    let own = json!({"workload": "somebody-else"});
    assert_eq!(service.push(&own), Answer::Taken);
    assert_eq!(service.push(&service.config()), Answer::Taken);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_connection_without_a_byte_and_one_that_is_cut_are_no_configuration() {
    let service = Service::start();
    drop(service.dial());
    let mut cut = service.dial();
    cut.write_all(&encode_head(1000).expect("it fits")).expect("head");
    cut.write_all(b"{\"workload\":").expect("a part");
    drop(cut);
    assert_eq!(service.push(&service.config()), Answer::Ready);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_mistake_comes_back_as_text_and_the_next_configuration_may_be_right() {
    let service = Service::start();
    let mut config = service.config();
    config["boot_token"] = json!("short");
    config["relay_uid"] = json!(0);
    assert!(refusal(service.push(&config)).contains("boot_token must be 32 hex digits"));
    config["boot_token"] = json!("a5".repeat(16));
    assert!(refusal(service.push(&config)).contains("relay_uid is 0"));
    let mut first = service.config();
    first["is_guest_init"] = json!(true);
    first["command"] = json!(["/bin/true"]);
    first["relay_uid"] = json!(1);
    first["app_uid"] = json!(2);
    assert!(refusal(service.push(&first)).contains("is_guest_init is true"));
    assert_eq!(service.push(&service.config()), Answer::Ready);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_configuration_that_is_too_long_is_refused_before_it_is_read() {
    let service = Service::start();
    let mut stream = service.dial();
    let length = u32::try_from(MAX + 1).expect("a length");
    stream.write_all(&length.to_be_bytes()).expect("head");
    assert!(refusal(answer(stream)).contains("1 to 1048576 bytes"));
    assert_eq!(service.push(&service.config()), Answer::Ready);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_service_ends_with_its_relay() {
    let service = Service::start();
    assert_eq!(service.push(&service.config()), Answer::Ready);
    let relay = eventually("the relay runs", || service.relay());
    kill(Pid::from_raw(relay.cast_signed()), Signal::SIGKILL).expect("kill");
    let output = service.end();
    assert_eq!(output.status.code(), Some(70), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("relay ended with code 137"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_service_that_is_told_to_stop_ends_well_and_takes_its_relay_along() {
    let service = Service::start();
    assert_eq!(service.push(&service.config()), Answer::Ready);
    let relay = eventually("the relay runs", || service.relay());
    kill(Pid::from_raw(service.pid().cast_signed()), Signal::SIGTERM).expect("kill");
    let output = service.end();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(!PathBuf::from(format!("/proc/{relay}")).exists(), "the relay outlived it");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_relay_that_is_not_ready_in_the_configured_time_is_told_and_ends_the_guest() {
    let service = Service::start();
    let slow = service.path("slow");
    // By a program of its own: a file that this process has open for writing could not be started.
    let write = "printf '#!/bin/sh\\nexec sleep 1000\\n' > \"$0\" && chmod 755 \"$0\"";
    assert!(Command::new("sh").args(["-c", write]).arg(&slow).status().expect("sh").success());
    let mut config = service.config();
    config["relay"] = json!(slow);
    config["ready_timeout_s"] = json!(1);
    let why = refusal(service.push(&config));
    assert!(why.contains("the relay was not ready within 1 s"), "{why}");
    assert_eq!(service.end().status.code(), Some(78));
}

#[test]
fn the_configuration_of_the_document_is_that_of_a_service() {
    let document = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("docs").join("kata.md");
    let text = fs::read_to_string(&document).expect("the document");
    let example = text.split("```json\n").nth(1).and_then(|rest| rest.split("```").next()).expect("an example");
    let config = GuestConfig::parse(example.as_bytes(), &document).expect("valid");
    assert!(config.is_service() && config.powers_off());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_token_is_in_no_command_line_and_no_environment() {
    let service = Service::start();
    assert_eq!(service.push(&service.config()), Answer::Ready);
    let relay = eventually("the relay runs", || service.relay());
    for pid in [service.pid(), relay] {
        for file in ["cmdline", "environ"] {
            // The relay's environment is closed even to us.
            let text = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            assert!(!String::from_utf8_lossy(&text).contains("a5a5a5"), "{file} of {pid}");
        }
    }
    let files = fs::read_dir(service.dir.path()).expect("a folder").flatten();
    let written: Vec<_> = files.filter(|file| file.file_type().is_ok_and(|kind| kind.is_file())).collect();
    assert!(written.is_empty(), "nothing is written: {written:?}");
}
