//! Helpers for the CLI tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

/// Returns the path of a file in `tests/data`.
pub(crate) fn data_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)
}

/// Runs `nova-policy` in `dir`.
pub(crate) fn run(dir: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-policy"));
    command.current_dir(dir).args(args).output().unwrap()
}

/// Parses stdout as JSON. On failure, returns the whole output as a string so that assertions show it.
pub(crate) fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| Value::String(format!("{output:?}")))
}

pub(crate) fn exit_code(output: &Output) -> Option<i32> {
    output.status.code()
}

#[track_caller]
pub(crate) fn assert_success(output: &Output) {
    assert_eq!(exit_code(output), Some(0), "{output:?}");
}

/// Asserts that the command exited with 1 and printed `message` to stderr.
#[track_caller]
pub(crate) fn assert_error(output: &Output, message: &str) {
    let has_message = String::from_utf8_lossy(&output.stderr).contains(message);
    assert!(exit_code(output) == Some(1) && has_message, "expected an error with {message:?}: {output:?}");
}

/// Asserts the exit code and one field of the JSON output, given as a JSON pointer.
#[track_caller]
pub(crate) fn assert_field(output: &Output, code: i32, pointer: &str, expected: impl Into<Value>) {
    assert_eq!((exit_code(output), json(output).pointer(pointer)), (Some(code), Some(&expected.into())), "{output:?}");
}

/// Asserts that the command exited with 2 and reported `reason`.
#[track_caller]
pub(crate) fn assert_rejected(output: &Output, reason: &str) {
    assert_field(output, 2, "/reason", reason);
}

/// Creates a directory with rules, workloads, a signing key and a bundle for node-1.
pub(crate) fn fixture() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (from, to) in [
        ("decision-rules.yaml", "rules.yaml"),
        ("decision-workloads.yaml", "endpoints.yaml"),
        ("partner-ca.pem", "partner-ca.pem"),
    ] {
        std::fs::copy(data_path(from), dir.path().join(to)).expect(from);
    }

    assert_success(&run_line(dir.path(), "keygen -o key.pem --public keys.json --key-id k1"));
    assert_success(&build(dir.path(), "b.tar.gz"));
    dir
}

/// Builds a bundle from the rules in `dir`.
pub(crate) fn build(dir: &Path, output: &str) -> Output {
    let args = "bundle build --rules rules.yaml --workloads endpoints.yaml --node node-1 --key key.pem --key-id k1 -o";
    run(dir, &args.split(' ').chain([output]).collect::<Vec<_>>())
}

/// Verifies a bundle against the keys in `dir`.
pub(crate) fn verify(dir: &Path, file: &str, extra_args: &str) -> Output {
    run_line(dir, &format!("bundle verify {file} --keys keys.json --key-id k1 {extra_args}"))
}

/// Runs `nova-policy` with whitespace-separated arguments.
pub(crate) fn run_line(dir: &Path, args: &str) -> Output {
    run(dir, &args.split_whitespace().collect::<Vec<_>>())
}
