//! Confused deputy test. An app owns the directory that holds its socket. If it replaces the socket with a symlink to
//! another socket, a client that trusts the path connects to that victim with its own identity and privileges.
//!
//! The same attack runs against a naive path-based client and against our programs. It must succeed against the naive
//! client, which shows that the other results are meaningful.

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
use nova_daemon::broker::{BrokerClientError, request_socket};
use nova_daemon::net::pod_socket;
use nova_e2e::lab::wait_for;
use nova_proto::broker::{BrokerError, BrokerOperation, BrokerRequest};
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;
use nova_uds_csi::broker::{Broker, BrokerSocket, ClientIds, serve};
use nova_uds_csi::provisioner::VolumeProvisioner;
use tokio::runtime::Runtime;

/// Set in the re-executed test process, which has its own mount namespace. Holds the working directory.
const WORK_DIR_ENV: &str = "NOVA_DEPUTY_DIR";
/// Connections per scenario, none of which may reach a victim. The slower broker scenario makes a quarter as many.
const ATTEMPTS: usize = 20_000;
/// Maximum number of connections to wait for the attack to take effect.
const MAX_ATTEMPTS: usize = 100 * ATTEMPTS;
/// Timeout for a broker response.
const BROKER_TIMEOUT: Duration = Duration::from_secs(60);
const SOCKET: &str = "app.sock";
/// The sockets that the app tries to redirect clients to.
const VICTIMS: [&str; 5] =
    ["the admin socket", "a policy server", "the SPIRE agent", "another pod's app", "the broker"];
const BROKER_INDEX: usize = 4;

#[test]
#[ignore = "needs user namespaces"]
fn symlink_swap_never_redirects_connections() -> anyhow::Result<()> {
    if let Some(dir) = std::env::var_os(WORK_DIR_ENV) {
        return run_attacks(Path::new(&dir));
    }

    let dir = tempfile::tempdir()?;
    let mut child = Command::new("unshare");
    child.args(["--user", "--map-root-user", "--mount"]).arg(std::env::current_exe()?).env(WORK_DIR_ENV, dir.path());
    child.args(["--include-ignored", "--exact", std::thread::current().name().context("no test name")?]);
    let output = child.output().context("unshare")?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success() && text.contains(" 1 passed"), "{text}");
    Ok(())
}

/// One pod with a provisioned volume, one with a plain directory, and the victim sockets.
struct Fixture {
    provisioner: VolumeProvisioner,
    provisioned: PodUid,
    plain: PodUid,
    broker: PathBuf,
    file: SocketFile,
}

fn run_attacks(dir: &Path) -> anyhow::Result<()> {
    let fixture = Fixture::new(dir)?;
    let provisioned = fixture.provisioner.dir(&fixture.provisioned);
    let plain = fixture.provisioner.dir(&fixture.plain);
    let reached_all_victims = |tally: &Tally| tally.victims.iter().all(|count| *count > 0);
    let baseline = attack("by path, plain directory", &plain, &by_path, |tally| {
        reached_all_victims(tally) || tally.attempts() > MAX_ATTEMPTS
    })?;
    ensure!(
        reached_all_victims(&baseline),
        "the attack failed against a naive client, so the other scenarios would prove nothing"
    );

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for tally in [
        attack("by path, provisioned volume", &provisioned, &by_path, done_after(ATTEMPTS))?,
        attack(
            "root supervisor, plain directory",
            &plain,
            &|_: &Path| fixture.connect_directly(&fixture.plain),
            done_after(ATTEMPTS),
        )?,
        attack(
            "root supervisor, provisioned volume",
            &provisioned,
            &|_: &Path| fixture.connect_directly(&fixture.provisioned),
            done_after(ATTEMPTS),
        )?,
        attack(
            "through the broker",
            &provisioned,
            &|_: &Path| fixture.connect_via_broker(&runtime),
            done_after(ATTEMPTS / 4),
        )?,
    ] {
        ensure!(tally.victims == [0; VICTIMS.len()], "a connection reached a victim");
        ensure!(tally.own > 0 && tally.refused > 0, "no swap happened during the scenario");
    }
    Ok(())
}

