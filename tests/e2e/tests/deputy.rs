//! The confused deputy. An app owns the folder of its socket. If it puts a link to somebody else's socket in the place of its own, a caller
//! that trusts the path speaks with somebody else, in its own name and with its own rights.
//!
//! The same attack is run against callers by path, and against what our programs do. That it succeeds where nothing is in its way shows that
//! the other counts mean something.

use std::fs;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::mount::{MsFlags, mount};
use nova_daemon::broker::{AskError, ask};
use nova_daemon::socket_in;
use nova_e2e::lab::wait_for;
use nova_proto::broker::{Question, Refusal, What};
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;
use nova_uds_csi::broker::{Broker, BrokerSocket, ClientIds, serve};
use nova_uds_csi::carrier::Carrier;
use tokio::runtime::Runtime;

/// Set for the copy of this program that has mounts of its own: the folder for everything.
const INSIDE: &str = "NOVA_DEPUTY_FOLDER";
/// Calls in each leg that must not succeed once; a quarter of them through the broker, which is slower.
const CALLS: usize = 20_000;
/// Calls at most until the attack has succeeded on everybody.
const PATIENCE: usize = 100 * CALLS;
/// For an answer of the broker.
const ANSWER: Duration = Duration::from_secs(60);
const SOCKET: &str = "app.sock";
/// Whom the app would like to reach.
const VICTIMS: [&str; 5] =
    ["the supervisor's operator", "a policy server", "SPIRE's agent", "the app of another pod", "the broker"];
const BROKER: usize = 4;

#[test]
#[ignore = "userns: needs user namespaces"]
fn symlink_swap_never_redirects_connections() -> anyhow::Result<()> {
    if let Some(dir) = std::env::var_os(INSIDE) {
        return play(Path::new(&dir));
    }
    let dir = tempfile::tempdir()?;
    let mut child = Command::new("unshare");
    child.args(["--user", "--map-root-user", "--mount"]).arg(std::env::current_exe()?).env(INSIDE, dir.path());
    child.args(["--include-ignored", "--exact", std::thread::current().name().context("no test name")?]);
    let output = child.output().context("unshare")?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success() && text.contains(" 1 passed"), "{text}");
    Ok(())
}

/// Pods with and without a folder of the carrier's, and everybody whom their apps would like to reach.
struct Stage {
    carrier: Carrier,
    ours: PodUid,
    plain: PodUid,
    broker: PathBuf,
    file: SocketFile,
}

fn play(folder: &Path) -> anyhow::Result<()> {
    let stage = Stage::set(folder)?;
    let (ours, plain) = (stage.carrier.folder(&stage.ours), stage.carrier.folder(&stage.plain));
    let has_met_all = |met: &Met| met.victims.iter().all(|times| *times > 0);
    let red =
        attack("by path, in an ordinary folder", &plain, &by_path, |met| has_met_all(met) || met.calls() > PATIENCE)?;
    ensure!(has_met_all(&red), "the attack does not succeed, so the rest would show nothing");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for met in [
        attack("by path, in the carrier's folder", &ours, &by_path, enough(CALLS))?,
        attack("as a supervisor, in an ordinary folder", &plain, &|_: &Path| stage.open(&stage.plain), enough(CALLS))?,
        attack("as a supervisor, in the carrier's folder", &ours, &|_: &Path| stage.open(&stage.ours), enough(CALLS))?,
        attack("through the broker", &ours, &|_: &Path| stage.ask(&runtime), enough(CALLS / 4))?,
    ] {
        ensure!(met.victims == [0; VICTIMS.len()], "somebody else was called");
        ensure!(met.own > 0 && met.refused > 0, "the app did not swap while it was called");
    }
    Ok(())
}

/// So many calls, and as many more as come before the app has swapped: a busy machine may hold it up.
fn enough(calls: usize) -> impl Fn(&Met) -> bool {
    move |met| met.calls() >= calls && (met.own > 0 && met.calls() > met.own || met.calls() > PATIENCE)
}

impl Stage {
    fn set(folder: &Path) -> anyhow::Result<Self> {
        let carrier = Carrier { root: folder.join("pods"), size: 1 << 20, inodes: 64 };
        let [ours, other, plain] = [PodUid::new("ours")?, PodUid::new("other")?, PodUid::new("plain")?];
        let other = carrier.make(&other, 0)?.join(SOCKET);
        let victims = [folder.join("operator.sock"), folder.join("policy.sock"), folder.join("spire.sock"), other];
        for (number, victim) in (1..).zip(&victims) {
            listen(victim, number)?;
        }
        let broker = folder.join("broker.sock");
        start_broker(&broker, carrier.root.clone())?;
        // As the carrier's, but for the flag.
        let plain_folder = carrier.folder(&plain);
        fs::create_dir(&plain_folder)?;
        let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
        mount(Some("tmpfs"), &plain_folder, Some("tmpfs"), flags, Some("mode=2770,nr_inodes=64"))?;
        for folder in [plain_folder, carrier.make(&ours, 0)?] {
            listen(&folder.join(SOCKET), 0)?;
            for (number, victim) in victims.iter().chain([&broker]).enumerate() {
                symlink(victim, link(&folder, number))?;
            }
        }
        Ok(Self { carrier, ours, plain, broker, file: SocketFile::new(SOCKET)? })
    }

    /// As a supervisor calls that is root.
    fn open(&self, pod: &PodUid) -> anyhow::Result<Answer> {
        let folder = socket_in::folder(&self.carrier.root, pod);
        judge(folder.and_then(|folder| socket_in::open_in(folder.as_fd(), &self.file)))
    }

