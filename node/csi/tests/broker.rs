//! The broker, as supervisors and apps see it: folders of the carrier's kind, in namespaces of the test's own.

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
use nova_proto::broker::{RESPONSE_LEN, BrokerRequest, BrokerError, BrokerOperation, decode_response};
use nova_proto::ids::PodUid;
use nova_proto::uds::{EGRESS_SOCKET, SocketFile};
use nova_testkit::{TIMEOUT, unshared, wait_until};
use nova_uds_csi::broker::{Broker, BrokerSocket, ClientIds, serve};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketType};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// `MS_NOSYMFOLLOW` of `linux/mount.h`.
const NOSYMFOLLOW: u64 = 0x100;

/// A node with pods and a broker.
struct Fixture {
    runtime: Runtime,
    dir: tempfile::TempDir,
    broker: Arc<Broker>,
    task: JoinHandle<()>,
}

impl Fixture {
    /// Whose supervisors have this uid.
    fn new(supervisor_uid: u32) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let dir = tempfile::tempdir().expect("a folder");
        let (broker, task) = start_broker(&runtime, dir.path(), supervisor_uid);
        Self { runtime, dir, broker, task }
    }

    /// Another broker takes the place of this one, which then ends.
    fn replace_broker(&mut self) {
        let (broker, task) = start_broker(&self.runtime, self.dir.path(), 0);
        std::mem::replace(&mut self.task, task).abort();
        self.broker = broker;
    }

    /// The folder of a pod, as the carrier makes it.
    fn pod_dir(&self, pod: &str) -> PathBuf {
        let dir = self.dir.path().join(pod);
        fs::create_dir(&dir).expect("made");
        let flags =
            MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::from_bits_retain(NOSYMFOLLOW);
        mount(Some("tmpfs"), &dir, Some("tmpfs"), flags, Some("mode=2770,nr_inodes=64")).expect("mounted");
        dir
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("broker.sock")
    }

    fn request(&self, operation: BrokerOperation, pod: &str, file: &str) -> Result<OwnedFd, BrokerError> {
        let (socket, request) = (self.socket(), broker_request(operation, pod, file));
        let mut result = self.runtime.block_on(request_socket(&socket, &request));
        if matches!(result, Err(BrokerClientError::Unreachable(_))) {
            // A busy machine may need more than the second that it has. A broker that is held up needs more than two.
            result = self.runtime.block_on(request_socket(&socket, &request));
        }
        result.map_err(|error| match error {
            BrokerClientError::Rejected(error) => error,
            BrokerClientError::Unreachable(error) => panic!("no answer: {error}"),
        })
    }
}

impl Drop for Fixture {
    /// Without its mounts, the folder can be removed.
    fn drop(&mut self) {
        for entry in fs::read_dir(self.dir.path()).into_iter().flatten().flatten() {
            let _ = umount2(&entry.path(), MntFlags::MNT_DETACH);
        }
    }
}

fn start_broker(runtime: &Runtime, dir: &Path, supervisor_uid: u32) -> (Arc<Broker>, JoinHandle<()>) {
    let broker = Arc::new(Broker::new(dir.to_owned(), vec![supervisor_uid], ClientIds::DANGEROUS_ROOT));
    let socket = BrokerSocket::bind(&dir.join("broker.sock"), None).expect("bound");
    let shared = Arc::clone(&broker);
    let task = runtime.spawn(async move { serve(&socket, shared).await.expect("it serves") });
    (broker, task)
}

fn broker_request(operation: BrokerOperation, pod: &str, file: &str) -> BrokerRequest {
    let (pod, file) = (PodUid::new(pod).expect("a uid"), SocketFile::new(file).expect("a name"));
    BrokerRequest { operation, pod, file }
}

