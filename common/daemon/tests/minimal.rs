//! End-to-end test of the `minimal` example daemon, which exercises the crate's public API.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::programs::combined_output;
use nova_testkit::{profile_dir, wait_until};

const CONFIG: &str = "[words]\nfile = \"words\"\n[audit]\nfile = \"log\"\n[admin]\nsocket = \"sock\"\n";

fn minimal(args: &[&str]) -> Command {
    let mut command = Command::new(profile_dir().join("examples/minimal"));
    command.args(args);
    command
}

#[test]
fn runs_minimal_example_end_to_end() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name).display().to_string();
    let config = path_of("config.toml");
    let socket = path_of("sock");
    fs::write(&config, CONFIG.replace("words]", "wrods]").replace("\"log\"", "7")).unwrap();
    let checked = minimal(&["check", "--config", &config]).output().unwrap();
    assert_eq!(checked.status.code(), Some(2));

    for diagnostic in ["did you mean words?", "words: is missing", "4:8: audit.file: 7 is not a string"] {
        assert!(combined_output(&checked).contains(diagnostic), "{diagnostic}: {}", combined_output(&checked));
    }

    fs::write(&config, CONFIG).unwrap();
    fs::write(path_of("words"), "hello\n").unwrap();
    let mut daemon = minimal(&["run", "--config", &config]).spawn().unwrap();
    let query = |word: &str| minimal(&["ask", "--socket", &socket, word]).output().unwrap();
    wait_until("daemon responds", || query("hello").status.success());
    let denied = query("goodbye");
    assert!(combined_output(&denied).contains("add it to the allowlist file"), "{}", combined_output(&denied));

    fs::write(path_of("words"), "goodbye\n").unwrap();
    wait_until("allowlist is reloaded", || query("goodbye").status.success());
    let ready = minimal(&["ready", "--json", "--socket", &socket]).output().unwrap();
    assert!(combined_output(&ready).contains("\"ready\":true"), "{}", combined_output(&ready));

    kill(Pid::from_raw(daemon.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    assert!(daemon.wait().unwrap().success());

    let log = fs::read_to_string(path_of("log")).unwrap();
    assert!(log.contains("{\"allowed\":false,\"word\":\"goodbye\"}\n") && !Path::new(&socket).exists(), "{log}");
}