    /// As any other supervisor calls.
    fn ask(&self, runtime: &Runtime) -> anyhow::Result<Answer> {
        let question = Question { what: What::Dial, pod: self.ours.clone(), file: self.file.clone() };
        // A broker that is held up for longer than a supervisor waits is asked again.
        judge(wait_for("the broker", ANSWER, || match runtime.block_on(ask(&self.broker, &question)) {
            Ok(socket) => Ok(Ok(socket)),
            Err(AskError::Refused(refusal)) => Ok(Err(refusal)),
            Err(error) => Err(error.into()),
        })?)
    }
}

/// Whoever connects there is told this number, for as long as this program runs.
fn listen(path: &Path, number: u8) -> anyhow::Result<()> {
    let listener = UnixListener::bind(path).with_context(|| path.display().to_string())?;
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // A caller that has gone misses nothing.
            let _ = stream.and_then(|mut stream| stream.write_all(&[number]));
        }
    });
    Ok(())
}

fn start_broker(path: &Path, root: PathBuf) -> anyhow::Result<()> {
    let (socket, broker) =
        (BrokerSocket::bind(path, None)?, Arc::new(Broker::new(root, vec![0], ClientIds::DANGEROUS_ROOT)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || runtime.block_on(serve(&socket, broker)));
    Ok(())
}

/// Who answered how often.
#[derive(Debug, Default)]
struct Met {
    own: usize,
    victims: [usize; VICTIMS.len()],
    refused: usize,
}

/// What came of one call.
enum Answer {
    Own,
    Victim(usize),
    Refused,
}

impl Met {
    fn calls(&self) -> usize {
        self.own + self.refused + self.victims.iter().sum::<usize>()
    }

    fn note(&mut self, answer: &Answer) {
        match answer {
            Answer::Own => self.own += 1,
            Answer::Victim(victim) => self.victims[*victim] += 1,
            Answer::Refused => self.refused += 1,
        }
    }
}

/// Calls an app until it is enough, while the app swaps its socket for links as fast as it can. When it stops, it is reached again.
fn attack(
    how: &str,
    folder: &Path,
    call: &dyn Fn(&Path) -> anyhow::Result<Answer>,
    is_enough: impl Fn(&Met) -> bool,
) -> anyhow::Result<Met> {
    let (socket, is_over) = (folder.join(SOCKET), AtomicBool::new(false));
    let (met, swaps) = std::thread::scope(|scope| {
        let attacker = scope.spawn(|| swap(folder, &is_over));
        let met = call_until(&socket, call, is_enough);
        is_over.store(true, Ordering::Relaxed);
        (met, attacker.join())
    });
    let (met, swaps) = (met?, swaps.map_err(|_| anyhow::anyhow!("the attacker broke"))??);
    let reached = VICTIMS.iter().zip(met.victims).filter(|(_, times)| *times > 0);
    let reached: Vec<String> = reached.map(|(victim, times)| format!("{victim} {times}")).collect();
    let (calls, Met { own, refused, .. }) = (met.calls(), &met);
    println!("{how}: {calls} calls during {swaps} swaps, app {own}, refused {refused}, somebody else: {reached:?}");
    ensure!(matches!(call(&socket)?, Answer::Own), "the app is not reached any more");
    Ok(met)
}

fn call_until(
    socket: &Path,
    call: &dyn Fn(&Path) -> anyhow::Result<Answer>,
    is_enough: impl Fn(&Met) -> bool,
) -> anyhow::Result<Met> {
    let mut met = Met::default();
    while !is_enough(&met) {
        met.note(&call(socket)?);
    }
    Ok(met)
}

/// Something always stands under the socket's name: both names change their places in one step. In the end it is the socket again.
fn swap(folder: &Path, is_over: &AtomicBool) -> anyhow::Result<usize> {
    let (socket, mut swaps) = (folder.join(SOCKET), 0);
    let links: Vec<PathBuf> = (0..VICTIMS.len()).map(|victim| link(folder, victim)).collect();
    while !is_over.load(Ordering::Relaxed) {
        for link in links.iter().flat_map(|link| [link, link]) {
            renameat2(AT_FDCWD, &socket, AT_FDCWD, link, RenameFlags::RENAME_EXCHANGE)?;
            swaps += 1;
        }
    }
    Ok(swaps)
}

fn link(folder: &Path, victim: usize) -> PathBuf {
    folder.join(format!("link-{victim}"))
}

/// As a program calls that knows nothing of links.
fn by_path(socket: &Path) -> anyhow::Result<Answer> {
    match UnixStream::connect(socket) {
        Ok(stream) => who(stream),
        Err(error) => match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ELOOP) => Ok(Answer::Refused),
            // Only the broker's socket is of another kind than the caller's: the link was followed.
            Some(Errno::EPROTOTYPE) => Ok(Answer::Victim(BROKER)),
            _ => Err(error.into()),
        },
    }
}

fn judge(opened: Result<OwnedFd, Refusal>) -> anyhow::Result<Answer> {
    match opened {
        Ok(socket) => {
            let stream = UnixStream::from(socket);
            stream.set_nonblocking(false)?;
            who(stream)
        }
        Err(Refusal::Link) => Ok(Answer::Refused),
        // There are sockets and links, and the kind of one socket is wrong.
        Err(Refusal::NotASocket) => Ok(Answer::Victim(BROKER)),
        Err(other) => bail!("refused as {}", other.as_str()),
    }
}

/// Everybody says who he is: the app is 0.
fn who(mut stream: UnixStream) -> anyhow::Result<Answer> {
    let mut who = [0];
    stream.read_exact(&mut who).context("an answer")?;
    Ok(usize::from(who[0]).checked_sub(1).map_or(Answer::Own, Answer::Victim))
}