/// What tells one socket from another, whoever holds it.
fn socket_inode(socket: &OwnedFd) -> u64 {
    rustix::fs::fstat(socket.as_fd()).expect("it is open").st_ino
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn dials_only_app_sockets() {
    if !unshared::enter_mountns(&dials_only_app_sockets) {
        return;
    }
    let fixture = Fixture::new(0);
    let (a, b) = (fixture.pod_dir("pod-a"), fixture.pod_dir("pod-b"));
    let app = UnixListener::bind(a.join("app.sock")).expect("bound");
    let victim = UnixListener::bind(b.join("app.sock")).expect("bound");
    victim.set_nonblocking(true).expect("set");
    let mut connection = UnixStream::from(fixture.request(BrokerOperation::Dial, "pod-a", "app.sock").expect("connected"));
    connection.write_all(b"!").expect("written");
    app.accept().expect("a connection").0.read_exact(&mut [0]).expect("read");

    symlink(b.join("app.sock"), a.join("link.sock")).expect("planted");
    File::create(a.join("file")).expect("made");
    let plain = fixture.dir.path().join("pod-c");
    fs::create_dir(&plain).expect("made");
    let _listener = UnixListener::bind(plain.join("app.sock")).expect("bound");
    for (operation, pod, file, error) in [
        (BrokerOperation::Dial, "pod-a", "none.sock", BrokerError::Absent),
        (BrokerOperation::Dial, "pod-x", "app.sock", BrokerError::Absent),
        (BrokerOperation::Dial, "pod-a", "link.sock", BrokerError::Symlink),
        (BrokerOperation::Dial, "pod-a", "file", BrokerError::NotASocket),
        (BrokerOperation::Dial, "pod-c", "app.sock", BrokerError::UnmanagedDir),
        (BrokerOperation::Listen, "pod-c", EGRESS_SOCKET, BrokerError::UnmanagedDir),
        // Who calls the app would call out in its name.
        (BrokerOperation::Dial, "pod-a", EGRESS_SOCKET, BrokerError::Forbidden),
        (BrokerOperation::Listen, "pod-a", "app.sock", BrokerError::Forbidden),
    ] {
        assert_eq!(fixture.request(operation, pod, file).err(), Some(error), "{operation:?} {pod} {file}");
    }
    assert_eq!(victim.accept().expect_err("nobody came").kind(), io::ErrorKind::WouldBlock);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn rejects_other_uids_and_evicts_idle_clients() {
    if !unshared::enter_mountns(&rejects_other_uids_and_evicts_idle_clients) {
        return;
    }
    let strict = Fixture::new(1000);
    let _app = UnixListener::bind(strict.pod_dir("pod-a").join("app.sock")).expect("bound");
    assert_eq!(strict.request(BrokerOperation::Dial, "pod-a", "app.sock").err(), Some(BrokerError::Forbidden));

    let fixture = Fixture::new(0);
    let _app = UnixListener::bind(fixture.pod_dir("pod-a").join("app.sock")).expect("bound");
    let mode = fs::symlink_metadata(fixture.socket()).expect("it is there").mode();
    assert_eq!(mode & 0o7777, 0o660);
    let connect = |_| {
        let socket = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).expect("a socket");
        net::connect(&socket, &SocketAddrUnix::new(fixture.socket()).expect("short")).expect("connected");
        socket
    };
    // Far more than there are places.
    let silent: Vec<_> = (0..300).map(connect).collect();
    fixture.request(BrokerOperation::Dial, "pod-a", "app.sock").expect("answered all the same");
    for (socket, message) in silent.iter().rev().zip([&b""[..], b"\x01", &[1; 600]]) {
        // It may have lost its place by now.
        let _ = net::send(socket, message, SendFlags::NOSIGNAL);
    }
    fixture.request(BrokerOperation::Dial, "pod-a", "app.sock").expect("still answered");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn reports_full_directory() {
    if !unshared::enter_mountns(&reports_full_directory) {
        return;
    }
    let fixture = Fixture::new(0);
    let dir = fixture.pod_dir("pod-a");
    let full = (0..100).find(|index| File::create(dir.join(index.to_string())).is_err());
    assert!(full.is_some(), "the folder has an end");
    assert_eq!(fixture.request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET).err(), Some(BrokerError::DirFull));
    for index in ["0", "1", "2"] {
        fs::remove_file(dir.join(index)).expect("removed");
    }
    fixture.request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET).expect("there is room");
}

