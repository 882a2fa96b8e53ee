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
use nova_daemon::broker::{AskError, ask, keep_listening};
use nova_proto::broker::{ANSWER_LEN, Question, Refusal, What, decode_answer};
use nova_proto::ids::PodUid;
use nova_proto::uds::{CALL_SOCKET, SocketFile};
use nova_testkit::{PATIENCE, unshared, until};
use nova_uds_csi::broker::{Broker, BrokerSocket, ClientIds, serve};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketType};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// `MS_NOSYMFOLLOW` of `linux/mount.h`.
const NOSYMFOLLOW: u64 = 0x100;

/// A node with pods and a broker.
struct Node {
    runtime: Runtime,
    dir: tempfile::TempDir,
    broker: Arc<Broker>,
    serving: JoinHandle<()>,
}

impl Node {
    /// Whose supervisors have this uid.
    fn new(supervisor: u32) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let dir = tempfile::tempdir().expect("a folder");
        let (broker, serving) = start(&runtime, dir.path(), supervisor);
        Self { runtime, dir, broker, serving }
    }

    /// Another broker takes the place of this one, which then ends.
    fn replace_broker(&mut self) {
        let (broker, serving) = start(&self.runtime, self.dir.path(), 0);
        std::mem::replace(&mut self.serving, serving).abort();
        self.broker = broker;
    }

    /// The folder of a pod, as the carrier makes it.
    fn pod(&self, pod: &str) -> PathBuf {
        let folder = self.dir.path().join(pod);
        fs::create_dir(&folder).expect("made");
        let flags =
            MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::from_bits_retain(NOSYMFOLLOW);
        mount(Some("tmpfs"), &folder, Some("tmpfs"), flags, Some("mode=2770,nr_inodes=64")).expect("mounted");
        folder
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("broker.sock")
    }

    fn ask(&self, what: What, pod: &str, file: &str) -> Result<OwnedFd, Refusal> {
        let (socket, question) = (self.socket(), question(what, pod, file));
        let mut asked = self.runtime.block_on(ask(&socket, &question));
        if matches!(asked, Err(AskError::Unreachable(_))) {
            // A busy machine may need more than the second that it has. A broker that is held up needs more than two.
            asked = self.runtime.block_on(ask(&socket, &question));
        }
        asked.map_err(|error| match error {
            AskError::Refused(refusal) => refusal,
            AskError::Unreachable(error) => panic!("no answer: {error}"),
        })
    }
}

impl Drop for Node {
    /// Without its mounts, the folder can be removed.
    fn drop(&mut self) {
        for entry in fs::read_dir(self.dir.path()).into_iter().flatten().flatten() {
            let _ = umount2(&entry.path(), MntFlags::MNT_DETACH);
        }
    }
}

fn start(runtime: &Runtime, dir: &Path, supervisor: u32) -> (Arc<Broker>, JoinHandle<()>) {
    let broker = Arc::new(Broker::new(dir.to_owned(), vec![supervisor], ClientIds::DANGEROUS_ROOT));
    let socket = BrokerSocket::bind(&dir.join("broker.sock"), None).expect("bound");
    let answering = Arc::clone(&broker);
    let serving = runtime.spawn(async move { serve(&socket, answering).await.expect("it serves") });
    (broker, serving)
}

fn question(what: What, pod: &str, file: &str) -> Question {
    let (pod, file) = (PodUid::new(pod).expect("a uid"), SocketFile::new(file).expect("a name"));
    Question { what, pod, file }
}

