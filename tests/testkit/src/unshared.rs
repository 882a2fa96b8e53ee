//! A test that needs a network or mounts of its own runs itself again in fresh namespaces.

use std::any::type_name_of_val;
use std::process::{Command, Output};

use crate::programs::installed;

/// Set in the copy of the test that runs inside, to the test's name.
pub const INSIDE: &str = "NOVA_TEST_INSIDE";

/// Runs the rest of the test, which names itself, in fresh user and network namespaces; `false` in the copy that only started it.
pub fn inside<T: Fn()>(test: &T) -> bool {
    inside_with(test, "true")
}

/// As [`inside`], where a shell first does `prepare`.
pub fn inside_with<T: Fn()>(test: &T, prepare: &str) -> bool {
    again(test, prepare, "-Urn")
}

/// As [`inside`], with mounts of its own instead of a network.
pub fn inside_with_mounts<T: Fn()>(test: &T) -> bool {
    again(test, "true", "-Urm")
}

/// Like [`inside`], but creates only a user namespace.
pub fn inside_user_namespace<T: Fn()>(test: &T) -> bool {
    again(test, "true", "-Ur")
}

/// Re-executes `test` under `unshare`. Panics unless the child runs exactly that test and passes.
fn again<T: Fn()>(test: &T, prepare: &str, namespaces: &str) -> bool {
    // As the test's binary calls it: the first part is that of the crate.
    let test = type_name_of_val(test).split_once("::").map_or("", |(_, name)| name);
    if std::env::var(INSIDE).as_deref() == Ok(test) {
        return true;
    }
    let prepared = format!("{prepare} && exec unshare {namespaces} -- \"$@\"");
    let myself = std::env::current_exe().expect("the test binary");
    let output = Command::new("sh")
        .args(["-c", &prepared, "sh"])
        .arg(myself)
        .args(["--exact", test, "--include-ignored", "--nocapture", "--test-threads=1"])
        .env(INSIDE, test)
        .output()
        .expect("sh runs");
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && text.contains(" 1 passed"), "test failed under `unshare {namespaces}`:\n{text}");
    false
}

/// The same, with the loopback interface up.
pub fn inside_with_loopback<T: Fn()>(test: &T) -> bool {
    let is_inside = inside(test);
    if is_inside {
        ip("link set lo up");
    }
    is_inside
}

/// Runs `ip` in the namespace.
pub fn ip(args: &str) {
    let output = run("ip", &args.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Runs a program to its end.
pub fn run(program: &str, args: &[&str]) -> Output {
    Command::new(installed(program)).args(args).output().unwrap_or_else(|error| panic!("{program}: {error}"))
}
