//! Local routes for workload addresses: `local <ip>/32 dev lo table local`.
//!
//! The process that parses untrusted input must not be able to change routes, so `managed` mode delegates that to a
//! helper process. The helper starts first, receives fixed-size messages over a socket pair, checks them against the
//! delegated subnets and applies them over rtnetlink. When the socket pair closes, it removes its routes and exits.
//! Each instance on a node has its own helper and routes, so an address stays local until the last instance releases
//! it.
//!
//! In `external` mode the node agent adds the routes and the supervisor only verifies them.
//!
//! ```text
//! supervisor --(Request: add/remove/list ip)--> helper --rtnetlink--> kernel
//!            <-(Reply: ok/error)---------------
//! ```

mod helper;
mod namespace;
mod wire;

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use ipnet::IpNet;
use nova_daemon::component::Component;
use nova_proto::admin::{Problem, ProblemCode};

use self::wire::{Op, Reply, Request, Status};
use super::outbound;

pub use self::helper::run as run_helper;
pub use self::namespace::{ensure_forwarding_disabled, ensure_isolated_namespace};

/// Internal subcommand that runs this program as the route helper.
pub const HELPER_COMMAND: &str = "route-helper";
/// The helper normally replies in microseconds. Exceeding this means it is stuck or blocked in the kernel.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter timeout used while earlier replies are still outstanding.
const STALLED_REPLY_TIMEOUT: Duration = Duration::from_millis(100);
/// Time allowed for the helper to remove its routes on shutdown.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// An error adding, removing or verifying a local route.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    #[error("failed to start the route helper")]
    Spawn(#[source] io::Error),
    /// The task that adds the route panicked or was cancelled.
    #[error("internal error while adding the route")]
    Internal,
    /// In the initial network namespace, the host itself would respond on workload addresses.
    #[error(
        "managed routes are not allowed in the host network namespace, or in one that cannot be \
         distinguished from it; start the supervisor in its own network namespace, or set [routes] mode = \
         \"external\""
    )]
    InitialNamespace,
    /// With forwarding enabled, packets for an address that has no local route would be forwarded.
    #[error(
        "IP forwarding is enabled in this network namespace; set net.ipv4.ip_forward=0 and \
         net.ipv6.conf.all.forwarding=0, as the supervisor never routes packets"
    )]
    Forwarding,
    #[error(
        "the [routes] subnet contains {0}, an address of this host; give the supervisor a dedicated subnet \
         and move the management interface's address outside it"
    )]
    SubnetInUse(IpAddr),
    #[error(
        "another supervisor with the same slot is running in this network namespace; set [node] slot = 1 for \
         one of them, or stop the other first"
    )]
    SlotInUse,
    #[error("{0} is outside the delegated subnet; correct workload_ip and additional_ips, or the subnet in [routes]")]
    OutsideSubnet(IpAddr),
    #[error("not removing the route for {0}: it was not added by this supervisor")]
    NotOwned(IpAddr),
    /// The kernel rejected the rtnetlink request.
    #[error("failed to update the route for {ip}: {cause} (managed routes need CAP_NET_ADMIN in this namespace)")]
    Kernel { ip: IpAddr, cause: io::Error },
    /// The helper has exited or sent an invalid reply.
    #[error("the route helper has exited; restart the supervisor")]
    HelperExited,
    #[error(
        "timed out waiting for the route helper; the request will be applied when it resumes, and if it does \
         not, restart the supervisor"
    )]
    HelperTimeout,
    /// In `external` mode, the route has not been added.
    #[error(
        "{0} is not local to this network namespace; the node agent must run: ip route add local {0} dev lo \
         table local"
    )]
    Missing(IpAddr),
    /// In `external` mode, the route lookup failed.
    #[error("failed to check whether {ip} is local: {cause}; allow the supervisor to open AF_NETLINK sockets")]
    LookupFailed { ip: IpAddr, cause: io::Error },
}

/// The configured route management mode.
pub enum Routes {
    /// Routes are added by the helper process.
    Managed(RouteHelper),
    /// Routes are added by the node agent and only verified here.
    External,
    /// No routes are needed because the addresses are already local.
    None,
}

impl Routes {
    /// Makes `ip` local, or verifies that it already is. Blocks briefly.
    pub fn ensure(&self, ip: IpAddr) -> Result<(), RouteError> {
        match self {
            Self::Managed(helper) => helper.add(ip),
            Self::External => verify_local(ip),
            Self::None => Ok(()),
        }
    }