/// Returns a predicate that holds after `calls` connections, provided that a swap has been observed. A loaded machine
/// may delay the attacker.
fn done_after(attempts: usize) -> impl Fn(&Tally) -> bool {
    move |tally| {
        tally.attempts() >= attempts
            && (tally.own > 0 && tally.attempts() > tally.own || tally.attempts() > MAX_ATTEMPTS)
    }
}

impl Fixture {
    fn new(dir: &Path) -> anyhow::Result<Self> {
        let provisioner = VolumeProvisioner { root: dir.join("pods"), size: 1 << 20, inodes: 64 };
        let [provisioned, other, plain] = [PodUid::new("ours")?, PodUid::new("other")?, PodUid::new("plain")?];
        let other = provisioner.provision(&other, 0)?.join(SOCKET);
        let victims = [dir.join("operator.sock"), dir.join("policy.sock"), dir.join("spire.sock"), other];
        for (id, victim) in (1..).zip(&victims) {
            listen(victim, id)?;
        }

        let broker = dir.join("broker.sock");
        start_broker(&broker, provisioner.root.clone())?;

        // Mounted like a provisioned volume, but without `nosymfollow`.
        let plain_dir = provisioner.dir(&plain);
        fs::create_dir(&plain_dir)?;
        let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
        mount(Some("tmpfs"), &plain_dir, Some("tmpfs"), flags, Some("mode=2770,nr_inodes=64"))?;

        for dir in [plain_dir, provisioner.provision(&provisioned, 0)?] {
            listen(&dir.join(SOCKET), 0)?;
            for (index, victim) in victims.iter().chain([&broker]).enumerate() {
                symlink(victim, link_path(&dir, index))?;
            }
        }

        Ok(Self { provisioner, provisioned, plain, broker, file: SocketFile::new(SOCKET)? })
    }

    /// Connects the way a root supervisor does.
    fn connect_directly(&self, pod: &PodUid) -> anyhow::Result<ConnectOutcome> {
        let dir = pod_socket::open_dir(&self.provisioner.root, pod);
        classify(dir.and_then(|dir| pod_socket::connect_in(dir.as_fd(), &self.file)))
    }

    /// Connects through the broker, the way a rootless supervisor does.
    fn connect_via_broker(&self, runtime: &Runtime) -> anyhow::Result<ConnectOutcome> {
        let request =
            BrokerRequest { operation: BrokerOperation::Dial, pod: self.provisioned.clone(), file: self.file.clone() };
        // Retry if the broker stalls past the client's timeout.
        classify(wait_for("the broker", BROKER_TIMEOUT, || {
            match runtime.block_on(request_socket(&self.broker, &request)) {
                Ok(socket) => Ok(Ok(socket)),
                Err(BrokerClientError::Rejected(error)) => Ok(Err(error)),
                Err(error) => Err(error.into()),
            }
        })?)
    }
}

/// Listens on `path` for the rest of the process, and sends `id` to each client.
fn listen(path: &Path, id: u8) -> anyhow::Result<()> {
    let listener = UnixListener::bind(path).with_context(|| path.display().to_string())?;
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // The client may already have disconnected.
            let _ = stream.and_then(|mut stream| stream.write_all(&[id]));
        }
    });

    Ok(())
}

fn start_broker(path: &Path, root: PathBuf) -> anyhow::Result<()> {
    let socket = BrokerSocket::bind(path, None)?;
    let broker = Arc::new(Broker::new(root, vec![0], ClientIds::DANGEROUS_ROOT));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::spawn(move || runtime.block_on(serve(&socket, broker)));
    Ok(())
}

/// Number of connections by outcome.
#[derive(Debug, Default)]
struct Tally {
    own: usize,
    victims: [usize; VICTIMS.len()],
    refused: usize,
}

/// Outcome of one connection.
enum ConnectOutcome {
    Own,
    Victim(usize),
    Refused,
}

impl Tally {
    fn attempts(&self) -> usize {
        self.own + self.refused + self.victims.iter().sum::<usize>()
    }

    fn record(&mut self, outcome: &ConnectOutcome) {
        match outcome {
            ConnectOutcome::Own => self.own += 1,
            ConnectOutcome::Victim(victim) => self.victims[*victim] += 1,
            ConnectOutcome::Refused => self.refused += 1,
        }
    }
}