#[test]
fn serves_burst_of_clients() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("broker.sock");
    let broker =
        Broker::new(dir.path().to_owned(), vec![rustix::process::geteuid().as_raw()], ClientIds::DANGEROUS_ROOT);
    let socket = BrokerSocket::bind(&path, None).expect("bound");
    let request = broker_request(BrokerOperation::Dial, "pod-a", "app.sock").encode();
    // Far more than there are places, and all of them have asked before the first one is answered.
    let clients: Vec<OwnedFd> = std::iter::repeat_with(|| {
        let client = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).expect("a socket");
        net::connect(&client, &SocketAddrUnix::new(&path).expect("short")).expect("connected");
        net::send(&client, &request, SendFlags::NOSIGNAL).expect("asked");
        client
    })
    .take(300)
    .collect();
    // One thread, as the driver has.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let responses = async {
        for client in &clients {
            let mut response = [0; RESPONSE_LEN];
            let length = loop {
                match net::recv(client, response.as_mut_slice(), RecvFlags::DONTWAIT) {
                    Err(Errno::AGAIN) => tokio::time::sleep(Duration::from_millis(1)).await,
                    received => break received.expect("an answer").1,
                }
            };
            assert_eq!(decode_response(&response[..length]), Ok(Err(BrokerError::Absent)), "nobody is hung up on");
        }
    };
    runtime.block_on(async {
        tokio::select! {
            served = serve(&socket, Arc::new(broker)) => panic!("it serves until it is dropped: {served:?}"),
            result = tokio::time::timeout(TIMEOUT, responses) => result.expect("answers"),
        }
    });
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn shares_one_group_only_listener() {
    if !unshared::enter_mountns(&shares_one_group_only_listener) {
        return;
    }
    let fixture = Fixture::new(0);
    let dir = fixture.pod_dir("pod-a");
    // What a process that was killed has left.
    drop(UnixListener::bind(dir.join(EGRESS_SOCKET)).expect("bound"));
    let (path, listener) = (dir.join(EGRESS_SOCKET), || fixture.request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET));
    let (first, second) = (listener().expect("a listener"), listener().expect("a listener"));
    assert_eq!(socket_inode(&first), socket_inode(&second));
    assert_eq!(fs::symlink_metadata(&path).expect("it is there").mode() & 0o7777, 0o660);
    drop(first);
    let _client = UnixStream::connect(&path).expect("somebody listens");
    UnixListener::from(second).accept().expect("the caller is in the queue");
    // An app that removes it gets another one.
    let previous = socket_inode(&listener().expect("the same listener"));
    fs::remove_file(&path).expect("removed");
    assert_ne!(socket_inode(&listener().expect("another listener")), previous);
    UnixStream::connect(&path).expect("it is back");
    let names: Vec<_> = fs::read_dir(&dir).expect("read").map(|entry| entry.expect("read").file_name()).collect();
    assert_eq!(names, [EGRESS_SOCKET], "nothing else is left in the folder");

    let victim = fixture.dir.path().join("victim");
    symlink(&victim, dir.join("mesh.b.sock")).expect("planted");
    assert_eq!(fixture.request(BrokerOperation::Listen, "pod-a", "mesh.b.sock").err(), Some(BrokerError::Symlink));
    assert!(!victim.exists(), "a link is not followed");

    assert!(umount2(&dir, MntFlags::empty()).is_err(), "the sockets keep the folder busy");
    fixture.broker.release_pod(&PodUid::new("pod-a").expect("a uid"));
    // What was handed over last may be closed a moment after it was received.
    wait_until("the folder can go", || umount2(&dir, MntFlags::empty()).is_ok());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn never_dials_renamed_egress_socket() {
    if !unshared::enter_mountns(&never_dials_renamed_egress_socket) {
        return;
    }
    let fixture = Fixture::new(0);
    let dir = fixture.pod_dir("pod-a");
    let (egress, app) = (dir.join(EGRESS_SOCKET), dir.join("app.sock"));
    // A supervisor holds each of them for a moment longer than it has its name.
    let previous = fixture.request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET).expect("a listener");
    fs::rename(&egress, &app).expect("moved");
    assert_eq!(fixture.request(BrokerOperation::Dial, "pod-a", "app.sock").err(), Some(BrokerError::NotASocket));
    let _next = fixture.request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET).expect("another listener");
    assert_eq!(fixture.request(BrokerOperation::Dial, "pod-a", "app.sock").err(), Some(BrokerError::NotASocket));
    drop(previous);
    fs::remove_file(&app).expect("removed");
    let _app = UnixListener::bind(&app).expect("bound");
    fixture.request(BrokerOperation::Dial, "pod-a", "app.sock").expect("its own socket");
}