    /// Undoes [`Routes::ensure`].
    ///
    /// Call this only after all connections on the address have closed. Without a route they hang instead of
    /// terminating.
    pub fn release(&self, ip: IpAddr) -> Result<(), RouteError> {
        match self {
            Self::Managed(helper) => helper.remove(ip),
            Self::External | Self::None => Ok(()),
        }
    }
}

impl Component for Routes {
    fn name(&self) -> String {
        "routes".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        let has_exited = matches!(self, Self::Managed(helper) if helper.has_exited());
        let warning = "the route helper has exited: new endpoints cannot get routes and old routes are not removed; \
             restart the supervisor";
        if has_exited { vec![Problem::new(ProblemCode::RouteHelperExited, warning)] } else { Vec::new() }
    }
}

/// Handle to the helper process, which holds `CAP_NET_ADMIN`.
pub struct RouteHelper {
    channel: Mutex<Channel>,
    child: Mutex<Child>,
}

impl RouteHelper {
    /// Re-executes this program as the helper for instance `slot`, restricted to `subnets`.
    ///
    /// Must be called before any thread starts and before privileges are dropped. Helpers in the same network namespace
    /// coordinate through lock files in `run_dir`.
    ///
    /// # Errors
    /// Fails if the helper cannot be spawned or its startup checks fail.
    pub fn spawn(run_dir: &Path, slot: u8, subnets: &[IpNet]) -> Result<Self, RouteError> {
        Self::spawn_program(Path::new("/proc/self/exe"), run_dir, slot, subnets)
    }

    /// Like [`RouteHelper::spawn`], but runs the supervisor binary at `program`.
    pub fn spawn_program(program: &Path, run_dir: &Path, slot: u8, subnets: &[IpNet]) -> Result<Self, RouteError> {
        let mut command = Command::new(program);
        command.arg(HELPER_COMMAND).arg(slot.to_string()).args(subnets.iter().map(ToString::to_string));
        command.env_clear().current_dir(run_dir);
        let (parent_end, child_end) = UnixStream::pair().map_err(RouteError::Spawn)?;
        parent_end.set_read_timeout(Some(REPLY_TIMEOUT)).map_err(RouteError::Spawn)?;
        parent_end.set_write_timeout(Some(REPLY_TIMEOUT)).map_err(RouteError::Spawn)?;
        let child = command.stdin(OwnedFd::from(child_end)).spawn().map_err(RouteError::Spawn)?;

        // `command` still holds the helper's end of the socket pair, which would mask the helper's exit.
        drop(command);

        // The helper sends an unsolicited first reply with its startup status.
        let channel = Channel { stream: parent_end, pending_replies: 1 };
        let mut helper = Self { channel: Mutex::new(channel), child: Mutex::new(child) };
        helper.channel.get_mut().unwrap_or_else(PoisonError::into_inner).read_latest_reply()?;
        Ok(helper)
    }

    /// Makes `ip` local. Idempotent.
    pub fn add(&self, ip: IpAddr) -> Result<(), RouteError> {
        self.call(Request { op: Op::Add, ip }).map(drop)
    }

    /// Removes the route for `ip`, which must have been added by this helper.
    pub fn remove(&self, ip: IpAddr) -> Result<(), RouteError> {
        self.call(Request { op: Op::Remove, ip }).map(drop)
    }

    /// Returns the addresses that this helper has made local.
    pub fn list(&self) -> Result<Vec<IpAddr>, RouteError> {
        self.call(Request { op: Op::List, ip: wire::NO_IP })
    }

    pub fn pid(&self) -> u32 {
        self.child.lock().unwrap_or_else(PoisonError::into_inner).id()
    }

    fn has_exited(&self) -> bool {
        !matches!(self.child.lock().unwrap_or_else(PoisonError::into_inner).try_wait(), Ok(None))
    }

    fn call(&self, request: Request) -> Result<Vec<IpAddr>, RouteError> {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner).call(request)
    }
}

/// The socket pair to the helper. It is never closed on error, because the helper would then remove every endpoint's
/// routes.
struct Channel {
    stream: UnixStream,
    /// Number of outstanding replies, including those whose requests timed out.
    pending_replies: usize,
}