/// Connects to the app until `is_done` holds, while the app swaps its socket with symlinks as fast as it can. Then
/// checks that the app is reachable once the swapping stops.
fn attack(
    scenario: &str,
    dir: &Path,
    connect: &dyn Fn(&Path) -> anyhow::Result<ConnectOutcome>,
    is_done: impl Fn(&Tally) -> bool,
) -> anyhow::Result<Tally> {
    let socket = dir.join(SOCKET);
    let stop = AtomicBool::new(false);
    let (tally, swaps) = std::thread::scope(|scope| {
        let attacker = scope.spawn(|| swap_socket(dir, &stop));
        let tally = connect_until(&socket, connect, is_done);
        stop.store(true, Ordering::Relaxed);
        (tally, attacker.join())
    });

    let tally = tally?;
    let swaps = swaps.map_err(|_| anyhow::anyhow!("attacker thread panicked"))??;
    let reached = VICTIMS.iter().zip(tally.victims).filter(|(_, count)| *count > 0);
    let reached: Vec<String> = reached.map(|(victim, count)| format!("{victim} {count}")).collect();
    let attempts = tally.attempts();
    let Tally { own, refused, .. } = &tally;
    println!(
        "{scenario}: {attempts} connections during {swaps} swaps, app {own}, rejected {refused}, victims {reached:?}"
    );
    ensure!(matches!(connect(&socket)?, ConnectOutcome::Own), "the app is no longer reachable");
    Ok(tally)
}

fn connect_until(
    socket: &Path,
    connect: &dyn Fn(&Path) -> anyhow::Result<ConnectOutcome>,
    is_done: impl Fn(&Tally) -> bool,
) -> anyhow::Result<Tally> {
    let mut tally = Tally::default();
    while !is_done(&tally) {
        tally.record(&connect(socket)?);
    }
    Ok(tally)
}

/// Swaps the socket with each symlink until `stop` is set. `RENAME_EXCHANGE` is atomic, so the socket path always
/// exists. The real socket is back in place on return.
fn swap_socket(dir: &Path, stop: &AtomicBool) -> anyhow::Result<usize> {
    let socket = dir.join(SOCKET);
    let mut swaps = 0;
    let links: Vec<PathBuf> = (0..VICTIMS.len()).map(|victim| link_path(dir, victim)).collect();
    while !stop.load(Ordering::Relaxed) {
        for link in links.iter().flat_map(|link| [link, link]) {
            renameat2(AT_FDCWD, &socket, AT_FDCWD, link, RenameFlags::RENAME_EXCHANGE)?;
            swaps += 1;
        }
    }

    Ok(swaps)
}

fn link_path(dir: &Path, victim: usize) -> PathBuf {
    dir.join(format!("link-{victim}"))
}

/// Connects like a naive client that follows symlinks.
fn by_path(socket: &Path) -> anyhow::Result<ConnectOutcome> {
    match UnixStream::connect(socket) {
        Ok(stream) => identify_peer(stream),
        Err(error) => match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ELOOP) => Ok(ConnectOutcome::Refused),
            // Only the broker's socket has a different type, so the symlink was followed.
            Some(Errno::EPROTOTYPE) => Ok(ConnectOutcome::Victim(BROKER_INDEX)),
            _ => Err(error.into()),
        },
    }
}

fn classify(opened: Result<OwnedFd, BrokerError>) -> anyhow::Result<ConnectOutcome> {
    match opened {
        Ok(socket) => {
            let stream = UnixStream::from(socket);
            stream.set_nonblocking(false)?;
            identify_peer(stream)
        }
        Err(BrokerError::Symlink) => Ok(ConnectOutcome::Refused),
        // The directory holds only sockets and symlinks, so this means the broker's socket, which has a different type.
        Err(BrokerError::NotASocket) => Ok(ConnectOutcome::Victim(BROKER_INDEX)),
        Err(other) => bail!("unexpected broker error: {}", other.as_str()),
    }
}

/// Reads the ID that every listener sends. The app's ID is 0.
fn identify_peer(mut stream: UnixStream) -> anyhow::Result<ConnectOutcome> {
    let mut id = [0];
    stream.read_exact(&mut id).context("failed to read the listener ID")?;
    Ok(usize::from(id[0]).checked_sub(1).map_or(ConnectOutcome::Own, ConnectOutcome::Victim))
}
