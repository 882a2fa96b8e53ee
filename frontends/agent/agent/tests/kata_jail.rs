//! Tests `nova-agent jail-qemu` without Kata, with a recorded command line and with scripts in the place of QEMU.

use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader, IoSlice, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nova_images::cpio::Archive;
use nova_launcher::KATA_USERS;
use nova_testkit::kata::{QEMU_OPTIONS, write_shim};
use nova_testkit::programs::{KillOnDrop, installed, server_command, write_script};
use nova_testkit::{TIMEOUT, wait_for, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

const BOOT_TIMEOUT: Duration = Duration::from_secs(240);
/// PID 1 of the guest. It writes to the share, and then to the console.
const INIT: &str = "#!/busybox sh
/busybox mkdir /share
/busybox mount -t virtiofs kataShared /share && echo hello >/share/greeting
while echo ready; do /busybox sleep 1; done
";

/// A directory that stands for Kata's prefix and for its sandbox directory.
struct Kata(TempDir);

/// A QMP client.
struct Monitor(BufReader<UnixStream>);

impl Kata {
    fn new(version: &str) -> Self {
        let kata = Self(tempfile::tempdir().unwrap());
        write_shim(&kata.path("shim"), version);
        kata
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Returns the command of the shim. `setup` runs first, and the descriptor 9 stands for one that the shim leaks.
    fn command(&self, setup: &str, qemu: &Path) -> Command {
        let mut command = server_command(&installed("bash"));
        command.args(["-ec", &format!("exec 9</; {setup} \"$@\""), "bash", env!("CARGO_BIN_EXE_nova-agent")]);
        command.arg("jail-qemu").arg(self.path("shim")).arg(qemu).arg("--").env("SECRET", "1");
        command
    }

    /// Writes a QEMU that is a script, like that of kata-deploy under another prefix. Its output goes to stderr.
    fn script(&self, text: &str) -> PathBuf {
        fs::create_dir_all(self.path("bin")).unwrap();
        fs::set_permissions(self.path("bin"), Permissions::from_mode(0o755)).unwrap();
        write_script(&self.path("bin/qemu"), &format!("#!/bin/sh\nexec >&2\n{text}\n"));
        self.path("bin/qemu")
    }

    /// Adapts the recorded options to an emulated VM without vsock, which has room for a second CPU.
    fn recorded_args(&self, kernel: &str) -> Vec<String> {
        let dir = self.0.path().to_str().unwrap();
        let options = QEMU_OPTIONS
            .replace("/opt/kata/share/kata-containers/vmlinux.container", kernel)
            .replace("/opt/kata/share/kata-containers", dir)
            .replace("/run/kata/ID/root", dir)
            .replace("accel=kvm", "accel=tcg")
            .replace("-cpu host", "-cpu qemu64")
            .replace("2G", "256M")
            .replace("-smp 1", "-smp 1,maxcpus=2")
            .replace("console=hvc0", "console=hvc0 quiet no_timer_check");
        let options = format!("{options}-initrd {dir}/initrd");

        let options = options.lines().filter(|option| !option.contains("vhost-vsock"));
        options.flat_map(|option| option.splitn(2, ' ')).map(str::to_owned).collect()
    }

    fn write_guest_files(&self) {
        let mut initrd = Archive::default();
        initrd.file("init", 0o755, INIT);
        initrd.file("busybox", 0o755, fs::read(installed("busybox")).unwrap());
        initrd.write(&mut File::create(self.path("initrd")).unwrap()).unwrap();

        File::create(self.path("kata-containers.img")).unwrap().set_len(128 << 20).unwrap();
        for name in ["initrd", "kata-containers.img"] {
            fs::set_permissions(self.path(name), Permissions::from_mode(0o644)).unwrap();
        }
    }

    fn start_virtiofsd(&self) -> KillOnDrop {
        fs::create_dir(self.path("share")).unwrap();

        let mut command = server_command(&installed("virtiofsd"));
        command.arg("--socket-path").arg(self.path("virtiofsd.sock")).arg("--shared-dir").arg(self.path("share"));
        let process = KillOnDrop(command.stderr(Stdio::null()).spawn().unwrap());

        wait_until("virtiofsd listens", || self.path("virtiofsd.sock").exists());
        process
    }
}

impl Monitor {
    fn connect(path: &Path) -> Self {
        let stream = UnixStream::connect(path).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();

        let mut monitor = Self(BufReader::new(stream));
        monitor.run("qmp_capabilities", json!({}), &[]);
        monitor
    }

    /// Runs a command that must succeed, and returns its result.
    fn run(&mut self, command: &str, arguments: Value, fds: &[RawFd]) -> Value {
        let request = json!({"execute": command, "arguments": arguments}).to_string();
        let rights = [ControlMessage::ScmRights(fds)];
        let rights = if fds.is_empty() { &[][..] } else { &rights };
        let socket = self.0.get_ref().as_raw_fd();
        sendmsg::<()>(socket, &[IoSlice::new(request.as_bytes())], rights, MsgFlags::empty(), None).unwrap();

        // The other messages are the greeting and events.
        for line in (&mut self.0).lines() {
            let mut message: Value = serde_json::from_str(&line.unwrap()).unwrap();
            assert!(message["error"].is_null(), "{command}: {message}");
            if !message["return"].is_null() {
                return message["return"].take();
            }
        }
        panic!("QEMU has exited during {command}");
    }
}

fn stderr(command: &mut Command) -> String {
    String::from_utf8(command.output().unwrap().stderr).unwrap()
}

#[test]
#[ignore = "needs root and nova tools"]
fn boots_and_hot_plugs() {
    let stage: Value = serde_json::from_str(&std::env::var("NOVA_STAGE").unwrap()).unwrap();
    let kata = Kata::new("4.1.0");
    kata.write_guest_files();
    let _virtiofsd = kata.start_virtiofsd();

    let listener = OwnedFd::from(UnixListener::bind(kata.path("qmp.sock")).unwrap());
    let mut command = kata.command("exec 16<&0; exec", Path::new(stage["qemu"].as_str().unwrap()));
    command.args(kata.recorded_args(stage["kernel"].as_str().unwrap())).stdin(listener);
    let qemu = KillOnDrop(command.spawn().unwrap());
    drop(command);

    let mut monitor = Monitor::connect(&kata.path("qmp.sock"));
    let console = wait_for("the console listens", || UnixStream::connect(kata.path("console.sock")).ok());
    console.set_read_timeout(Some(BOOT_TIMEOUT)).unwrap();
    assert!(BufReader::new(console).lines().any(|line| line.unwrap() == "ready"), "the guest has not booted");
    assert_eq!(fs::read_to_string(kata.path("share/greeting")).unwrap(), "hello\n");

    check_confined(qemu.0.id());
    hot_plug(&mut monitor);

    // Kata moves these threads into the pod's cgroup.
    let cpus = monitor.run("query-cpus-fast", json!({}), &[]);
    assert_eq!(cpus.as_array().unwrap().len(), 2);
    for cpu in cpus.as_array().unwrap() {
        assert!(fs::exists(format!("/proc/{}/task/{}", qemu.0.id(), cpu["thread-id"])).unwrap(), "{cpu}");
    }
}

fn check_confined(pid: u32) {
    let proc = PathBuf::from(format!("/proc/{pid}"));
    assert!(KATA_USERS.contains(&proc.metadata().unwrap().uid()));

    let status = fs::read_to_string(proc.join("status")).unwrap();
    for field in ["CapPrm:\t0000000000000000", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"] {
        assert!(status.contains(field), "{field} is not in {status}");
    }

    assert!(fs::read_to_string(proc.join("cmdline")).unwrap().contains("spawn=deny"));
    assert_ne!(proc.join("ns/net").read_link().unwrap(), fs::read_link("/proc/self/ns/net").unwrap());
    assert!(!proc.join("root/etc/passwd").exists());
}

/// Adds a disk, memory and a CPU with the commands that runtime-rs uses.
fn hot_plug(monitor: &mut Monitor) {
    let disk = tempfile::tempfile().unwrap();
    disk.set_len(1 << 20).unwrap();
    let set = monitor.run("add-fd", json!({}), &[disk.as_raw_fd()]);
    let file = json!({"driver": "file", "filename": format!("/dev/fdset/{}", set["fdset-id"]), "aio": "threads"});
    monitor.run("blockdev-add", json!({"driver": "raw", "node-name": "disk", "file": file}), &[]);
    monitor.run("device_add", json!({"driver": "scsi-hd", "drive": "disk", "bus": "scsi0.0"}), &[]);

    let size = 128 << 20;
    let memory =
        json!({"qom-type": "memory-backend-file", "id": "more", "size": size, "mem-path": "/dev/shm", "share": true});
    monitor.run("object-add", memory, &[]);
    monitor.run("device_add", json!({"driver": "pc-dimm", "memdev": "more"}), &[]);

    let cpu = json!({"driver": "qemu64-x86_64-cpu", "socket-id": 0, "core-id": 1, "thread-id": 0});
    monitor.run("device_add", cpu, &[]);
}

#[test]
#[ignore = "needs root"]
fn hides_node() {
    let kata = Kata::new("4.1.0");
    fs::write(kata.path("kernel"), "").unwrap();
    fs::set_permissions(kata.path("kernel"), Permissions::from_mode(0o666)).unwrap();

    let allowed = ["cat kernel", "touch /dev/shm/memory", "true <&8"];
    let denied = [
        "cat shim",
        "ls /etc/passwd",
        "ls /proc/self",
        "ls /run",
        "ls /usr/local/bin",
        "touch new",
        "tee kernel",
        "true <&9",
        "printenv SECRET",
        "unshare --user true",
    ];
    let attempts =
        allowed.iter().chain(&denied).map(|attempt| format!("({attempt}) >/dev/null 2>&1 && echo '{attempt}'"));
    let script = format!("cd {:?}\n{}", kata.0.path(), attempts.collect::<Vec<_>>().join("\n"));

    let mut command = kata.command("exec 8</dev/null; exec", &kata.script(&script));
    command.arg("-kernel").arg(kata.path("kernel")).args(["-add-fd", "fd=8,set=1"]);
    assert_eq!(stderr(&mut command).lines().collect::<Vec<_>>(), allowed);
}

#[test]
#[ignore = "needs root"]
fn users_differ_across_pid_namespaces() {
    let kata = Kata::new("4.1.0");
    let qemu = kata.script("echo $$ $(id -u); read line <&8");

    let start = || {
        let mut command = kata.command("exec 8<&0; exec unshare --pid --fork", &qemu);
        command.args(["-add-fd", "fd=8,set=1"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let mut vmms = [start(), start()];
    let lines = vmms.each_mut().map(|vmm| BufReader::new(vmm.stderr.take().unwrap()).lines().next().unwrap().unwrap());

    // Waiting closes stdin.
    for vmm in &mut vmms {
        vmm.wait().unwrap();
    }
    assert!(lines[0] != lines[1] && lines.iter().all(|line| line.starts_with("1 210")), "{lines:?}");
}

#[test]
#[ignore = "needs root and Linux 6.16"]
fn cannot_signal_pod_with_same_user() {
    let kata = Kata::new("4.1.0");
    let mut command = kata
        .command("exec 8<&0; exec", &kata.script("id -u; read pid <&8; kill -0 $pid || prlimit --pid $pid --cpu=1"));
    let mut vmm = command.args(["-add-fd", "fd=8,set=1"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(vmm.stderr.take().unwrap()).lines();

    let user = lines.next().unwrap().unwrap().parse().unwrap();
    let pod = KillOnDrop(Command::new("cat").uid(user).current_dir("/").stdin(Stdio::piped()).spawn().unwrap());
    writeln!(vmm.stdin.as_ref().unwrap(), "{}", pod.0.id()).unwrap();

    assert!(!vmm.wait().unwrap().success());
    assert_eq!(lines.filter(|line| line.as_ref().unwrap().contains("not permitted")).count(), 2);
}

#[test]
#[ignore = "needs root"]
fn fails_closed() {
    let refusal = |kata: &Kata, setup: &str, args: &[&str]| {
        let output = kata.command(setup, &kata.script("echo QEMU has run")).args(args).output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && !message.contains("QEMU has run"), "{message}");
        message
    };
    assert!(refusal(&Kata::new("4.0.0"), "exec", &[]).contains("Kata 4.0.0 is too old"));

    let kata = Kata::new("4.1.0");
    assert!(refusal(&kata, "exec", &["-device", "vfio-pci,host=01:00.0"]).contains("VFIO devices"));
    assert!(refusal(&kata, "exec setpriv --bounding-set -sys_admin", &[]).contains("cannot create namespaces"));

    fs::write(kata.path("group"), format!("staff:x:{}:\n", KATA_USERS.start)).unwrap();
    let with_group =
        format!("exec unshare --mount sh -ec 'mount --bind $0 /etc/group; exec \"$@\"' {:?}", kata.path("group"));
    assert!(refusal(&kata, &with_group, &[]).contains("/etc/group gives staff an ID"));
}
