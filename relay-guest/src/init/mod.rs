//! nova-init: prepares the guest, starts the relay and then the app, and runs as long as both do.
//!
//! It can also run as a service in a guest whose programs are started by something else. It then starts no app and
//! mounts nothing. With a [`container`], the OCI runtime takes the place of the app.
//!
//! ```text
//! read config -> (microVM: mounts, modules) -> lo, workload IP, no IPv6 -> hosts, egress sockets, tun0
//!             -> relay ready -> (syscalls: forwarder ready) -> trusted CAs, kept up to date -> app
//!
//! app exits         -> stop the relay       -> the app's exit code, or power off
//! relay exits       -> kill the app         -> 70: the app has no network; the node agent starts a new guest
//! forwarder exits   -> kill the app         -> 70: every supervised syscall would fail from now on
//! SIGTERM, SIGINT   -> stop app, then relay -> the app's exit code, or power off
//! node agent's stop -> same as SIGTERM
//!
//! as a service:
//! wait for pushed config -> lo, workload IP, no IPv6 -> egress sockets, tun0 -> relay, forwarder, CAs -> "ready"
//!
//! relay or forwarder exits -> power off, or 70 if `on_exit` is `exit`: containers must not run without them
//! SIGTERM, SIGINT          -> stop the relay -> 0: the service manager decides the machine's fate
//! ```

mod children;
pub mod config;
pub mod container;
mod container_env;
pub mod environment;
pub mod hooks;
mod mounts;
pub mod net;
pub mod privileges;
mod push;
mod socket_volume;
mod sockets;
pub mod source;
mod stop;
mod sysctl;
pub mod trust;
mod tun;

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::prctl;
use nova_proto::guest::GuestConfig;
use nova_proto::link::RELAY_READY;
use nova_proto::serial::InitReport;
use tokio::sync::oneshot;

use self::children::{Children, EXIT_SERVICE_DIED, StartError};
use self::config::GuestConfigError;
use self::mounts::MachineError;
use self::net::NetError;
use self::push::ConfigListener;
use self::sockets::SocketError;
use self::source::{ConfigSource, PushAddress};
use self::stop::ShutdownRequests;
use crate::relay::handover::RelayFds;

