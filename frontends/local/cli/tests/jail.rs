//! The jails of the node's processes, and the sockets in a container's shares.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::oci::{Image, Layer, busybox};
use nova_testkit::programs::{installed, try_run, write_script};
use nova_testkit::{wait_for, wait_until};
use serde_json::Value;

use crate::common::Host;
use crate::images::gzip;

const CONTAINER: &str = "run --isolation container";
const DAC_OVERRIDE: u64 = 1 << 1;
const NET_BIND_SERVICE: u64 = 1 << 10;

/// A process of the node, as seen from the host.
#[derive(Debug)]
struct Process {
    name: String,
    pid: u32,
}

impl Process {
    fn path(&self, entry: &str) -> PathBuf {
        format!("/proc/{}/{entry}", self.pid).into()
    }

    fn status(&self, field: &str) -> String {
        let status = fs::read_to_string(self.path("status")).unwrap();
        status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(":\t")).unwrap().to_owned()
    }

    fn has_own_namespace(&self, kind: &str) -> bool {
        let host = fs::read_link(format!("/proc/self/ns/{kind}")).unwrap();
        fs::read_link(self.path(&format!("ns/{kind}"))).unwrap() != host
    }

    /// Returns whether its root contains `path`, which must exist on the host.
    fn sees(&self, path: &Path) -> bool {
        let path = path.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        self.path("root").join(path.strip_prefix("/").unwrap()).symlink_metadata().is_ok()
    }

    fn assert_confined(&self, allowed_capabilities: u64) {
        assert!(["mnt", "pid", "ipc"].iter().all(|kind| self.has_own_namespace(kind)), "{self:?}");
        assert!(self.status("Uid").split('\t').all(|uid| uid != "0"), "{self:?}");
        assert_eq!([self.status("NoNewPrivs"), self.status("Seccomp")], ["1", "2"], "{self:?}");

        for set in ["CapPrm", "CapBnd"] {
            assert_eq!(u64::from_str_radix(&self.status(set), 16).unwrap() & !allowed_capabilities, 0, "{self:?}");
        }

        assert!(self.sees(Path::new("/dev/null")), "{self:?}");
    }

    fn assert_jailed(&self, host: &Host, allowed_capabilities: u64) {
        self.assert_confined(allowed_capabilities);
        for path in ["node/key.pem", "node/ca.key", "workloads", "run/state", "/mnt/user/work", "/etc/passwd"] {
            assert!(!self.sees(&host.nova_home().join(path)), "{self:?} sees {path}");
        }
    }
}

/// Returns the processes that serve the guest of `pod`.
fn helpers(pod: &Value) -> Vec<Process> {
    let all: Vec<(String, u32)> = serde_json::from_value(pod["pids"].clone()).unwrap();
    all.into_iter().filter(|(name, _)| name != "guest").map(|(name, pid)| Process { name, pid }).collect()
}

/// Returns the socket through which the console of `pod` is reached.
fn socket(pod: &Value) -> PathBuf {
    let name = if pod["accel"].is_string() { "v.sock" } else { "guest/15077" };
    Path::new(pod["shared_dir"].as_str().unwrap()).join(name)
}

