//! Watchdog keep-alives for the service manager, as specified by sd_notify(3).
//!
//! A hung process keeps its sockets open, and the kernel keeps routing connections to it. They only fail over once it
//! is killed.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io};

/// Number of keep-alives sent per watchdog timeout.
const PINGS_PER_TIMEOUT: u32 = 4;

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
        let manager = match name.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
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
