//! CLI file handling: only regular files are read or replaced, and no command blocks on a FIFO.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use crate::cli_support::{assert_error, assert_success, build, exit_code, fixture, run_line, verify};

fn create_fifo(dir: &Path, name: &str) -> PathBuf {
    let path = dir.join(name);
    nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR).unwrap();
    path
}

fn is_fifo(path: &Path) -> bool {
    path.symlink_metadata().unwrap().file_type().is_fifo()
}

/// Every command that writes a file, up to but excluding the output path.
const WRITE_COMMANDS: [&str; 5] = [
    "compile --rules rules.yaml --workloads endpoints.yaml --node node-1 -o",
    "bundle build --rules rules.yaml --workloads endpoints.yaml --node node-1 --key key.pem --key-id k1 -o",
    "import map.json --tenant t -o",
    "bundle sign in --key key.pem --key-id k1 -o",
    "keygen -o other.pem --force --key-id k9 --public",
];

fn write_fixture() -> tempfile::TempDir {
    let dir = fixture();
    std::fs::write(dir.path().join("map.json"), r#"{"a":["b"]}"#).unwrap();
    std::fs::create_dir(dir.path().join("in")).unwrap();
    std::fs::write(dir.path().join("in/.manifest"), r#"{"revision":"r","roots":["nova"]}"#).unwrap();
    dir
}

#[test]
fn never_replaces_fifo_or_symlink() {
    let dir = write_fixture();
    let root = dir.path();
    let path = create_fifo(root, "out");
    for command in WRITE_COMMANDS {
        // `keygen` first reads the existing public key file, which must be a regular file.
        let expected = if command.starts_with("keygen") { "not a regular file" } else { "has no reader" };
        assert_error(&run_line(root, &format!("{command} out")), expected);
        assert!(is_fifo(&path), "{command}");
    }

    for command in &WRITE_COMMANDS[..4] {
        let mut reader = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(&path).unwrap();
        assert_eq!(exit_code(&run_line(root, &format!("{command} out"))), Some(0), "{command}");
        let mut content = Vec::new();
        reader.read_to_end(&mut content).unwrap();
        assert!(!content.is_empty() && is_fifo(&path), "{command}");
    }

    let output = run_line(root, "keygen --public keys.json --force --key-id k2 -o out");
    assert!(exit_code(&output) == Some(1) && is_fifo(&path), "{output:?}");

    for (link, target, expected) in [("to-file", "b.tar.gz", Some(0)), ("to-nothing", "none", Some(1))] {
        std::os::unix::fs::symlink(target, root.join(link)).unwrap();
        assert_eq!(exit_code(&build(root, link)), expected, "{link}");
        assert!(root.join(link).is_symlink(), "{link}");
    }

    assert!(!root.join("none").exists());
    assert_eq!(exit_code(&build(root, "in")), Some(1), "output path is a directory");
}

#[test]
fn writes_only_payload_to_stdout() {
    let dir = write_fixture();
    let root = dir.path();
    for command in WRITE_COMMANDS {
        let output = run_line(root, &format!("{command} -"));
        assert!(exit_code(&output) == Some(0) && !output.stdout.is_empty(), "{command}: {output:?}");
        // `/dev/stdout` is the test's pipe here, and must be written to rather than replaced.
        if !command.starts_with("keygen") {
            let output = run_line(root, &format!("{command} /dev/stdout"));
            assert!(exit_code(&output) == Some(0) && !output.stdout.is_empty(), "{command}: {output:?}");
        }
    }

    let bundle = run_line(root, &format!("{} -", WRITE_COMMANDS[1]));
    std::fs::write(root.join("s.tar.gz"), &bundle.stdout).unwrap();
    assert_success(&verify(root, "s.tar.gz", "--scope node-1"));

    let rejected = run_line(root, "keygen -o - --public keys.json --key-id k2");
    assert!(exit_code(&rejected) == Some(1) && rejected.stdout.is_empty(), "{rejected:?}");
    assert!(!root.join("-").exists());
}

#[test]
fn rejects_non_regular_input_files() {
    let dir = fixture();
    let root = dir.path();
    create_fifo(root, "in");

    for bad in ["in", "/dev/zero", "."] {
        for command in [
            // A directory is valid as --rules and as --workloads.
            format!("lint --rules {} --workloads endpoints.yaml", bad.replace('.', "in")),
            format!("lint --rules rules.yaml --workloads {}", bad.replace('.', "in")),
            format!("bundle verify {bad} --keys keys.json"),
            format!("bundle verify b.tar.gz --keys {bad}"),
            format!("bundle inspect {bad}"),
            format!("bundle build --rules rules.yaml --workloads endpoints.yaml --node n --key {bad} --key-id k1 -o n"),
            format!("decide --bundle {bad} --pair x"),
            format!("decide --bundle b.tar.gz --input {bad}"),
            format!("import {bad} --tenant t"),
            format!("review --live rules.yaml --next rules.yaml --approvers {bad}"),
            format!("approve --held {bad} --key key.pem --key-id k1 -o n"),
        ] {
            assert_error(&run_line(root, &command), "not a regular file");
        }

        let rules = std::fs::read_to_string(root.join("rules.yaml")).unwrap();
        std::fs::write(root.join("bad.yaml"), rules.replace("partner-ca.pem", bad)).unwrap();
        let output = run_line(root, "lint --rules bad.yaml --workloads endpoints.yaml");
        let message = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(exit_code(&output) == Some(3) && message.contains("not a regular file"), "{output:?}");
    }
}

#[test]
fn sign_rejects_non_bundle_files() {
    let dir = write_fixture();
    let root = dir.path();
    let sign = || run_line(root, "bundle sign in --key key.pem --key-id k1 -o s");
    for (file, content, expected) in [
        ("key.pem", "x", "key.pem is not a bundle file"),
        ("notes.txt", "x", "notes.txt is not a bundle file"),
        ("data.json", r#"{"other":1}"#, "in: "),
        ("a.rego", "package other\n", "in: "),
    ] {
        std::fs::write(root.join("in").join(file), content).unwrap();
        assert_error(&sign(), expected);
        std::fs::remove_file(root.join("in").join(file)).unwrap();
    }

    std::fs::remove_file(root.join("in/.manifest")).unwrap();
    assert_error(&sign(), "no .manifest");
    assert!(!root.join("s").exists());
}
