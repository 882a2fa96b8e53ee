//! The Unix sockets between a container and its supervisors.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::oci::busybox;
use nova_testkit::wait_for;

use crate::common::{Host, TIMEOUT};

/// A container whose app echoes on the published port 7000.
struct EchoServer {
    pod_dir: PathBuf,
    /// The launcher, which shares its mounts with `nova-init` and the relay.
    launcher: Pid,
}

impl EchoServer {
    fn start(host: &Host) -> Self {
        let image = busybox().write(&host.dir().join("busybox"));
        host.nova(&format!("run -d --isolation container --name echo -p 7000:7000 {image} nc -ll -p 7000 -e cat"));
        wait_for("the app echoes", connect);

        let status = host.json("node status --json");
        let pod = &status["pods"][0];
        let processes: Vec<(String, i32)> = serde_json::from_value(pod["pids"].clone()).unwrap();
        let names: Vec<_> = processes.iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["guest", "monitor"]);

        Self { pod_dir: pod["shared_dir"].as_str().unwrap().into(), launcher: Pid::from_raw(processes[0].1) }
    }

    /// Returns a path in the guest's view of the link.
    fn link(&self, name: &str) -> PathBuf {
        format!("/proc/{}/root/run/nova/link/{name}", self.launcher).into()
    }
}

/// Returns a connection on which the app has echoed a byte.
fn connect() -> Option<TcpStream> {
    let mut stream = TcpStream::connect("127.0.0.1:7000").ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"x").ok()?;
    stream.read_exact(&mut [0]).ok()?;
    Some(stream)
}

#[test]
#[ignore = "needs root and nova tools"]
fn guest_cannot_change_listeners() {
    let Some(host) = Host::enter(&guest_cannot_change_listeners).map(Host::rootless) else { return };
    let server = EchoServer::start(&host);

    let listener = server.link("host/15001");
    assert!(listener.exists());
    for result in [fs::remove_file(&listener), symlink("/", server.link("host/15002"))] {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    }

    let linked = fs::hard_link(&listener, server.link("guest/copy"));
    assert_eq!(linked.unwrap_err().kind(), ErrorKind::CrossesDevices);

    // A supervisor cannot redirect the guest either.
    symlink("15001", server.pod_dir.join("host/15002")).unwrap();
    assert!(server.link("host/15002").is_symlink() && !server.link("host/15002").exists());

    assert!(host.error("exec echo ls /run/nova/link").contains("No such file"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn supervisor_follows_no_symlink() {
    let Some(host) = Host::enter(&supervisor_follows_no_symlink) else { return };
    let server = EchoServer::start(&host);

    // The same relay serves the other pod's socket, so it would accept the boot token.
    let socket = server.pod_dir.join("guest/15080");
    let other = server.pod_dir.with_file_name("other").join("guest/15080");
    fs::create_dir_all(other.parent().unwrap()).unwrap();
    fs::hard_link(&socket, &other).unwrap();

    symlink(&other, server.link("guest/new")).unwrap();
    fs::rename(server.link("guest/new"), server.link("guest/15080")).unwrap();
    assert!(connect().is_none());

    fs::rename(other, socket).unwrap();
    wait_for("the app echoes again", connect);
}

#[test]
#[ignore = "needs root and nova tools"]
fn killed_relay_resets_client() {
    let Some(host) = Host::enter(&killed_relay_resets_client) else { return };
    let server = EchoServer::start(&host);
    let mut client = connect().unwrap();

    kill(server.launcher, Signal::SIGKILL).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}
