//! Landlock and seccomp apply per thread, so each test confines a thread of its own.

use std::net::ToSocketAddrs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::sync::mpsc;
use std::thread;

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use nix::unistd::{execv, getppid};

use super::*;

fn sandbox() -> Sandbox {
    Sandbox::new(&SandboxConfig::default())
}

/// Confines a thread, runs `change` outside it, and then runs `work` inside.
fn confined<T: Send>(sandbox: Sandbox, change: impl FnOnce(), work: impl FnOnce(Confinement) -> T + Send) -> T {
    let (entered, has_entered) = mpsc::channel();
    let (changed, has_changed) = mpsc::channel();
    thread::scope(|scope| {
        let inside = scope.spawn(move || {
            let confinement = sandbox.confine_thread().unwrap();
            entered.send(()).unwrap();
            has_changed.recv().unwrap();
            work(confinement)
        });

        let changed = changed;
        has_entered.recv().unwrap();
        change();
        changed.send(()).unwrap();
        inside.join().unwrap()
    })
}

fn write_atomically(file: &Path, text: &str) {
    fs::create_dir_all(parent_dir(file)).unwrap();
    fs::write(file.with_extension("new"), text).unwrap();
    fs::rename(file.with_extension("new"), file).unwrap();
}

fn relink(link: &Path, target: &str) {
    symlink(target, link.with_file_name("next")).unwrap();
    fs::rename(link.with_file_name("next"), link).unwrap();
}

fn is_permission_denied<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

#[test]
fn allows_resizing_pipes() {
    let resize = |_| nix::fcntl::fcntl(io::pipe().unwrap().1, nix::fcntl::FcntlArg::F_SETPIPE_SZ(4096));
    confined(sandbox(), || (), resize).unwrap();
}

#[test]
#[cfg(feature = "replace")]
fn allows_replacing_writable_files() {
    use crate::files::{self, Durability, ReplaceOptions};

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state");
    let fixed = dir.path().join("state.new");

    for temp_path in [None, Some(fixed.as_path())] {
        let mut sandbox = sandbox();
        sandbox.write(&path);

        let options = ReplaceOptions { durability: Durability::Durable, temp_path, ..Default::default() };
        confined(sandbox, || (), |_| files::replace(&path, b"new", options)).unwrap();
    }
}

#[test]
fn denies_exec_ptrace_and_signals() {
    let attempts = |_| {
        // If this succeeded, the test process would exit with a failure.
        assert_eq!(execv(c"/bin/false", &[c"false"]), Err(Errno::ENOSYS));
        assert!(Command::new("/bin/true").status().is_err());

        // Without the filter this is ESRCH, because the parent is not our tracee.
        assert_eq!(nix::sys::ptrace::cont(getppid(), None), Err(Errno::ENOSYS));
        assert_eq!(kill(getppid(), None), Err(Errno::ENOSYS));
        assert_eq!(socket(AddressFamily::Packet, SockType::Raw, SockFlag::empty(), None).err(), Some(Errno::ENOSYS));
        assert_eq!(nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS), Err(Errno::ENOSYS));
    };
    confined(sandbox(), || (), |confinement| thread::spawn(move || attempts(confinement)).join().unwrap());
}

#[test]
#[ignore = "needs user namespaces and Linux 6.16 (Landlock)"]
fn denies_unrelated_files() {
    let dir = tempfile::tempdir().unwrap();
    let [keys, log, other] = ["etc/keys", "log/audit", "other/secret"].map(|name| dir.path().join(name));
    for file in [&keys, &log, &other] {
        write_atomically(file, "text");
    }

    let mut sandbox = sandbox();
    sandbox.read(&keys);
    sandbox.log(&log, false);
    sandbox.resolve("[::1]");

    let attempts = |_| {
        assert_eq!(fs::read(&keys).unwrap(), b"text");
        assert!(is_permission_denied(fs::read(&other)) && is_permission_denied(fs::read("/etc/passwd")));
        assert!(is_permission_denied(fs::write(&keys, "forged")));
        assert!(is_permission_denied(fs::remove_file(&log)));
    };
    confined(sandbox, || (), attempts);
}

#[test]
fn follows_replaced_files() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name);
    let publish = |version: &str| {
        write_atomically(&path_of("plain/key"), version);
        write_atomically(&path_of(&format!("secret/..{version}/key")), version);
        relink(&path_of("secret/..data"), &format!("..{version}"));
        write_atomically(&path_of(&format!("app/releases/{version}/key")), version);
        relink(&path_of("app/current"), &format!("releases/{version}"));
        write_atomically(&path_of(&format!("archive/key{version}")), version);
        relink(&path_of("live/key"), &format!("../archive/key{version}"));
    };

    for name in ["live", "late"] {
        fs::create_dir(path_of(name)).unwrap();
    }

    publish("1");
    symlink("..data/key", path_of("secret/key")).unwrap();

    let files = ["plain/key", "secret/key", "app/current/key", "live/key", "late/new/key"].map(path_of);
    for (index, file) in files.iter().enumerate() {
        let mut sandbox = sandbox();
        sandbox.read(file);

        let version = format!("v{index}");
        let change = || {
            publish(&version);
            if file.starts_with(path_of("late")) {
                write_atomically(file, &version);
            }
        };
        assert_eq!(confined(sandbox, change, |_| fs::read_to_string(file).ok()), Some(version.clone()), "{file:?}");
    }
}

#[test]
#[ignore = "needs user namespaces and Linux 6.16 (Landlock)"]
fn warns_when_path_leaves_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etc/keys");
    write_atomically(&file, "old");
    let mut sandbox = sandbox();
    sandbox.read(&file);

    let change = || {
        write_atomically(&dir.path().join("other/keys"), "new");
        relink(&file, "../other/keys");
    };

    let warnings = confined(sandbox, change, |confinement| confinement.warnings(SystemTime::now()));
    let warnings: Vec<_> = warnings.into_iter().map(|warning| warning.message).collect();
    assert!(matches!(&warnings[..], [warning] if warning.contains("etc/keys now leads outside")), "{warnings:?}");
}

#[test]
#[allow(clippy::panic, reason = "the panic path is under test")]
fn resolves_names_and_unwinds() {
    let mut sandbox = sandbox();
    sandbox.resolve("localhost");

    #[expect(clippy::disallowed_methods, reason = "tests that the sandbox permits getaddrinfo")]
    let work = |_| {
        assert!("localhost:80".to_socket_addrs().unwrap().all(|address| address.ip().is_loopback()));
        assert!(std::panic::catch_unwind(|| panic!("expected")).is_err());
    };
    confined(sandbox, || (), work);
}

#[test]
fn allowlist_has_no_unknown_names() {
    for name in filter::ALLOWED.iter().flat_map(|group| group.split(' ')) {
        let is_known =
            name.parse::<syscalls::x86_64::Sysno>().is_ok() || name.parse::<syscalls::aarch64::Sysno>().is_ok();
        assert!(is_known, "{name:?}");
    }
}

#[test]
fn rejects_root_unless_allowed() {
    let config = |allow_root| SandboxConfig { allow_root, allow_no_landlock: true, read: Vec::new() };
    assert!(matches!(check(&config(false), 0), Err(SandboxError::Root)));
    assert!(check(&config(false), 990).is_ok() && check(&config(true), 0).is_ok());
}
