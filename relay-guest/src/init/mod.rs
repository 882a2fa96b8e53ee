//! nova-init: prepares the guest, starts the relay, then the app, and lives as long as both. Or as a service of a guest whose programs
//! somebody else starts: then there is no app, and no mount is made.
//!
//! ```text
//! read config -> (microVM: mounts, modules) -> lo, workload IP, no IPv6 -> hosts, egress sockets, tun0 -> relay ready
//!             -> (syscalls: forwarder ready) -> CAs to trust -> app; the CAs are kept up to date
//! app ends             -> relay is stopped   -> its exit code, or power off
//! relay ends           -> app is killed      -> 70: an app without its relay reaches nothing; novalet starts a new guest
//! forwarder ends       -> app is killed      -> 70: what its filter does not allow by itself fails for ever
//! SIGTERM, SIGINT      -> app, then relay    -> the app's exit code, or power off
//! the node's agent (stop.rs)                 -> the same
//!
//! as a service:
//! wait for the configuration (push.rs) -> lo, workload IP, no IPv6 -> egress sockets, tun0 -> relay, forwarder, CAs -> answer "ready"
//! relay or forwarder ends -> power off, or 70 where `at_end` is `exit`: no container goes on without them
//! SIGTERM, SIGINT         -> relay is stopped -> 0: whoever stops the service also decides about the machine
//! ```

pub mod children;
pub mod config;
mod folders;
mod furnish;
pub mod mounts;
pub mod net;
pub mod ping;
pub mod privileges;
mod push;
pub mod sockets;
pub mod source;
mod stop;
pub mod surroundings;
pub mod trust;

use std::convert::Infallible;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::prctl;
use nix::unistd::{Pid, getegid};
use nova_proto::link::RELAY_READY;
use tokio::sync::oneshot;

use self::children::{Children, FORWARDER, RELAY, StartError};
use self::config::{GuestConfig, GuestConfigError};
use self::mounts::MachineError;
use self::net::NetError;
use self::push::ConfigListener;
use self::sockets::SocketError;
use self::source::{PushAddress, ConfigSource};
use self::stop::ShutdownRequests;
use crate::handover::RelayFds;

