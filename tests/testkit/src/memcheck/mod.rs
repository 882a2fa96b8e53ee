//! Runs other tests of the current binary again under Valgrind's Memcheck, for the `memcheck` group.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use tempfile::TempDir;

use crate::kernel::without_get_auxv;
use crate::programs::try_run;

/// Names the directory of Valgrind's logs in the repeated tests.
const DIR_VARIABLE: &str = "NOVA_MEMCHECK_DIR";
const ERROR_MARKER: &str = "memcheck-error";
const LIBRARY: &str = "no_sandbox.so";
const SOURCE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/memcheck");

/// The findings of one run.
#[must_use]
pub struct Report {
    /// The logs of the processes that had a memory error or a leak.
    pub errors: String,
}

impl Report {
    #[track_caller]
    pub fn assert_clean(&self) {
        assert!(self.errors.is_empty(), "{}", self.errors);
    }
}

/// Runs the tests that libtest's `args` select under Valgrind. Panics if one fails.
pub fn check_tests(args: &[&str]) -> Report {
    assert_filters_match(args);

    let dir = prepare();
    let mut command = Command::new("env");
    command.args(valgrind(dir.path())).arg(env::current_exe().unwrap());
    run(command.args(args), dir.path())
}

/// Like [`check_tests`], but Valgrind runs the supervisors that the tests start, without their sandbox.
pub fn check_supervisors(args: &[&str]) -> Report {
    assert_filters_match(args);

    let dir = prepare();
    let mut command = Command::new(env::current_exe().unwrap());
    run(command.args(args), dir.path())
}

/// Returns whether one of this module's functions has started this process.
pub fn is_active() -> bool {
    log_dir().is_some()
}

/// Returns the words that precede a supervisor's command line. There are none outside [`check_supervisors`].
pub fn command_prefix() -> Vec<OsString> {
    let Some(dir) = log_dir() else { return Vec::new() };
    let preload = format!("LD_PRELOAD={}", dir.join(LIBRARY).display());
    ["env".into(), preload.into()].into_iter().chain(valgrind(&dir)).collect()
}

/// libtest ignores a name that matches no test.
fn assert_filters_match(args: &[&str]) {
    for filter in args.iter().filter(|arg| !arg.starts_with("--")) {
        let list = Command::new(env::current_exe().unwrap()).args(["--list", "--format=terse", filter]).output();
        assert!(!list.unwrap().stdout.is_empty(), "no test matches {filter:?}");
    }
}

fn log_dir() -> Option<PathBuf> {
    env::var_os(DIR_VARIABLE).map(PathBuf::from)
}

fn prepare() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("logs")).unwrap();

    let args = ["-shared", "-fPIC", "-o", LIBRARY, &format!("{SOURCE_DIR}/no_sandbox.c")];
    try_run(Command::new("cc").args(args).current_dir(dir.path())).unwrap();
    dir
}

fn valgrind(dir: &Path) -> Vec<OsString> {
    let words = [
        "valgrind",
        "--vgdb=no",
        "--fair-sched=yes",
        "--read-inline-info=no",
        // Pointers to nova-alloc's blocks skip a header, so Valgrind calls all live blocks "possibly lost".
        "--leak-check=full",
        "--show-leak-kinds=definite",
        // Tests kill supervisors, so an exit code cannot report errors.
        &format!("--error-markers={ERROR_MARKER}"),
        &format!("--suppressions={SOURCE_DIR}/valgrind.supp"),
        &format!("--log-file={}/logs/%p", dir.display()),
    ];
    words.map(OsString::from).to_vec()
}

fn run(tests: &mut Command, dir: &Path) -> Report {
    tests.arg("--test-threads=1").env(DIR_VARIABLE, dir);

    // rustix would otherwise ask the kernel for the address of the vDSO, which Valgrind has unmapped.
    let mut output = None;
    without_get_auxv(|| output = Some(tests.output().unwrap()));
    let output = output.unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stdout}{}", String::from_utf8_lossy(&output.stderr));

    let paths = fs::read_dir(dir.join("logs")).unwrap().map(|entry| entry.unwrap().path());
    let logs: Vec<_> = paths.map(|path| fs::read_to_string(path).unwrap()).collect();
    assert!(output.status.success(), "the tests failed:\n{}", logs.concat());
    assert!(!stdout.contains(" 0 passed") && !logs.is_empty(), "nothing ran under Valgrind");

    Report { errors: logs.into_iter().filter(|log| log.contains(ERROR_MARKER)).collect() }
}