fn check_jails(host: &Host) {
    // As below /root, no other user can reach the state directory.
    fs::set_permissions("/mnt/user", Permissions::from_mode(0o700)).unwrap();
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("run -d --name vm {image} sleep 600"));
    host.nova(&format!("{CONTAINER} -d --name own --dedicated --record {image} sleep 600"));
    assert_eq!(host.nova("exec own echo supervised"), "supervised\n");

    let status = host.json("node status --json");
    let pods = status["pods"].as_array().unwrap();

    let mut names = BTreeSet::new();
    for pod in pods {
        let other = pods.iter().find(|other| *other != pod).unwrap();
        for process in helpers(pod) {
            process.assert_jailed(host, 0);
            assert!(process.has_own_namespace("net"), "{process:?}");
            assert!(!process.sees(&host.nova_home().join("node")) && !process.sees(&socket(other)), "{process:?}");
            names.insert(process.name);
        }
    }
    assert_eq!(Vec::from_iter(names), ["monitor", "qemu", "vhost-device-vsock"]);

    let vm = pods.iter().find(|pod| pod["accel"].is_string()).unwrap();
    let own = pods.iter().find(|pod| *pod != vm).unwrap();
    let secrets = host.nova_home().join("node/secrets");
    let paths = [socket(vm), secrets.join("_shared"), socket(own), secrets.join("own")];

    let mut visible = Vec::new();
    for supervisor in status["supervisors"].as_array().unwrap() {
        let pid = serde_json::from_value(supervisor["pid"].clone()).unwrap();
        let process = Process { name: supervisor["name"].to_string(), pid };
        process.assert_jailed(host, NET_BIND_SERVICE);
        assert!(!process.sees(&host.nova_home().join("containers")), "{process:?}");
        assert_eq!(process.has_own_namespace("net"), process.name.contains("syscall"), "{process:?}");
        visible.push(paths.each_ref().map(|path| process.sees(path)));
    }
    // The shared, the syscall and the dedicated supervisor.
    assert_eq!(visible, [[true, true, false, false], [true, false, true, false], [false, false, true, true]]);

    let qemu = helpers(vm).into_iter().find(|process| process.name == "qemu").unwrap();
    assert!(fs::read_to_string(qemu.path("cmdline")).unwrap().contains("-sandbox\0on,"));

    check_sigterm(&status);
}

