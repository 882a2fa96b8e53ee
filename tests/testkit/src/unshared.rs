//! A test that needs a network or mounts of its own runs itself again in fresh namespaces.

use std::any::type_name_of_val;
use std::process::{Command, Output};

use crate::programs::installed;

/// Set in the copy of the test that runs inside, to the test's name.
pub const CHILD_ENV: &str = "NOVA_TEST_INSIDE";

/// Runs the rest of the test, which names itself, in fresh user and network namespaces; `false` in the copy that only started it.
pub fn enter_netns<T: Fn()>(test: &T) -> bool {
    enter_netns_with(test, "true")
}

/// As [`inside`], where a shell first does `prepare`.
pub fn enter_netns_with<T: Fn()>(test: &T, prepare: &str) -> bool {
    reexec(test, prepare, "-Urn")
}

/// As [`inside`], with mounts of its own instead of a network.
pub fn enter_mountns<T: Fn()>(test: &T) -> bool {
    reexec(test, "true", "-Urm")
}

/// Like [`inside`], but creates only a user namespace.
pub fn enter_userns<T: Fn()>(test: &T) -> bool {
    reexec(test, "true", "-Ur")
}

/// Re-executes `test` under `unshare`. Panics unless the child runs exactly that test and passes.
fn reexec<T: Fn()>(test: &T, prepare: &str, namespaces: &str) -> bool {
    // As the test's binary calls it: the first part is that of the crate.
    let test = type_name_of_val(test).split_once("::").map_or("", |(_, name)| name);
    if std::env::var(CHILD_ENV).as_deref() == Ok(test) {
        return true;
    }
    let script = format!("{prepare} && exec unshare {namespaces} -- \"$@\"");
    let test_binary = std::env::current_exe().expect("the test binary");
    let output = Command::new("sh")
        .args(["-c", &script, "sh"])
        .arg(test_binary)
        .args(["--exact", test, "--include-ignored", "--nocapture", "--test-threads=1"])
        .env(CHILD_ENV, test)
        .output()
        .expect("sh runs");
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && text.contains(" 1 passed"), "test failed under `unshare {namespaces}`:\n{text}");
    false
}

/// The same, with the loopback interface up.
pub fn enter_netns_with_loopback<T: Fn()>(test: &T) -> bool {
    let is_child = enter_netns(test);
    if is_child {
        ip("link set lo up");
    }
    is_child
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
