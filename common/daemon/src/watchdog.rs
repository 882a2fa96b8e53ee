//! Signs of life for the service manager, as sd_notify(3) has them. A process that hangs keeps its sockets, and the kernel goes on giving it
//! callers. Only its end sends them elsewhere.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io};

/// Signs within the time after which the service manager ends the process.
const PINGS_PER_TIMEOUT: u32 = 4;

/// A service manager that waits for signs of life.
pub struct Watchdog {
    socket: UnixDatagram,
    manager: SocketAddr,
    interval: Duration,
}

impl Watchdog {
    /// The one that `NOTIFY_SOCKET` and `WATCHDOG_USEC` name; none if nobody watches this process.
    ///
    /// # Errors
    /// When these variables cannot be used.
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

    /// Gives one sign, and waits until the next is due.
    pub async fn feed(&self) {
        if let Err(error) = self.socket.send_to_addr(b"WATCHDOG=1", &self.manager) {
            tracing::warn!(%error, "the service manager takes no sign of life, and may end this process; look at NOTIFY_SOCKET");
        }
        tokio::time::sleep(self.interval).await;
    }
}
