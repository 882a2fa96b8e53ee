//! State notifications and watchdog keep-alives for the service manager, as specified by sd_notify(3).
//!
//! A hung process keeps its sockets open, and the kernel keeps routing connections to it. They only fail over once it
//! is killed.
//!
//! The `sd-notify` and `libsystemd` crates open a blocking socket for each message. With either, a stalled service
//! manager would block the runtime, and a daemon that is out of file descriptors would miss keep-alives and be killed.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io};

/// Number of keep-alives sent per watchdog timeout.
const PINGS_PER_TIMEOUT: u32 = 4;

/// Tells the service manager, if there is one, that startup is complete and the daemon's sockets accept connections.
///
/// This is weaker than the `ready` command. A daemon that waits for a policy or another daemon has started, and the
/// service manager must not time it out.
pub fn notify_ready() {
    notify("READY=1");
}

/// Tells the service manager, if there is one, that the daemon is shutting down.
pub fn notify_stopping() {
    notify("STOPPING=1");
}

fn notify(state: &str) {
    let Ok(name) = env::var("NOTIFY_SOCKET") else { return };
    if let Err(error) = open(&name).and_then(|(socket, manager)| socket.send_to_addr(state.as_bytes(), &manager)) {
        tracing::warn!(%error, state, "failed to notify the service manager; check NOTIFY_SOCKET");
    }
}

/// Returns a non-blocking socket and the address that `NOTIFY_SOCKET` names.
fn open(name: &str) -> io::Result<(UnixDatagram, SocketAddr)> {
    let manager = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    Ok((socket, manager))
}

/// A connection to the service manager's watchdog.
pub struct Watchdog {
    socket: UnixDatagram,
    manager: SocketAddr,
    interval: Duration,
}

impl Watchdog {
    /// Creates a watchdog from `NOTIFY_SOCKET` and `WATCHDOG_USEC`, or returns `None` if none is enabled for this
    /// process.
    ///
    /// # Errors
    /// Fails if either variable is invalid.
    pub fn from_environment() -> io::Result<Option<Self>> {
        let (Ok(name), Ok(micros)) = (env::var("NOTIFY_SOCKET"), env::var("WATCHDOG_USEC")) else { return Ok(None) };
        if env::var("WATCHDOG_PID").is_ok_and(|pid| pid.parse() != Ok(std::process::id())) {
            return Ok(None);
        }
        let interval = Duration::from_micros(micros.parse().map_err(io::Error::other)?) / PINGS_PER_TIMEOUT;
        let (socket, manager) = open(&name)?;
        Ok(Some(Self { socket, manager, interval }))
    }

    /// Sends one keep-alive and sleeps until the next is due.
    pub async fn feed(&self) {
        if let Err(error) = self.socket.send_to_addr(b"WATCHDOG=1", &self.manager) {
            tracing::warn!(%error, "failed to send watchdog keep-alive, so the service manager may kill this process; check \
                 NOTIFY_SOCKET");
        }
        tokio::time::sleep(self.interval).await;
    }
}
