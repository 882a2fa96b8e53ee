//! Re-executes a test in fresh namespaces when it needs its own network or mounts.

use std::any::type_name_of_val;
use std::process::{Command, Output};

use crate::programs::{combined_output, installed};

/// Environment variable that holds the test's name in the re-executed child.
pub const CHILD_ENV: &str = "NOVA_TEST_INSIDE";
/// The `unshare` arguments of [`enter_own_host`]. The shell is PID 1, and reaps orphans.
pub const OWN_HOST: &str = r#"--net --mount --pid --mount-proc --kill-child sh -c '"$@"; exit $?' sh"#;

/// Re-executes `test` in fresh user and network namespaces. Returns `true` in the child, which should run the test
/// body, and `false` in the parent.
pub fn enter_netns<T: Fn()>(test: &T) -> bool {
    enter_netns_with(test, "true")
}

/// Like [`enter_netns`], but runs the shell command `prepare` before unsharing.
pub fn enter_netns_with<T: Fn()>(test: &T, prepare: &str) -> bool {
    reexec(test, prepare, "-Urn")
}

/// Like [`enter_netns`], but unshares the mount namespace instead of the network namespace.
pub fn enter_mountns<T: Fn()>(test: &T) -> bool {
    reexec(test, "true", "-Urm")
}

/// Like [`enter_netns`], but creates only a user namespace.
pub fn enter_userns<T: Fn()>(test: &T) -> bool {
    reexec(test, "true", "-Ur")
}

/// Like [`enter_netns`], but stays the real root and also unshares the mount and PID namespaces, so that no process
/// outlives the test.
pub fn enter_own_host<T: Fn()>(test: &T) -> bool {
    reexec(test, "true", OWN_HOST)
}

/// Like [`enter_own_host`], but in a user namespace, so that it needs no root.
pub fn enter_unprivileged_host<T: Fn()>(test: &T) -> bool {
    reexec(test, "true", &format!("-Ur {OWN_HOST}"))
}

/// Re-executes `test` under `unshare`. Panics unless the child runs exactly that test and passes.
fn reexec<T: Fn()>(test: &T, prepare: &str, namespaces: &str) -> bool {
    // libtest names omit the leading crate name.
    let test = type_name_of_val(test).split_once("::").map_or("", |(_, name)| name);
    if std::env::var(CHILD_ENV).as_deref() == Ok(test) {
        return true;
    }

    let script = format!("{prepare} && exec unshare {namespaces} \"$@\"");
    let test_binary = std::env::current_exe().unwrap();
    let output = Command::new("sh")
        .args(["-c", &script, "sh"])
        .arg(test_binary)
        .args(["--exact", test, "--include-ignored", "--nocapture", "--test-threads=1"])
        .env(CHILD_ENV, test)
        .output()
        .unwrap();

    let text = combined_output(&output);
    assert!(output.status.success() && text.contains(" 1 passed"), "test failed under `unshare {namespaces}`:\n{text}");

    print!("{text}");
    false
}

/// Like [`enter_netns`], and brings the loopback interface up.
pub fn enter_netns_with_loopback<T: Fn()>(test: &T) -> bool {
    let is_child = enter_netns(test);
    if is_child {
        ip("link set lo up");
    }
    is_child
}

/// Runs `ip` with space-separated arguments and asserts that it succeeds.
pub fn ip(args: &str) {
    let output = run("ip", &args.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Runs a program to completion.
pub fn run(program: &str, args: &[&str]) -> Output {
    Command::new(installed(program)).args(args).output().unwrap_or_else(|error| panic!("{program}: {error}"))
}