impl Channel {
    /// Sends a request and waits for its reply.
    ///
    /// The request is sent even if the helper is stuck. The helper processes requests in order, so a route that is
    /// released in the meantime does not leak.
    fn call(&mut self, request: Request) -> Result<Vec<IpAddr>, RouteError> {
        let timeout = if self.pending_replies == 0 { REPLY_TIMEOUT } else { STALLED_REPLY_TIMEOUT };
        self.stream.set_read_timeout(Some(timeout)).map_err(|error| channel_error(&error))?;
        self.stream.write_all(&request.encode()).map_err(|error| channel_error(&error))?;
        self.pending_replies += 1;
        self.read_latest_reply()
    }

    /// Reads the reply to the latest request, discarding late replies to earlier ones.
    fn read_latest_reply(&mut self) -> Result<Vec<IpAddr>, RouteError> {
        let mut items = Vec::new();
        loop {
            let mut bytes = [0; wire::MESSAGE_LEN];
            self.stream.read_exact(&mut bytes).map_err(|error| channel_error(&error))?;

            let reply = Reply::parse(&bytes).ok_or(RouteError::HelperExited)?;
            if reply.status == Status::Item {
                items.push(reply.ip);
                continue;
            }

            self.pending_replies -= 1;
            if self.pending_replies == 0 {
                return reply_to_result(reply).map(|()| items);
            }

            items.clear();
        }
    }
}

fn channel_error(error: &io::Error) -> RouteError {
    if error.kind() == io::ErrorKind::WouldBlock { RouteError::HelperTimeout } else { RouteError::HelperExited }
}

fn reply_to_result(reply: Reply) -> Result<(), RouteError> {
    Err(match reply.status {
        Status::Ok => return Ok(()),
        Status::InitialNamespace => RouteError::InitialNamespace,
        Status::Forwarding => RouteError::Forwarding,
        Status::SubnetInUse => RouteError::SubnetInUse(reply.ip),
        Status::SlotInUse => RouteError::SlotInUse,
        Status::OutsideSubnet => RouteError::OutsideSubnet(reply.ip),
        Status::NotOwned => RouteError::NotOwned(reply.ip),
        Status::Item | Status::Malformed => RouteError::HelperExited,
        Status::Kernel => RouteError::Kernel { ip: reply.ip, cause: io::Error::from_raw_os_error(reply.errno) },
    })
}

impl Drop for RouteHelper {
    /// Closes the channel, which makes the helper exit, and waits for it to remove its routes.
    fn drop(&mut self) {
        // Fails only if the helper has already exited.
        let _ = self.channel.get_mut().unwrap_or_else(PoisonError::into_inner).stream.shutdown(Shutdown::Both);
        let child = self.child.get_mut().unwrap_or_else(PoisonError::into_inner);
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(child.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                tracing::warn!(pid = child.id(), "route helper did not exit; its routes remain");
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Verifies that `ip` is local to this network namespace.
///
/// A test bind would prove nothing, because `ip_nonlocal_bind` allows binding any address.
///
/// # Errors
/// Returns [`RouteError::Missing`] if it is not local, or [`RouteError::LookupFailed`] if the kernel cannot be queried.
pub fn verify_local(ip: IpAddr) -> Result<(), RouteError> {
    match outbound::is_local(ip) {
        Ok(true) => Ok(()),
        Ok(false) => Err(RouteError::Missing(ip)),
        Err(cause) => Err(RouteError::LookupFailed { ip, cause }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_missing_route_with_remedy() {
        let error = verify_local("192.0.2.77".parse().unwrap()).expect_err("a documentation address is not local");
        assert!(error.to_string().contains("ip route add local 192.0.2.77 dev lo table local"), "{error}");
        assert!(verify_local("2001:db8::77".parse().unwrap()).is_err());
    }

    #[test]
    fn loopback_needs_no_route() {
        assert!(verify_local("127.0.0.9".parse().unwrap()).is_ok());
        assert!(Routes::None.ensure("192.0.2.77".parse().unwrap()).is_ok());
        assert!(Routes::External.release("192.0.2.77".parse().unwrap()).is_ok());
    }

    #[test]
    fn reports_helper_exit_at_startup() {
        let result = RouteHelper::spawn_program(Path::new("/bin/false"), Path::new("/"), 0, &[]);
        assert!(matches!(result, Err(RouteError::HelperExited)));
    }
}