/// Exit code of a service that was asked to stop.
const EXIT_STOPPED: i32 = 0;
/// Time allowed for the app to exit after SIGTERM.
const APP_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// An error that prevents the guest from running.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    #[error(transparent)]
    Config(#[from] GuestConfigError),
    #[error(
        "failed to listen for a configuration on {address}: {source}; the guest kernel needs vsock support, \
         and only one nova-init may run"
    )]
    Listen { address: PushAddress, source: io::Error },
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Net(#[from] NetError),
    #[error("cannot write the hosts file {path}: {source}", path = .path.display())]
    Hosts { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Sockets(#[from] SocketError),
    #[error("failed to prepare the socket volume: {0}; replace the pod to get an empty volume")]
    SocketVolume(#[source] io::Error),
    #[error(
        "failed to write the trusted CA certificates to trust_dir: {0}; set it to a directory that nova-init \
         can write to"
    )]
    Trust(#[source] io::Error),
    #[error(transparent)]
    Start(#[from] StartError),
    /// Setting up the runtime or its signal handlers failed.
    #[error("runtime error: {0}")]
    Runtime(#[from] io::Error),
}

/// Runs the guest to completion and returns the exit code. In a microVM, powers off instead of returning.
///
/// # Errors
/// Fails if the guest cannot be prepared. Any started processes are stopped first.
pub fn run(source: &ConfigSource) -> Result<i32, InitError> {
    let mut active_config = None;
    let result = match source {
        ConfigSource::File(path) => config::load(path)
            .map_err(InitError::from)
            .and_then(|config| block_on(run_guest(active_config.insert(config), oneshot::channel().0))),
        ConfigSource::Pushed(address) => block_on(run_pushed(address, &mut active_config)),
    };

    // If PID 1 exits, the kernel panics and its output buries our message.
    let power_off = active_config.map_or(std::process::id() == 1, |config| should_power_off(&config, &result));
    // The node agent reads the outcome from these lines.
    match &result {
        Ok(code) if power_off || std::process::id() == 1 => {
            eprintln!("{}", InitReport::Exited(u8::try_from(*code).unwrap_or(u8::MAX)))
        }
        Err(error) if power_off => eprintln!("{}", InitReport::Failed(&error.to_string())),
        _ => {}
    }

    if power_off {
        mounts::power_off()?;
    }

    result
}

/// Returns whether to power off: always as the guest's init, and as a service configured to do so unless it was asked
/// to stop.
fn should_power_off(config: &GuestConfig, result: &Result<i32, InitError>) -> bool {
    config.is_guest_init || config.powers_off() && !matches!(result, Ok(EXIT_STOPPED))
}

fn block_on(guest: impl Future<Output = Result<i32, InitError>>) -> Result<i32, InitError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(guest)
}

/// Waits for a pushed configuration, stores it in `active_config`, runs the guest and reports its status to the sender.
async fn run_pushed(address: &PushAddress, active_config: &mut Option<GuestConfig>) -> Result<i32, InitError> {
    let listener =
        ConfigListener::bind(address).map_err(|source| InitError::Listen { address: address.clone(), source })?;
    eprintln!("nova-init: waiting for configuration on {address}");
    let (config, client) = listener.first_valid().await;

    let (ready, ready_rx) = oneshot::channel();
    let guest = Box::pin(run_guest(active_config.insert(config), ready));
    tokio::select! {
        result = client.run_and_report(guest, ready_rx) => result,
        never = listener.reject_further() => match never {},
    }
}

/// Prepares and runs the guest, signaling `ready` once everything is serving.
async fn run_guest(config: &GuestConfig, ready: oneshot::Sender<()>) -> Result<i32, InitError> {
    if config.is_guest_init {
        mounts::prepare(config)?;
    } else {
        // Adopt orphaned processes, as PID 1 would.
        prctl::set_child_subreaper(true).map_err(io::Error::from)?;
    }

    if let Some(container) = &config.container {
        return Ok(container::run(config, container, async |children| start_services(config, children).await).await?);
    }

    let mut children = Children::new()?;
    let mut stop = ShutdownRequests::new()?;
    let result = supervise(config, &mut children, &mut stop, ready).await;

    if !config.is_guest_init {
        children.kill_orphans().await;
    }

    result
}

/// Sets up the network, then starts the relay and the forwarder.
async fn start_services(config: &GuestConfig, children: &mut Children) -> Result<(), InitError> {
    net::prepare(config).await?;
    if let Some(path) = &config.hosts_file {
        environment::write_hosts(path, config).map_err(|source| InitError::Hosts { path: path.clone(), source })?;
    }

    let mut relay_fds =
        RelayFds { sockets: sockets::bind_all(config)?, tun: tun::prepare(config).await?, socket_volume: None };
    if let Some(path) = &config.socket_volume {
        relay_fds.socket_volume = Some(socket_volume::prepare(path, config).map_err(InitError::SocketVolume)?);
    }
    children.start_relay(config, relay_fds).await?;

    if config.is_guest_init || config.container.is_some() {
        eprintln!("{RELAY_READY}");
    }

    sysctl::apply(config);
    if config.syscalls {
        children.start_forwarder(config).await?;
    }

    Ok(())
}

async fn supervise(
    config: &GuestConfig,
    children: &mut Children,
    stop: &mut ShutdownRequests,
    ready: oneshot::Sender<()>,
) -> Result<i32, InitError> {
    start_services(config, children).await?;
    let (trust, refresher) = trust::prepare(config).await.map_err(InitError::Trust)?;
    let export = trust::export(config, refresher.as_ref())?;

    let app = if config.is_service() {
        None
    } else {
        stop.listen(config)?;
        Some(children.start_app(config, trust.as_ref())?)
    };

    // There is no receiver if the configuration came from a file.
    let _ = ready.send(());
    let code = tokio::select! {
        never = refresh_trust(refresher) => match never {},
        never = export => match never {},
        (pid, code) = children.wait_any() => {
            let service = children.name(pid);
            match app {
                Some(app) if pid == app => code,
                _ => {
                    let cause = format!("{service} exited with code {code}; start a new guest");
                    eprintln!("{}", InitReport::Aborting(&cause));
                    // In service mode, containers are still running and one could impersonate the relay, so skip the
                    // graceful shutdown and kill the rest.
                    let Some(app) = app else { return Ok(EXIT_SERVICE_DIED.into()) };
                    // Kill without a grace period: the app could otherwise bind the relay's port and receive the boot
                    // token from the supervisor.
                    children.kill(app).await;
                    EXIT_SERVICE_DIED.into()
                }
            }
        }
        () = stop.recv() => match app {
            Some(app) => children.stop(app, APP_STOP_TIMEOUT).await.unwrap_or(EXIT_SERVICE_DIED.into()),
            None => EXIT_STOPPED,
        },
    };

    children.stop_services().await;
    Ok(code)
}

/// Keeps the app's CA bundle up to date. Never returns.
async fn refresh_trust(refresher: Option<trust::TrustRefresher>) -> Infallible {
    match refresher {
        Some(refresher) => refresher.run().await,
        None => std::future::pending().await,
    }
}