/// What tells one socket from another, whoever holds it.
fn number(socket: &OwnedFd) -> u64 {
    rustix::fs::fstat(socket.as_fd()).expect("it is open").st_ino
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_supervisor_gets_connections_to_sockets_of_apps_and_to_nothing_else() {
    if !unshared::inside_with_mounts(&a_supervisor_gets_connections_to_sockets_of_apps_and_to_nothing_else) {
        return;
    }
    let node = Node::new(0);
    let (a, b) = (node.pod("pod-a"), node.pod("pod-b"));
    let app = UnixListener::bind(a.join("app.sock")).expect("bound");
    let victim = UnixListener::bind(b.join("app.sock")).expect("bound");
    victim.set_nonblocking(true).expect("set");
    let mut connection = UnixStream::from(node.ask(What::Dial, "pod-a", "app.sock").expect("connected"));
    connection.write_all(b"!").expect("written");
    app.accept().expect("a connection").0.read_exact(&mut [0]).expect("read");

    symlink(b.join("app.sock"), a.join("link.sock")).expect("planted");
    File::create(a.join("file")).expect("made");
    let plain = node.dir.path().join("pod-c");
    fs::create_dir(&plain).expect("made");
    let _there = UnixListener::bind(plain.join("app.sock")).expect("bound");
    for (what, pod, file, refusal) in [
        (What::Dial, "pod-a", "none.sock", Refusal::Absent),
        (What::Dial, "pod-x", "app.sock", Refusal::Absent),
        (What::Dial, "pod-a", "link.sock", Refusal::Link),
        (What::Dial, "pod-a", "file", Refusal::NotASocket),
        (What::Dial, "pod-c", "app.sock", Refusal::NotOurs),
        (What::Listen, "pod-c", CALL_SOCKET, Refusal::NotOurs),
        // Who calls the app would call out in its name.
        (What::Dial, "pod-a", CALL_SOCKET, Refusal::Forbidden),
        (What::Listen, "pod-a", "app.sock", Refusal::Forbidden),
    ] {
        assert_eq!(node.ask(what, pod, file).err(), Some(refusal), "{what:?} {pod} {file}");
    }
    assert_eq!(victim.accept().expect_err("nobody came").kind(), io::ErrorKind::WouldBlock);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn nobody_else_is_answered_and_who_says_nothing_holds_up_nobody() {
    if !unshared::inside_with_mounts(&nobody_else_is_answered_and_who_says_nothing_holds_up_nobody) {
        return;
    }
    let strict = Node::new(1000);
    let _app = UnixListener::bind(strict.pod("pod-a").join("app.sock")).expect("bound");
    assert_eq!(strict.ask(What::Dial, "pod-a", "app.sock").err(), Some(Refusal::Forbidden));

    let node = Node::new(0);
    let _app = UnixListener::bind(node.pod("pod-a").join("app.sock")).expect("bound");
    let mode = fs::symlink_metadata(node.socket()).expect("it is there").mode();
    assert_eq!(mode & 0o7777, 0o660);
    let connect = |_| {
        let socket = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).expect("a socket");
        net::connect(&socket, &SocketAddrUnix::new(node.socket()).expect("short")).expect("connected");
        socket
    };
    // Far more than there are places.
    let silent: Vec<_> = (0..300).map(connect).collect();
    node.ask(What::Dial, "pod-a", "app.sock").expect("answered all the same");
    for (socket, message) in silent.iter().rev().zip([&b""[..], b"\x01", &[1; 600]]) {
        // It may have lost its place by now.
        let _ = net::send(socket, message, SendFlags::NOSIGNAL);
    }
    node.ask(What::Dial, "pod-a", "app.sock").expect("still answered");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_that_has_filled_its_folder_is_told_apart_from_a_broker_that_fails() {
    if !unshared::inside_with_mounts(&an_app_that_has_filled_its_folder_is_told_apart_from_a_broker_that_fails) {
        return;
    }
    let node = Node::new(0);
    let folder = node.pod("pod-a");
    let full = (0..100).find(|number| File::create(folder.join(number.to_string())).is_err());
    assert!(full.is_some(), "the folder has an end");
    assert_eq!(node.ask(What::Listen, "pod-a", CALL_SOCKET).err(), Some(Refusal::FolderFull));
    for number in ["0", "1", "2"] {
        fs::remove_file(folder.join(number)).expect("removed");
    }
    node.ask(What::Listen, "pod-a", CALL_SOCKET).expect("there is room");
}

#[test]
fn each_of_a_crowd_that_asks_at_once_is_answered() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("broker.sock");
    let broker =
        Broker::new(dir.path().to_owned(), vec![rustix::process::geteuid().as_raw()], ClientIds::DANGEROUS_ROOT);
    let socket = BrokerSocket::bind(&path, None).expect("bound");
    let question = question(What::Dial, "pod-a", "app.sock").encode();
    // Far more than there are places, and all of them have asked before the first one is answered.
    let crowd: Vec<OwnedFd> = std::iter::repeat_with(|| {
        let asking = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).expect("a socket");
        net::connect(&asking, &SocketAddrUnix::new(&path).expect("short")).expect("connected");
        net::send(&asking, &question, SendFlags::NOSIGNAL).expect("asked");
        asking
    })
    .take(300)
    .collect();
    // One thread, as the driver has.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let answered = async {
        for asking in &crowd {
            let mut answer = [0; ANSWER_LEN];
            let length = loop {
                match net::recv(asking, answer.as_mut_slice(), RecvFlags::DONTWAIT) {
                    Err(Errno::AGAIN) => tokio::time::sleep(Duration::from_millis(1)).await,
                    received => break received.expect("an answer").1,
                }
            };
            assert_eq!(decode_answer(&answer[..length]), Ok(Err(Refusal::Absent)), "nobody is hung up on");
        }
    };
    runtime.block_on(async {
        tokio::select! {
            served = serve(&socket, Arc::new(broker)) => panic!("it serves until it is dropped: {served:?}"),
            all = tokio::time::timeout(PATIENCE, answered) => all.expect("answers"),
        }
    });
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn all_that_ask_get_one_listener_which_only_the_pods_group_may_use() {
    if !unshared::inside_with_mounts(&all_that_ask_get_one_listener_which_only_the_pods_group_may_use) {
        return;
    }
    let node = Node::new(0);
    let folder = node.pod("pod-a");
    // What a process that was killed has left.
    drop(UnixListener::bind(folder.join(CALL_SOCKET)).expect("bound"));
    let (path, listener) = (folder.join(CALL_SOCKET), || node.ask(What::Listen, "pod-a", CALL_SOCKET));
    let (first, second) = (listener().expect("a listener"), listener().expect("a listener"));
    assert_eq!(number(&first), number(&second));
    assert_eq!(fs::symlink_metadata(&path).expect("it is there").mode() & 0o7777, 0o660);
    drop(first);
    let _caller = UnixStream::connect(&path).expect("somebody listens");
    UnixListener::from(second).accept().expect("the caller is in the queue");
    // An app that removes it gets another one.
    let former = number(&listener().expect("the same listener"));
    fs::remove_file(&path).expect("removed");
    assert_ne!(number(&listener().expect("another listener")), former);
    UnixStream::connect(&path).expect("it is back");
    let names: Vec<_> = fs::read_dir(&folder).expect("read").map(|entry| entry.expect("read").file_name()).collect();
    assert_eq!(names, [CALL_SOCKET], "nothing else is left in the folder");

    let victim = node.dir.path().join("victim");
    symlink(&victim, folder.join("mesh.b.sock")).expect("planted");
    assert_eq!(node.ask(What::Listen, "pod-a", "mesh.b.sock").err(), Some(Refusal::Link));
    assert!(!victim.exists(), "a link is not followed");

    assert!(umount2(&folder, MntFlags::empty()).is_err(), "the sockets keep the folder busy");
    node.broker.forget(&PodUid::new("pod-a").expect("a uid"));
    // What was handed over last may be closed a moment after it was received.
    until("the folder can go", || umount2(&folder, MntFlags::empty()).is_ok());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_that_moves_its_way_out_to_where_it_is_called_is_not_called_there() {
    if !unshared::inside_with_mounts(&an_app_that_moves_its_way_out_to_where_it_is_called_is_not_called_there) {
        return;
    }
    let node = Node::new(0);
    let folder = node.pod("pod-a");
    let (way_out, app) = (folder.join(CALL_SOCKET), folder.join("app.sock"));
    // A supervisor holds each of them for a moment longer than it has its name.
    let former = node.ask(What::Listen, "pod-a", CALL_SOCKET).expect("a listener");
    fs::rename(&way_out, &app).expect("moved");
    assert_eq!(node.ask(What::Dial, "pod-a", "app.sock").err(), Some(Refusal::NotASocket));
    let _next = node.ask(What::Listen, "pod-a", CALL_SOCKET).expect("another listener");
    assert_eq!(node.ask(What::Dial, "pod-a", "app.sock").err(), Some(Refusal::NotASocket));
    drop(former);
    fs::remove_file(&app).expect("removed");
    let _own = UnixListener::bind(&app).expect("bound");
    node.ask(What::Dial, "pod-a", "app.sock").expect("its own socket");
}

/// What callers saw.
#[derive(Default)]
struct Seen {
    is_over: AtomicBool,
    /// By supervisor.
    answers: [AtomicUsize; 2],
    refused: AtomicUsize,
    cut: AtomicUsize,
}

impl Seen {
    /// Calls until it is over.
    fn call(&self, socket: &Path) {
        while !self.is_over.load(Ordering::Relaxed) {
            let counted = match UnixStream::connect(socket) {
                Ok(caller) => self.listen(caller),
                Err(_) => &self.refused,
            };
            counted.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn listen(&self, mut caller: UnixStream) -> &AtomicUsize {
        caller.set_read_timeout(Some(PATIENCE)).expect("set");
        let mut answer = [0];
        let answered = caller.read_exact(&mut answer);
        answered.map_or(&self.cut, |()| &self.answers[usize::from(answer[0])])
    }

    /// Waits until this supervisor has answered more callers.
    fn more_of(&self, supervisor: usize) {
        let before = self.answers[supervisor].load(Ordering::Relaxed);
        until("it answers", || self.answers[supervisor].load(Ordering::Relaxed) > before + 10);
    }
}

/// Ends the callers, also when the test fails.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Accepts as a supervisor does, and answers with its number.
async fn supervisor(broker: PathBuf, number: u8) {
    let accept = move |listener: nova_daemon::unix::UnixListener| async move {
        loop {
            let mut caller = listener.accept().await.expect("a caller");
            // What the caller got is for the caller to say.
            let _ = caller.write_all(&[number]).await;
            // The other supervisor shall have its turn.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    keep_listening(&broker, &question(What::Listen, "pod-a", CALL_SOCKET), accept).await;
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn no_caller_is_refused_while_brokers_and_supervisors_come_and_go() {
    if !unshared::inside_with_mounts(&no_caller_is_refused_while_brokers_and_supervisors_come_and_go) {
        return;
    }
    let mut node = Node::new(0);
    let path = node.pod("pod-a").join(CALL_SOCKET);
    let start = |node: &Node, number| node.runtime.spawn(supervisor(node.socket(), number));
    let supervisors = [start(&node, 0), start(&node, 1)];
    until("the socket is there", || path.exists());
    let seen = Seen::default();
    let inode = || fs::symlink_metadata(&path).expect("it is never gone").ino();
    std::thread::scope(|scope| {
        let _over = Over(&seen.is_over);
        for _ in 0..4 {
            scope.spawn(|| seen.call(&path));
        }
        (0..2).for_each(|supervisor| seen.more_of(supervisor));
        supervisors[0].abort();
        seen.more_of(1);
        start(&node, 0);
        seen.more_of(0);
        for _ in 0..3 {
            let former = inode();
            node.replace_broker();
            until("the new broker has a socket of its own", || inode() != former);
            (0..2).for_each(|supervisor| seen.more_of(supervisor));
        }
    });
    let [refused, cut] = [&seen.refused, &seen.cut].map(|count| count.load(Ordering::Relaxed));
    println!("{:?} answers, {refused} callers refused, {cut} cut", seen.answers);
    assert_eq!(refused, 0);
    assert!(cut <= 1, "the supervisor that was killed had one caller at a time: {cut}");
}
