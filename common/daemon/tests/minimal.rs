//! The example is a daemon that works: everything that the crate gives, seen from outside.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const CONFIG: &str = "[words]\nfile = \"words\"\n[audit]\nfile = \"log\"\n[admin]\nsocket = \"sock\"\n";

fn minimal(args: &[&str]) -> Command {
    // Beside the folder of this test's own program.
    let test_binary = std::env::current_exe().expect("a path");
    let program: PathBuf = test_binary.parent().and_then(Path::parent).expect("a folder").join("examples/minimal");
    let mut command = Command::new(program);
    command.args(args);
    command
}

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

#[test]
fn runs_minimal_example_end_to_end() {
    let dir = tempfile::tempdir().expect("a folder");
    let path_of = |name: &str| dir.path().join(name).display().to_string();
    let (config, socket) = (path_of("config.toml"), path_of("sock"));
    fs::write(&config, CONFIG.replace("words]", "wrods]").replace("\"log\"", "7")).expect("written");
    let checked = minimal(&["check", "--config", &config]).output().expect("it runs");
    assert_eq!(checked.status.code(), Some(2));
    for diagnostic in ["did you mean words?", "words: is missing", "4:8: audit.file: 7 is not a text"] {
        assert!(combined_output(&checked).contains(diagnostic), "{diagnostic}: {}", combined_output(&checked));
    }
    fs::write(&config, CONFIG).expect("written");
    fs::write(path_of("words"), "hello\n").expect("written");
    let mut daemon = minimal(&["run", "--config", &config]).spawn().expect("it runs");
    let query = |word: &str| minimal(&["ask", "--socket", &socket, word]).output().expect("it runs");
    wait_until("it answers", || query("hello").status.success());
    let denied = query("goodbye");
    assert!(combined_output(&denied).contains("add it to the file of words"), "{}", combined_output(&denied));
    fs::write(path_of("words"), "goodbye\n").expect("written");
    wait_until("the file is followed", || query("goodbye").status.success());
    let ready = minimal(&["ready", "--json", "--socket", &socket]).output().expect("it runs");
    assert!(combined_output(&ready).contains("\"ready\":true"), "{}", combined_output(&ready));
    kill(Pid::from_raw(daemon.id().try_into().expect("a pid")), Signal::SIGTERM).expect("it runs");
    assert!(daemon.wait().expect("it ends").success());
    let log = fs::read_to_string(path_of("log")).expect("a log");
    assert!(log.contains("{\"allowed\":false,\"word\":\"goodbye\"}\n") && !Path::new(&socket).exists(), "{log}");
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
