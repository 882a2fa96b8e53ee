//! Tests for the socket broker from the side of supervisors and apps, using tmpfs pod directories in a private mount
//! namespace.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nova_daemon::broker::{BrokerClientError, request_socket, serve_brokered_listener};
use nova_proto::broker::{BrokerError, BrokerOperation, BrokerRequest, RESPONSE_LEN, decode_response};
use nova_proto::ids::PodUid;
use nova_proto::uds::{EGRESS_SOCKET, SocketFile};
use nova_testkit::{TIMEOUT, namespaces, wait_until};
use nova_uds_csi::broker::{Broker, BrokerSocket, ClientIds, serve};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketType};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// `MS_NOSYMFOLLOW` from `linux/mount.h`.
const NOSYMFOLLOW: u64 = 0x100;

/// A running broker and the root directory of its pods.
struct Fixture {
    runtime: Runtime,
    dir: tempfile::TempDir,
    broker: Arc<Broker>,
    task: JoinHandle<()>,
}

impl Fixture {
    /// Starts a broker that serves only `supervisor_uid`.
    fn new(supervisor_uid: u32) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (broker, task) = start_broker(&runtime, dir.path(), supervisor_uid);
        Self { runtime, dir, broker, task }
    }

    /// Starts a new broker on the same socket, then stops the old one.
    fn replace_broker(&mut self) {
        let (broker, task) = start_broker(&self.runtime, self.dir.path(), 0);
        std::mem::replace(&mut self.task, task).abort();
        self.broker = broker;
    }

    /// Creates and mounts a pod directory as the volume provisioner does.
    fn pod_dir(&self, pod: &str) -> PathBuf {
        let dir = self.dir.path().join(pod);
        fs::create_dir(&dir).unwrap();
        let flags =
            MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::from_bits_retain(NOSYMFOLLOW);
        mount(Some("tmpfs"), &dir, Some("tmpfs"), flags, Some("mode=2770,nr_inodes=64")).unwrap();
        dir
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("broker.sock")
    }

    fn dial_app(&self) -> Result<OwnedFd, BrokerError> {
        self.request(BrokerOperation::Dial, "pod-a", "app.sock")
    }

    fn listen_egress(&self) -> Result<OwnedFd, BrokerError> {
        self.request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET)
    }

    fn request(&self, operation: BrokerOperation, pod: &str, file: &str) -> Result<OwnedFd, BrokerError> {
        let socket = self.socket();
        let request = broker_request(operation, pod, file);
        let mut result = self.runtime.block_on(request_socket(&socket, &request));
        if matches!(result, Err(BrokerClientError::Unreachable(_))) {
            // Retry once: a loaded machine can miss the one-second timeout, but a blocked broker takes more than two
            // seconds.
            result = self.runtime.block_on(request_socket(&socket, &request));
        }

        result.map_err(|error| match error {
            BrokerClientError::Rejected(error) => error,
            BrokerClientError::Unreachable(error) => panic!("broker is unreachable: {error}"),
        })
    }
}

impl Drop for Fixture {
    /// Unmounts the pod directories so that the temporary directory can be removed.
    fn drop(&mut self) {
        for entry in fs::read_dir(self.dir.path()).into_iter().flatten().flatten() {
            let _ = umount2(&entry.path(), MntFlags::MNT_DETACH);
        }
    }
}

fn start_broker(runtime: &Runtime, dir: &Path, supervisor_uid: u32) -> (Arc<Broker>, JoinHandle<()>) {
    let broker = Arc::new(Broker::new(dir.to_owned(), vec![supervisor_uid], ClientIds::DANGEROUS_ROOT));
    let socket = BrokerSocket::bind(&dir.join("broker.sock"), None).unwrap();
    let shared = Arc::clone(&broker);
    let task = runtime.spawn(async move { serve(&socket, shared).await.unwrap() });
    (broker, task)
}

fn connect_seqpacket(path: &Path) -> OwnedFd {
    let socket = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
    net::connect(&socket, &SocketAddrUnix::new(path).unwrap()).unwrap();
    socket
}

