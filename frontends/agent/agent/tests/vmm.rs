//! Tests that a VMM is confined to the resources of its own guest.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nova_agent::children::{IdRange, UidAllocator};
use nova_launcher::{Jail, Launch, Role};

use crate::common::ROOTLESS;

const VMM_UID: u32 = 70_011;

/// Describes a shell in `jail` that runs `script`, with `dir` as `$0`.
fn shell(mut jail: Jail, script: &str, dir: &Path) -> Launch {
    jail.system("/usr/bin");
    let command = ["/bin/sh", "-c", script, dir.to_str().unwrap()].map(str::to_owned);
    Launch::with_private_network(command.into()).in_jail(jail)
}

/// Performs `launch` under the command `wrapper`, and returns its output.
fn run(wrapper: &[&str], launch: &Launch) -> String {
    let jailed = launch.to_jailed_command(Path::new(env!("CARGO_BIN_EXE_nova-agent")));
    let mut command = Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(jailed.get_program()).args(jailed.get_args()).env("SECRET", "1");

    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    lossy(&output.stdout)
}

/// Checks which of several operations succeed in a VMM's jail.
fn check_file_access(wrapper: &[&str], user: Option<u32>) {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
    for name in ["own", "own/hidden", "input", "other"] {
        fs::create_dir(path(name)).unwrap();
        fs::write(path(name).join("file"), "").unwrap();
        chown(path(name), user, user).unwrap();
        chown(path(name).join("file"), user, user).unwrap();
    }
    symlink(path("input"), path("own/link")).unwrap();
    symlink(path("other"), path("redirected")).unwrap();

    let mut jail = Jail::new(Role::Vmm, user);
    jail.read(path("input"));
    jail.write(path("own"));
    jail.write(path("redirected"));
    jail.hide(path("own/hidden"));

    let allowed = ["cat input/file", "touch own/new", "test $$ = 1"];
    let denied = [
        "cat other/file",
        "cat redirected/file",
        "cat own/link/file",
        "cat own/hidden/file",
        "mv own/hidden own/moved",
        "touch input/new",
        "chmod 666 input/file",
        "touch new",
        "ls /etc/passwd",
        "ls /proc/self",
        "printenv SECRET",
        "ln -s / own/root",
        "mkfifo own/fifo",
        "mkdir own/dir",
        "cp /usr/bin/true own && own/true",
        "chmod 0 own/file && cat own/file",
    ];
    let attempts = allowed.iter().chain(&denied).map(|attempt| format!("{attempt} && echo '{attempt}'"));
    let script = format!("cd $0; {}; true", attempts.collect::<Vec<_>>().join("; "));

    let output = run(wrapper, &shell(jail, &script, dir.path()));
    assert_eq!(output.lines().collect::<Vec<_>>(), allowed);
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
#[ignore = "needs user namespaces"]
fn enforces_seccomp_filter() {
    for role in [Role::Vmm, Role::VsockBackend, Role::Monitor, Role::VsockMonitor, Role::ImageExtractor] {
        // Without the filter, this needs no capability.
        let launch = shell(Jail::new(role, None), "unshare --user true 2>&1 || true", Path::new("/"));
        let output = run(&ROOTLESS, &launch);
        assert!(output.contains("not permitted"), "{role:?}: {output}");
    }
}

#[test]
#[ignore = "needs root"]
fn passes_open_device_to_vmm() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let device = tempfile::NamedTempFile::new().expect("a file that only root can open");
    fs::write(device.path(), "the device\n").unwrap();

    let launch = shell(Jail::new(Role::Vmm, Some(VMM_UID)), "cat; test -r $0 || echo closed", device.path());
    assert_eq!(run(&["env"], &launch.with_device(device.path())), "the device\nclosed\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn kills_leftover_processes_before_uid_reuse() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");

    // These processes exit when their stdin closes, so they cannot outlive the test.
    let start = |user: u32| Command::new("cat").stdin(Stdio::piped()).uid(user).gid(user).spawn().unwrap();
    let user = nova_testkit::free_uids();
    let [mut leftover, mut unrelated] = [user, user + 1].map(start);
    let allocator =
        UidAllocator::new(Some(IdRange { first: user, last: user }), env!("CARGO_BIN_EXE_nova-agent").into());
    assert_eq!(allocator.allocate("next").await.unwrap(), Some(user));
    assert!(leftover.try_wait().unwrap().is_some(), "leftover process could read the next pod's image");
    assert!(unrelated.try_wait().unwrap().is_none(), "process of another pod was killed");
    unrelated.kill().and_then(|()| unrelated.wait()).unwrap();
}

#[test]
#[ignore = "needs root"]
fn restricts_vmm_to_own_dirs() {
    check_file_access(&["env"], Some(VMM_UID));
}

#[test]
#[ignore = "needs user namespaces"]
fn restricts_rootless_vmm_to_own_dirs() {
    check_file_access(&ROOTLESS, None);
}

#[test]
#[ignore = "needs root"]
fn never_runs_as_host_root() {
    for role in [Role::Vmm, Role::VsockBackend, Role::Monitor, Role::ImageExtractor, Role::Supervisor] {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
        let mut jail = Jail::new(role, None);
        jail.write(dir.path());

        run(&["env"], &shell(jail, ": > $0/file", dir.path()));
        let file = dir.path().join("file").metadata().unwrap();
        assert!(file.uid() != 0 && file.gid() != 0, "{role:?}");
    }
}
