//! What a VMM can do on the node: nothing but serve its own guest.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use nova_agent::children::{IdRange, Users};
use nova_agent::guest::PodFolders;
use nova_agent::launch::Launch;

/// Users of two VMMs.
const USERS: [u32; 2] = [70_011, 70_012];

/// Runs a command as a part of a VMM.
fn run_as_vmm(wrapper: &[&str], user: Option<u32>, command: &[&str]) -> Output {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    let launch = Launch::in_own_network(command).as_vmm(user);
    let words = [wrapper, &[env!("CARGO_BIN_EXE_nova-agent")]].concat();
    Command::new(words[0]).args(&words[1..]).args(launch.to_args()).output().expect("it runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_vmm_runs_under_a_filter_that_holds() {
    let rootless = ["unshare", "--user", "--map-root-user", "--net", "--mount"];
    let status = run_as_vmm(&rootless, None, &["/bin/cat", "/proc/self/status"]);
    let said = text(&status.stdout);
    assert!(said.contains("Seccomp:\t2") && said.contains("NoNewPrivs:\t1"), "{said}{}", text(&status.stderr));
    // One of the calls that it refuses, and which would do no harm.
    let namespace = run_as_vmm(&rootless, None, &["/usr/bin/unshare", "--uts", "/bin/true"]);
    assert!(!namespace.status.success() && text(&namespace.stderr).contains("not permitted"), "{namespace:?}");
}

#[test]
#[ignore = "root: needs root"]
fn a_vmm_is_handed_the_one_device_that_its_user_cannot_open() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let device = tempfile::NamedTempFile::new().expect("a file that only root can open");
    fs::write(device.path(), "the device\n").expect("written");
    let path = device.path().to_str().expect("a name");
    let command = ["/bin/sh", "-c", "cat; test -r \"$0\" || echo closed", path].map(str::to_owned).to_vec();
    let launch = Launch::in_own_network(command).as_vmm(Some(USERS[0])).with_device(device.path());
    let output = Command::new(env!("CARGO_BIN_EXE_nova-agent")).args(launch.to_args()).output().expect("it runs");
    assert_eq!(text(&output.stdout), "the device\nclosed\n", "{}", text(&output.stderr));
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn what_a_vmm_has_left_behind_ends_before_the_next_one_gets_its_user() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    // They end with this test, however that ends.
    let start = |user: u32| Command::new("cat").stdin(Stdio::piped()).uid(user).gid(user).spawn().expect("starts");
    let user = nova_testkit::free_uids();
    let [mut left, mut others] = [user, user + 1].map(start);
    let users = Users::new(Some(IdRange { first: user, last: user }), env!("CARGO_BIN_EXE_nova-agent").into());
    assert_eq!(users.give("next").await, Ok(Some(user)));
    assert!(left.try_wait().expect("a child").is_some(), "it would read the image of the next pod");
    assert!(others.try_wait().expect("a child").is_none(), "another pod's goes on");
    others.kill().and_then(|()| others.wait()).expect("killed");
}

fn folders(root: &Path, pod: &str, user: u32) -> PodFolders {
    let folders = PodFolders { shared: root.join("guests").join(pod), own: root.join("run").join(pod), gid: Some(0) };
    folders.make("v.sock", Some(user)).expect("made");
    folders
}

#[test]
#[ignore = "root: needs root"]
fn a_vmm_reaches_its_own_folders_and_neither_those_of_other_pods_nor_the_nodes_sockets() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).expect("its mode");
    let [own, other] = [("a", USERS[0]), ("b", USERS[1])].map(|(pod, user)| folders(root, pod, user));
    // As the agent makes them: passed through, not looked into.
    for passage in ["guests", "run"] {
        fs::set_permissions(root.join(passage), fs::Permissions::from_mode(0o711)).expect("its mode");
    }
    let operators = root.join("run/novalet.sock");
    let sockets: Vec<PathBuf> =
        [own.shared.join("v.sock"), other.shared.join("v.sock"), other.of_vmm().join("vhost.sock")]
            .into_iter()
            .chain([operators.clone()])
            .collect();
    let _listeners: Vec<_> =
        sockets.iter().map(|path| std::os::unix::net::UnixListener::bind(path).expect("bound")).collect();
    fs::set_permissions(&operators, fs::Permissions::from_mode(0o600)).expect("its mode");
    std::os::unix::fs::chown(&sockets[0], Some(USERS[0]), None).expect("given");
    // Who may write a socket's file may connect to it, and nobody else.
    let script = "id -u; for path; do test -w \"$path\" && echo \"$path\"; done; true";
    let paths = sockets.iter().map(|path| path.to_str().expect("a name"));
    let more = [own.of_vmm(), other.shared.clone(), root.join("run"), root.join("guests")];
    let more = more.iter().map(|path| path.to_str().expect("a name"));
    let command: Vec<&str> = ["/bin/sh", "-c", script, "sh"].into_iter().chain(paths).chain(more).collect();
    let output = run_as_vmm(&["env"], Some(USERS[0]), &command);
    let expected = format!("{}\n{}\n{}\n", USERS[0], sockets[0].display(), own.of_vmm().display());
    assert_eq!(text(&output.stdout), expected, "{}", text(&output.stderr));
}