pub(crate) fn broker_request(operation: BrokerOperation, pod: &str, file: &str) -> BrokerRequest {
    let pod = PodUid::new(pod).unwrap();
    let file = SocketFile::new(file).unwrap();
    BrokerRequest { operation, pod, file }
}

/// Returns the inode number, which identifies a socket across descriptors.
fn socket_inode(socket: &OwnedFd) -> u64 {
    rustix::fs::fstat(socket.as_fd()).unwrap().st_ino
}

#[test]
#[ignore = "needs user namespaces"]
fn dials_only_app_sockets() {
    if !namespaces::enter_mountns(&dials_only_app_sockets) {
        return;
    }
    let fixture = Fixture::new(0);
    let a = fixture.pod_dir("pod-a");
    let b = fixture.pod_dir("pod-b");
    let app = UnixListener::bind(a.join("app.sock")).unwrap();
    let victim = UnixListener::bind(b.join("app.sock")).unwrap();
    victim.set_nonblocking(true).unwrap();
    let mut connection = UnixStream::from(fixture.dial_app().unwrap());
    connection.write_all(b"!").unwrap();
    app.accept().unwrap().0.read_exact(&mut [0]).unwrap();

    symlink(b.join("app.sock"), a.join("link.sock")).unwrap();
    File::create(a.join("file")).unwrap();
    let plain = fixture.dir.path().join("pod-c");
    fs::create_dir(&plain).unwrap();
    let _listener = UnixListener::bind(plain.join("app.sock")).unwrap();
    for (operation, pod, file, error) in [
        (BrokerOperation::Dial, "pod-a", "none.sock", BrokerError::Absent),
        (BrokerOperation::Dial, "pod-x", "app.sock", BrokerError::Absent),
        (BrokerOperation::Dial, "pod-a", "link.sock", BrokerError::Symlink),
        (BrokerOperation::Dial, "pod-a", "file", BrokerError::NotASocket),
        (BrokerOperation::Dial, "pod-c", "app.sock", BrokerError::UnmanagedDir),
        (BrokerOperation::Listen, "pod-c", EGRESS_SOCKET, BrokerError::UnmanagedDir),
        // Dialing the egress socket would let a client of the app make outbound calls as the app.
        (BrokerOperation::Dial, "pod-a", EGRESS_SOCKET, BrokerError::Forbidden),
        (BrokerOperation::Listen, "pod-a", "app.sock", BrokerError::Forbidden),
    ] {
        assert_eq!(fixture.request(operation, pod, file).err(), Some(error), "{operation:?} {pod} {file}");
    }
    assert_eq!(victim.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_other_uids_and_evicts_idle_clients() {
    if !namespaces::enter_mountns(&rejects_other_uids_and_evicts_idle_clients) {
        return;
    }
    let strict = Fixture::new(1000);
    let _app = UnixListener::bind(strict.pod_dir("pod-a").join("app.sock")).unwrap();
    assert_eq!(strict.dial_app().err(), Some(BrokerError::Forbidden));

    let fixture = Fixture::new(0);
    let _app = UnixListener::bind(fixture.pod_dir("pod-a").join("app.sock")).unwrap();
    let mode = fs::symlink_metadata(fixture.socket()).unwrap().mode();
    assert_eq!(mode & 0o7777, 0o660);
    let connect = |_| connect_seqpacket(&fixture.socket());
    // Far more than the broker's connection limit.
    let silent: Vec<_> = (0..300).map(connect).collect();
    fixture.dial_app().unwrap();
    for (socket, message) in silent.iter().rev().zip([&b""[..], b"\x01", &[1; 600]]) {
        // The broker may already have evicted this connection.
        let _ = net::send(socket, message, SendFlags::NOSIGNAL);
    }
    fixture.dial_app().unwrap();
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_full_directory() {
    if !namespaces::enter_mountns(&reports_full_directory) {
        return;
    }

    let fixture = Fixture::new(0);
    let dir = fixture.pod_dir("pod-a");
    let full = (0..100).find(|index| File::create(dir.join(index.to_string())).is_err());
    assert!(full.is_some(), "inode limit was never reached");
    assert_eq!(fixture.listen_egress().err(), Some(BrokerError::DirFull));

    for index in ["0", "1", "2"] {
        fs::remove_file(dir.join(index)).unwrap();
    }

    fixture.listen_egress().unwrap();
}

#[test]
fn serves_burst_of_clients() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("broker.sock");
    let broker =
        Broker::new(dir.path().to_owned(), vec![rustix::process::geteuid().as_raw()], ClientIds::DANGEROUS_ROOT);
    let socket = BrokerSocket::bind(&path, None).unwrap();
    let request = broker_request(BrokerOperation::Dial, "pod-a", "app.sock").encode();

    // Far more clients than the connection limit, all of which send their request before the broker starts.
    let clients: Vec<OwnedFd> = (0..300).map(|_| connect_seqpacket(&path)).collect();
    for client in &clients {
        net::send(client, &request, SendFlags::NOSIGNAL).unwrap();
    }

    // Single-threaded, like the driver.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let responses = async {
        for client in &clients {
            let mut response = [0; RESPONSE_LEN];
            let length = loop {
                match net::recv(client, response.as_mut_slice(), RecvFlags::DONTWAIT) {
                    Err(Errno::AGAIN) => tokio::time::sleep(Duration::from_millis(1)).await,
                    received => break received.unwrap().1,
                }
            };

            let response = decode_response(&response[..length]);
            assert_eq!(response, Ok(Err(BrokerError::Absent)), "every client should get a response");
        }
    };

    runtime.block_on(async {
        tokio::select! {
            served = serve(&socket, Arc::new(broker)) => panic!("broker exited: {served:?}"),
            result = tokio::time::timeout(TIMEOUT, responses) => result.unwrap(),
        }
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn shares_one_group_only_listener() {
    if !namespaces::enter_mountns(&shares_one_group_only_listener) {
        return;
    }
    let fixture = Fixture::new(0);
    let dir = fixture.pod_dir("pod-a");
    // A stale socket left by a killed process.
    drop(UnixListener::bind(dir.join(EGRESS_SOCKET)).unwrap());
    let path = dir.join(EGRESS_SOCKET);
    let listener = || fixture.listen_egress();
    let first = listener().unwrap();
    let second = listener().unwrap();
    assert_eq!(socket_inode(&first), socket_inode(&second));
    assert_eq!(fs::symlink_metadata(&path).unwrap().mode() & 0o7777, 0o660);
    drop(first);
    let _client = UnixStream::connect(&path).unwrap();
    UnixListener::from(second).accept().unwrap();
    // If the app removes the socket, the broker creates a new one.
    let previous = socket_inode(&listener().unwrap());
    fs::remove_file(&path).unwrap();
    assert_ne!(socket_inode(&listener().unwrap()), previous);
    UnixStream::connect(&path).unwrap();
    let names: Vec<_> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, [EGRESS_SOCKET], "unexpected files in the pod directory");

    let victim = fixture.dir.path().join("victim");
    symlink(&victim, dir.join("mesh.b.sock")).unwrap();
    assert_eq!(fixture.request(BrokerOperation::Listen, "pod-a", "mesh.b.sock").err(), Some(BrokerError::Symlink));
    assert!(!victim.exists(), "symlink was followed");

    assert!(umount2(&dir, MntFlags::empty()).is_err(), "open sockets should keep the mount busy");
    fixture.broker.release_pod(&PodUid::new("pod-a").unwrap());
    // The broker may close its copy of the last descriptor shortly after the client receives it.
    wait_until("pod directory is unmounted", || umount2(&dir, MntFlags::empty()).is_ok());
}

#[test]
#[ignore = "needs user namespaces"]
fn never_dials_renamed_egress_socket() {
    if !namespaces::enter_mountns(&never_dials_renamed_egress_socket) {
        return;
    }

    let fixture = Fixture::new(0);
    let dir = fixture.pod_dir("pod-a");
    let egress = dir.join(EGRESS_SOCKET);
    let app = dir.join("app.sock");

    // A supervisor holds each listener briefly after it loses its name.
    let previous = fixture.listen_egress().unwrap();
    fs::rename(&egress, &app).unwrap();
    assert_eq!(fixture.dial_app().err(), Some(BrokerError::NotASocket));

    let _next = fixture.listen_egress().unwrap();
    assert_eq!(fixture.dial_app().err(), Some(BrokerError::NotASocket));

    drop(previous);
    fs::remove_file(&app).unwrap();
    let _app = UnixListener::bind(&app).unwrap();
    fixture.dial_app().unwrap();
}

/// Connection outcomes, counted across all client threads.
#[derive(Default)]
struct ClientStats {
    stop: AtomicBool,
    /// Responses received, indexed by supervisor.
    responses: [AtomicUsize; 2],
    refused: AtomicUsize,
    aborted: AtomicUsize,
}

impl ClientStats {
    /// Connects in a loop until `stop` is set.
    fn run_client(&self, socket: &Path) {
        while !self.stop.load(Ordering::Relaxed) {
            let counter = match UnixStream::connect(socket) {
                Ok(client) => self.read_response(client),
                Err(_) => &self.refused,
            };
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn read_response(&self, mut client: UnixStream) -> &AtomicUsize {
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut response = [0];
        let result = client.read_exact(&mut response);
        result.map_or(&self.aborted, |()| &self.responses[usize::from(response[0])])
    }

    /// Waits until `supervisor` has served more than ten further clients.
    fn wait_for_responses(&self, supervisor: usize) {
        let before = self.responses[supervisor].load(Ordering::Relaxed);
        wait_until("supervisor responds", || self.responses[supervisor].load(Ordering::Relaxed) > before + 10);
    }
}

/// Stops the client threads on drop, including when the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Accepts connections on the brokered listener as a supervisor does, and responds to each with `id`.
async fn run_supervisor(broker: PathBuf, id: u8) {
    let accept = move |listener: nova_daemon::net::unix::UnixListener| async move {
        loop {
            let mut client = listener.accept().await.unwrap();
            // Failures are counted on the client side.
            let _ = client.write_all(&[id]).await;
            // Yield to the other supervisor.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    serve_brokered_listener(&broker, &broker_request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET), accept).await;
}

#[test]
#[ignore = "needs user namespaces"]
fn keeps_accepting_across_restarts() {
    if !namespaces::enter_mountns(&keeps_accepting_across_restarts) {
        return;
    }

    let mut fixture = Fixture::new(0);
    let path = fixture.pod_dir("pod-a").join(EGRESS_SOCKET);
    let spawn_supervisor = |fixture: &Fixture, id| fixture.runtime.spawn(run_supervisor(fixture.socket(), id));
    let supervisors = [spawn_supervisor(&fixture, 0), spawn_supervisor(&fixture, 1)];
    wait_until("egress socket exists", || path.exists());

    let stats = ClientStats::default();
    let inode = || fs::symlink_metadata(&path).unwrap().ino();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stats.stop);
        for _ in 0..4 {
            scope.spawn(|| stats.run_client(&path));
        }

        (0..2).for_each(|supervisor| stats.wait_for_responses(supervisor));
        supervisors[0].abort();
        stats.wait_for_responses(1);
        spawn_supervisor(&fixture, 0);
        stats.wait_for_responses(0);

        for _ in 0..3 {
            let previous = inode();
            fixture.replace_broker();
            wait_until("new broker has replaced the socket", || inode() != previous);
            (0..2).for_each(|supervisor| stats.wait_for_responses(supervisor));
        }
    });

    let [refused, aborted] = [&stats.refused, &stats.aborted].map(|count| count.load(Ordering::Relaxed));
    println!("{:?} responses, {refused} connections refused, {aborted} aborted", stats.responses);
    assert_eq!(refused, 0);
    assert!(aborted <= 1, "killing a supervisor should abort at most one connection: {aborted}");
}