/// Exit code when relay or forwarder ended first (EX_SOFTWARE of sysexits.h).
const EXIT_SERVICE_DIED: i32 = 70;
/// Exit code of a service that was told to stop.
const EXIT_STOPPED: i32 = 0;
/// For the app to end after SIGTERM.
const APP_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Where a machine says whether files that are only in memory can be executed. 2: none can, whatever a program asks for.
const MEMFD_NOEXEC_PATH: &str = "/proc/sys/vm/memfd_noexec";
/// For relay and forwarder; they have nothing to finish once the app is gone.
const SERVICE_STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the guest does not run.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// No valid configuration.
    #[error(transparent)]
    Config(#[from] GuestConfigError),
    /// Nobody can push one.
    #[error(
        "cannot wait for a configuration on {address}: {source}; a guest needs vsock in its kernel, and one nova-init"
    )]
    Listen {
        /// Where.
        address: PushAddress,
        /// Why.
        source: io::Error,
    },
    /// The machine.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The network.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The hosts file.
    #[error("cannot write the hosts file {path}: {source}", path = .path.display())]
    Hosts {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The egress sockets.
    #[error(transparent)]
    Sockets(#[from] SocketError),
    /// The certificates that the app shall trust.
    #[error("cannot write the certificates to trust to trust_dir: {0}; give a folder that nova-init may write to")]
    Trust(#[source] io::Error),
    /// Relay or app.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The runtime or its signals.
    #[error("cannot run: {0}")]
    Runtime(#[from] io::Error),
}

/// Runs the guest to its end; returns the exit code. In a microVM it powers the machine off instead of returning.
///
/// # Errors
/// When the guest cannot be prepared; what was started is stopped first.
pub fn run(source: &ConfigSource) -> Result<i32, InitError> {
    let mut active_config = None;
    let result = match source {
        ConfigSource::File(path) => GuestConfig::load(path)
            .map_err(InitError::from)
            .and_then(|config| block_on(run_guest(active_config.insert(config), oneshot::channel().0))),
        ConfigSource::Pushed(address) => block_on(run_pushed(address, &mut active_config)),
    };
    // A machine's first process must not just end: the kernel would panic over the message.
    let power_off = active_config.map_or(std::process::id() == 1, |config| should_power_off(&config, &result));
    if power_off {
        match &result {
            Ok(code) => eprintln!("nova-init: the guest ended with code {code}"),
            Err(error) => eprintln!("nova-init: {error}"),
        }
        mounts::power_off()?;
    }
    result
}

/// That of a first process always ends with it. That of a service does, unless somebody has stopped the service.
fn should_power_off(config: &GuestConfig, result: &Result<i32, InitError>) -> bool {
    config.is_guest_init || config.powers_off() && !matches!(result, Ok(EXIT_STOPPED))
}

fn block_on(guest: impl Future<Output = Result<i32, InitError>>) -> Result<i32, InitError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(guest)
}

/// Waits for the configuration, and tells whoever pushed it how the guest fares. `taken` is the one that it runs by.
async fn run_pushed(address: &PushAddress, active_config: &mut Option<GuestConfig>) -> Result<i32, InitError> {
    let listener = ConfigListener::bind(address).map_err(|source| InitError::Listen { address: address.clone(), source })?;
    eprintln!("nova-init: waits for its configuration on {address}");
    let (config, client) = listener.first_valid().await;
    let (ready, ready_rx) = oneshot::channel();
    let guest = Box::pin(run_guest(active_config.insert(config), ready));
    tokio::select! {
        result = client.run_and_report(guest, ready_rx) => result,
        never = listener.reject_further() => match never {},
    }
}

/// `ready` is told when everything serves.
async fn run_guest(config: &GuestConfig, ready: oneshot::Sender<()>) -> Result<i32, InitError> {
    if config.is_guest_init {
        mounts::prepare(config)?;
    } else {
        // As the first process of a machine does by itself: orphans come to us.
        prctl::set_child_subreaper(true).map_err(io::Error::from)?;
    }
    net::prepare(config.workload_ip, config.for_relay().lowest_privileged_port()).await?;
    if let Some(path) = &config.hosts_file {
        surroundings::write_hosts(path, config).map_err(|source| InitError::Hosts { path: path.clone(), source })?;
    }
    let relay_fds = RelayFds { sockets: sockets::bind_all(config)?, tun: ping_device(config).await? };
    let mut children = Children::new()?;
    let mut stop = ShutdownRequests::new()?;
    let result = supervise(config, relay_fds, &mut children, &mut stop, ready).await;
    if !config.is_guest_init {
        children.kill_orphans().await;
    }
    result
}

async fn ping_device(config: &GuestConfig) -> Result<Option<OwnedFd>, NetError> {
    if !config.icmp {
        return Ok(None);
    }
    // The app's group is that of its user; where it keeps ours, so does the group.
    let group = config.app_uid.unwrap_or_else(|| getegid().as_raw());
    ping::prepare(config.workload_ip, config.relay_uid, group).await.map(Some)
}

async fn supervise(
    config: &GuestConfig,
    relay_fds: RelayFds,
    children: &mut Children,
    stop: &mut ShutdownRequests,
    ready: oneshot::Sender<()>,
) -> Result<i32, InitError> {
    let relay = children.start_relay(config, relay_fds).await?;
    if config.is_guest_init {
        eprintln!("{RELAY_READY}");
    }
    let forwarder = if config.syscalls { Some(start_forwarder(config, children).await?) } else { None };
    let (trust, refresher) = trust::prepare(config).await.map_err(InitError::Trust)?;
    let app = if config.is_service() {
        None
    } else {
        stop.listen(config)?;
        Some(children.start_app(config, trust.as_ref())?)
    };
    // Who started us with a file waits for nothing.
    let _ = ready.send(());
    let code = tokio::select! {
        never = refresh_trust(refresher) => match never {},
        (pid, code) = children.wait_any() => {
            let service = if pid == relay { RELAY } else { FORWARDER };
            match app {
                Some(app) if pid == app => code,
                Some(app) => handle_service_exit(children, service, app, code).await,
                None => {
                    report_exit(service, code);
                    // Containers still run, and one could take the relay's place: what is left is not asked to end, but killed.
                    return Ok(EXIT_SERVICE_DIED);
                }
            }
        }
        () = stop.recv() => match app {
            Some(app) => children.stop(app, APP_STOP_TIMEOUT).await.unwrap_or(EXIT_SERVICE_DIED),
            None => EXIT_STOPPED,
        },
    };
    for service in [Some(relay), forwarder].into_iter().flatten() {
        children.stop(service, SERVICE_STOP_TIMEOUT).await;
    }
    Ok(code)
}

async fn start_forwarder(config: &GuestConfig, children: &mut Children) -> Result<Pid, StartError> {
    // Landlock, the limit that holds when a call's memory changes after it was decided, does not see such files. Other guests share
    // this setting with their machine.
    if config.is_guest_init
        && let Err(error) = disable_memfd_exec(Path::new(MEMFD_NOEXEC_PATH))
    {
        eprintln!(
            "nova-init: cannot forbid programs that are only in memory: {error}; only the node's answers keep them out, the \
             guest's kernel should be 6.3 or later"
        );
    }
    children.start_forwarder(config).await
}

/// Never makes the setting: a kernel that lacks it says so then, and not that something is not permitted.
fn disable_memfd_exec(sysctl: &Path) -> io::Result<()> {
    OpenOptions::new().write(true).open(sysctl)?.write_all(b"2")
}

/// Keeps what the app trusts up to date; never ends.
async fn refresh_trust(refresher: Option<trust::TrustRefresher>) -> Infallible {
    match refresher {
        Some(refresher) => refresher.run().await,
        None => std::future::pending().await,
    }
}

async fn handle_service_exit(children: &mut Children, name: &str, app: Pid, code: i32) -> i32 {
    report_exit(name, code);
    // Not asked: it could take the relay's place meanwhile, where the supervisor says the boot token.
    children.kill(app).await;
    EXIT_SERVICE_DIED
}

fn report_exit(name: &str, code: i32) {
    eprintln!("nova-init: {name} ended with code {code}: the guest ends too, start a new one");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disables_memfd_exec_if_supported() {
        let dir = tempfile::tempdir().expect("a folder");
        let sysctl = dir.path().join("memfd_noexec");
        let missing = disable_memfd_exec(&sysctl).expect_err("before Linux 6.3");
        assert!(missing.kind() == io::ErrorKind::NotFound && !sysctl.exists(), "{missing}");
        std::fs::write(&sysctl, "0").expect("written");
        disable_memfd_exec(&sysctl).expect("done");
        assert_eq!(std::fs::read(&sysctl).expect("read"), b"2");
    }
}