/// At shutdown, the host sends SIGTERM to every process, and no agent is left to follow up with SIGKILL.
fn check_sigterm(status: &Value) {
    kill(Pid::from_raw(serde_json::from_value(status["pid"].clone()).unwrap()), Signal::SIGSTOP).unwrap();

    for process in status["pods"].as_array().unwrap().iter().flat_map(helpers) {
        kill(Pid::from_raw(process.pid.cast_signed()), Signal::SIGTERM).unwrap();
        wait_until(&format!("{process:?} exits"), || process.status("State").starts_with('Z'));
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn confines_root_node() {
    let Some(host) = Host::enter(&confines_root_node) else { return };
    check_jails(&host);
}

#[test]
#[ignore = "needs root and nova tools"]
fn confines_rootless_node() {
    let Some(host) = Host::enter(&confines_rootless_node) else { return };
    check_jails(&host.rootless());
}

#[test]
#[ignore = "needs root and nova tools"]
fn confines_image_tools() {
    let Some(host) = Host::enter(&confines_image_tools) else { return };
    let host = host.rootless();
    let image = busybox().write(&host.dir().join("busybox"));

    for tool in ["mksquashfs", "unsquashfs"] {
        let path = Path::new("/mnt/tools").join(tool);
        write_script(
            &path,
            "#!/bin/sh\necho pid $$ sees $(ls -A /mnt/user /mnt/user/.local/share/nova) only >&2; exit 1",
        );

        let error = host.error(&format!("{CONTAINER} --rm {image} true"));
        assert!(error.contains("pid 1 sees /mnt/user: .local /mnt/user/.local/share/nova: images only"), "{error}");
        fs::remove_file(path).unwrap();
    }
}

/// Returns the process of `nova unpack` that runs a job of this kind.
fn find_unpacker(kind: &str) -> Option<Process> {
    let prefix = format!("/mnt/bin/nova\0unpack\0{{\"{kind}\"");
    let pids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());

    let mut processes = pids.map(|pid| Process { name: kind.to_owned(), pid });
    processes.find(|process| fs::read_to_string(process.path("cmdline")).is_ok_and(|line| line.starts_with(&prefix)))
}

fn check_unpacker(host: &Host, kind: &str, other_image: &str) {
    let process = wait_for(&format!("a process runs the job {kind}"), || find_unpacker(kind));
    process.assert_confined(DAC_OVERRIDE);
    assert!(process.has_own_namespace("net"), "{process:?}");

    for path in ["blobs", "names.json", other_image, "/mnt/user/work", "/etc/passwd"] {
        assert!(!process.sees(&host.nova_home().join("images").join(path)), "{process:?} sees {path}");
    }

    for mount in fs::read_to_string(process.path("mountinfo")).unwrap().lines() {
        assert!(mount.split(' ').nth(5).unwrap().starts_with("ro"), "{process:?} can write to {mount}");
    }
}

fn check_unpacking(host: &Host) {
    let other = host.nova(&format!("pull {}", busybox().write(&host.dir().join("busybox"))));
    let other = other.trim().trim_start_matches("sha256:");

    // This converter reads nothing until its output has contents, so a large layer blocks the flattener.
    let script =
        format!("#!/bin/sh\nuntil test -s $2; do sleep 0.1; done; exec {} \"$@\"", installed("mksquashfs").display());
    write_script(Path::new("/mnt/tools/mksquashfs"), &script);
    let mut image = Image::new().layer(Layer::new().file("zeros", 0o644, vec![0; 8 << 20]));
    image.layers[0] = gzip(&image.layers[0]);

    // The decompressor runs for as long as its input is open.
    let mut load = host.command("load").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = load.stdin.take().unwrap();
    input.write_all(&gzip(&image.archive("app"))).unwrap();
    check_unpacker(host, "decompress", other);

    drop(input);
    check_unpacker(host, "flatten", other);

    let staging = fs::read_dir(host.nova_home().join("images/tmp")).unwrap().next().unwrap().unwrap();
    let converted = staging.path().join("image/root.sqfs");
    wait_until("the converter has its output", || converted.exists());
    fs::write(converted, "continue").unwrap();
    assert_eq!(load.wait_with_output().unwrap().stdout.trim_ascii(), image.id().as_bytes());
}

#[test]
#[ignore = "needs root and nova tools"]
fn confines_root_unpacking() {
    let Some(host) = Host::enter(&confines_root_unpacking) else { return };
    check_unpacking(&host);
}

#[test]
#[ignore = "needs root and nova tools"]
fn confines_rootless_unpacking() {
    let Some(host) = Host::enter(&confines_rootless_unpacking) else { return };
    check_unpacking(&host.rootless());
}

#[test]
#[ignore = "needs root and nova tools"]
fn read_only_share_passes_no_connection() {
    let Some(host) = Host::enter(&read_only_share_passes_no_connection) else { return };
    let host = host.rootless();
    let image = busybox().layer(Layer::new().program("curl")).write(&host.dir().join("curl"));
    let share = host.dir().join("share");
    for dir in ["plain", "mounted"] {
        fs::create_dir_all(share.join(dir)).unwrap();
    }
    try_run(Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(share.join("mounted"))).unwrap();

    let listen = |name: &'static str| {
        let listener = UnixListener::bind(share.join(name)).unwrap();
        listener.set_nonblocking(true).unwrap();
        fs::set_permissions(share.join(name), Permissions::from_mode(0o666)).unwrap();
        (name, listener)
    };

    let early = listen("early.sock");
    let run = host.try_nova(&format!("{CONTAINER} -d --name app -v ./share:/ro:ro -v ./share:/rw {image} sleep 600"));
    assert!(run.code == Some(0) && run.stderr.contains("share/early.sock"), "{run:?}");

    for (name, listener) in [early, listen("plain/late.sock"), listen("mounted/late.sock")] {
        let connects = |mount: &str| {
            host.try_nova(&format!("exec app /usr/bin/curl -m 1 --unix-socket /{mount}/{name} http://host"));
            listener.accept().is_ok()
        };
        assert!(!connects("ro"), "{name}");
        wait_until("the writable share connects", || connects("rw"));
    }

    // Editors replace a file by renaming another over it.
    host.error("exec app cat /ro/plain/file");
    for text in ["created", "replaced"] {
        fs::write(share.join("plain/new"), text).unwrap();
        fs::rename(share.join("plain/new"), share.join("plain/file")).unwrap();
        wait_until(text, || host.try_nova("exec app cat /ro/plain/file").stdout == text);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn dedicated_accepts_longest_paths() {
    let Some(host) = Host::enter(&dedicated_accepts_longest_paths) else { return };
    let image = busybox().write(&host.dir().join("busybox"));

    let flags = format!("--dedicated --name {}", "n".repeat(63));
    let mut run = host.command(&format!("{CONTAINER} {flags} {image} wget -q http://other.example.com"));
    let output = host.output(run.env("NOVA_HOME", format!("/mnt/{}", "h".repeat(55))));
    assert!(output.code == Some(1) && output.stderr.contains("nova why"), "{output:?}");
}
