//! Tests that a VMM is confined to the resources of its own guest.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use nova_agent::children::{IdRange, UidAllocator};
use nova_agent::guest::PodDirs;
use nova_agent::launch::Launch;

use crate::common::{ROOTLESS, agent_command};

/// UIDs of two VMMs.
const VMM_UIDS: [u32; 2] = [70_011, 70_012];

/// Runs `command` under the same confinement as a VMM.
fn run_as_vmm(wrapper: &[&str], user: Option<u32>, command: &[&str]) -> Output {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    let launch = Launch::with_private_network(command).as_vmm(user);
    let argv = [wrapper, &[env!("CARGO_BIN_EXE_nova-agent")]].concat();
    Command::new(argv[0]).args(&argv[1..]).args(launch.to_args()).output().unwrap()
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn enforces_seccomp_filter() {
    let status = run_as_vmm(&ROOTLESS, None, &["/bin/cat", "/proc/self/status"]);
    let stdout = lossy(&status.stdout);
    assert!(stdout.contains("Seccomp:\t2") && stdout.contains("NoNewPrivs:\t1"), "{stdout}{}", lossy(&status.stderr));
    // `unshare` is blocked by the filter, and harmless if it is not.
    let namespace = run_as_vmm(&ROOTLESS, None, &["/usr/bin/unshare", "--uts", "/bin/true"]);
    assert!(!namespace.status.success() && lossy(&namespace.stderr).contains("not permitted"), "{namespace:?}");
}

#[test]
#[ignore = "root: needs root"]
fn passes_open_device_to_vmm() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let device = tempfile::NamedTempFile::new().expect("a file that only root can open");
    fs::write(device.path(), "the device\n").unwrap();
    let path = device.path().to_str().unwrap();
    let command = ["/bin/sh", "-c", "cat; test -r \"$0\" || echo closed", path].map(str::to_owned).to_vec();
    let launch = Launch::with_private_network(command).as_vmm(Some(VMM_UIDS[0])).with_device(device.path());
    let output = agent_command().args(launch.to_args()).output().unwrap();
    assert_eq!(lossy(&output.stdout), "the device\nclosed\n", "{}", lossy(&output.stderr));
}

#[tokio::test]
#[ignore = "root: needs root"]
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

fn create_pod_dirs(root: &Path, pod: &str, user: u32) -> PodDirs {
    let dirs = PodDirs { shared: root.join("guests").join(pod), private: root.join("run").join(pod), gid: Some(0) };
    dirs.create("v.sock", Some(user)).unwrap();
    dirs
}

#[test]
#[ignore = "root: needs root"]
fn restricts_vmm_to_own_dirs() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).unwrap();
    let [own, other] = [("a", VMM_UIDS[0]), ("b", VMM_UIDS[1])].map(|(pod, user)| create_pod_dirs(root, pod, user));

    // As created by the agent: traversable, but not listable.
    for parent in ["guests", "run"] {
        fs::set_permissions(root.join(parent), fs::Permissions::from_mode(0o711)).unwrap();
    }

    let admin_socket = root.join("run/novalet.sock");
    let vhost_socket = other.vmm_dir().join("vhost.sock");
    let sockets = [own.shared.join("v.sock"), other.shared.join("v.sock"), vhost_socket, admin_socket.clone()];
    let _listeners: Vec<_> = sockets.iter().map(|path| std::os::unix::net::UnixListener::bind(path).unwrap()).collect();
    fs::set_permissions(&admin_socket, fs::Permissions::from_mode(0o600)).unwrap();
    std::os::unix::fs::chown(&sockets[0], Some(VMM_UIDS[0]), None).unwrap();

    // Connecting to a Unix socket requires write permission on its file.
    let script = "id -u; for path; do test -w \"$path\" && echo \"$path\"; done; true";
    let paths = sockets.iter().map(|path| path.to_str().unwrap());
    let dir_paths = [own.vmm_dir(), other.shared.clone(), root.join("run"), root.join("guests")];
    let dir_paths = dir_paths.iter().map(|path| path.to_str().unwrap());
    let command: Vec<&str> = ["/bin/sh", "-c", script, "sh"].into_iter().chain(paths).chain(dir_paths).collect();
    let output = run_as_vmm(&["env"], Some(VMM_UIDS[0]), &command);
    let expected = format!("{}\n{}\n{}\n", VMM_UIDS[0], sockets[0].display(), own.vmm_dir().display());
    assert_eq!(lossy(&output.stdout), expected, "{}", lossy(&output.stderr));
}