/// What callers saw.
#[derive(Default)]
struct ClientStats {
    stop: AtomicBool,
    /// By supervisor.
    responses: [AtomicUsize; 2],
    refused: AtomicUsize,
    aborted: AtomicUsize,
}

impl ClientStats {
    /// Calls until it is over.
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
        client.set_read_timeout(Some(TIMEOUT)).expect("set");
        let mut response = [0];
        let result = client.read_exact(&mut response);
        result.map_or(&self.aborted, |()| &self.responses[usize::from(response[0])])
    }

    /// Waits until this supervisor has answered more callers.
    fn wait_for_responses(&self, supervisor: usize) {
        let before = self.responses[supervisor].load(Ordering::Relaxed);
        wait_until("it answers", || self.responses[supervisor].load(Ordering::Relaxed) > before + 10);
    }
}

/// Ends the callers, also when the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Accepts as a supervisor does, and answers with its number.
async fn run_supervisor(broker: PathBuf, id: u8) {
    let accept = move |listener: nova_daemon::unix::UnixListener| async move {
        loop {
            let mut client = listener.accept().await.expect("a caller");
            // What the caller got is for the caller to say.
            let _ = client.write_all(&[id]).await;
            // The other supervisor shall have its turn.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    serve_brokered_listener(&broker, &broker_request(BrokerOperation::Listen, "pod-a", EGRESS_SOCKET), accept).await;
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn keeps_accepting_across_restarts() {
    if !unshared::enter_mountns(&keeps_accepting_across_restarts) {
        return;
    }
    let mut fixture = Fixture::new(0);
    let path = fixture.pod_dir("pod-a").join(EGRESS_SOCKET);
    let spawn_supervisor = |fixture: &Fixture, id| fixture.runtime.spawn(run_supervisor(fixture.socket(), id));
    let supervisors = [spawn_supervisor(&fixture, 0), spawn_supervisor(&fixture, 1)];
    wait_until("the socket is there", || path.exists());
    let stats = ClientStats::default();
    let inode = || fs::symlink_metadata(&path).expect("it is never gone").ino();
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
            wait_until("the new broker has a socket of its own", || inode() != previous);
            (0..2).for_each(|supervisor| stats.wait_for_responses(supervisor));
        }
    });
    let [refused, aborted] = [&stats.refused, &stats.aborted].map(|count| count.load(Ordering::Relaxed));
    println!("{:?} answers, {refused} callers refused, {aborted} cut", stats.responses);
    assert_eq!(refused, 0);
    assert!(aborted <= 1, "the supervisor that was killed had one caller at a time: {aborted}");
}
