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
    let own = std::env::current_exe().expect("a path");
    let program: PathBuf = own.parent().and_then(Path::parent).expect("a folder").join("examples/minimal");
    let mut command = Command::new(program);
    command.args(args);
    command
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

#[test]
fn a_daemon_needs_little_of_its_own() {
    let dir = tempfile::tempdir().expect("a folder");
    let at = |name: &str| dir.path().join(name).display().to_string();
    let (config, socket) = (at("config.toml"), at("sock"));
    fs::write(&config, CONFIG.replace("words]", "wrods]").replace("\"log\"", "7")).expect("written");
    let checked = minimal(&["check", "--config", &config]).output().expect("it runs");
    assert_eq!(checked.status.code(), Some(2));
    for mistake in ["did you mean words?", "words: is missing", "4:8: audit.file: 7 is not a text"] {
        assert!(text(&checked).contains(mistake), "{mistake}: {}", text(&checked));
    }
    fs::write(&config, CONFIG).expect("written");
    fs::write(at("words"), "hello\n").expect("written");
    let mut running = minimal(&["run", "--config", &config]).spawn().expect("it runs");
    let ask = |word: &str| minimal(&["ask", "--socket", &socket, word]).output().expect("it runs");
    until("it answers", || ask("hello").status.success());
    let refused = ask("goodbye");
    assert!(text(&refused).contains("add it to the file of words"), "{}", text(&refused));
    fs::write(at("words"), "goodbye\n").expect("written");
    until("the file is followed", || ask("goodbye").status.success());
    let ready = minimal(&["ready", "--json", "--socket", &socket]).output().expect("it runs");
    assert!(text(&ready).contains("\"ready\":true"), "{}", text(&ready));
    kill(Pid::from_raw(running.id().try_into().expect("a pid")), Signal::SIGTERM).expect("it runs");
    assert!(running.wait().expect("it ends").success());
    let log = fs::read_to_string(at("log")).expect("a log");
    assert!(log.contains("{\"allowed\":false,\"word\":\"goodbye\"}\n") && !Path::new(&socket).exists(), "{log}");
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
