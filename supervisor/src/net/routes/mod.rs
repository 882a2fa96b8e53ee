//! Who makes a workload's address local to this network namespace: `local <ip>/32 dev lo table local`.
//!
//! The process that parses hostile bytes must not be able to change routes, so with `managed` routes a helper process does
//! it: started before anything else, it speaks rtnetlink on one side and fixed-size messages on a socket pair on the other,
//! knows the delegated subnets, and ends (taking its routes along) when the socket pair closes. Each instance of a node has its own
//! helper and routes, so an address stays local until the last instance lets go. With `external` routes novalet adds them and we only look.
//!
//! ```text
//!  supervisor --(Request: add/remove/list ip)--> helper --rtnetlink--> kernel
//!             <-(Reply: ok / why not)-----------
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
use nova_daemon::part::Component;

use self::wire::{Op, Reply, Request, Status};
use super::outbound;

pub use self::helper::run as run_helper;
pub use self::namespace::{ensure_forwarding_disabled, ensure_isolated_namespace};

/// Sub-command of this program that becomes the helper; not for people.
pub const HELPER_COMMAND: &str = "route-helper";
/// The helper answers in microseconds; one that takes this long is stuck, or the kernel lets it wait.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for who asks while it is known to be stuck.
const STALLED_REPLY_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the helper may take to remove its routes at the end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why an address is not, or cannot be made, local.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    /// The helper process does not start.
    #[error("the route helper does not start")]
    Spawn(#[source] io::Error),
    /// In the machine's own namespace the machine would answer for workload addresses.
    #[error(
        "managed routes are refused in the machine's own network namespace, or where it cannot be told apart; start the \
         supervisor in a network namespace of its own, or set [routes] mode = \"external\""
    )]
    InitialNamespace,
    /// A packet that arrives for an address without a route would be sent on.
    #[error(
        "this network namespace forwards packets; set net.ipv4.ip_forward=0 and net.ipv6.conf.all.forwarding=0 in it: the \
         supervisor never routes"
    )]
    Forwarding,
    /// The subnet is not delegated to us alone.
    #[error(
        "the subnet of [routes] holds {0}, an address of this machine; give the supervisor a subnet of its own, and the \
         management interface an address outside of it"
    )]
    SubnetInUse(IpAddr),
    /// Another instance has this slot already.
    #[error(
        "another supervisor with the same slot runs in this network namespace; give one of them [node] slot = 1, or stop the \
         other first"
    )]
    SlotInUse,
    /// An address that is not ours.
    #[error("{0} is outside the delegated subnet; correct workload_ip and additional_ips, or the subnet in [routes]")]
    OutsideSubnet(IpAddr),
    /// A route that this helper did not add.
    #[error("the route of {0} was not added by this supervisor and is left alone")]
    NotOwned(IpAddr),
    /// The kernel says no.
    #[error("the kernel refuses the route of {ip}: {cause} (managed routes need CAP_NET_ADMIN in this namespace)")]
    Kernel {
        /// Which address.
        ip: IpAddr,
        /// What the kernel says.
        cause: io::Error,
    },
    /// The helper does not answer any more.
    #[error("the route helper is gone; restart the supervisor")]
    HelperExited,
    /// The helper does not answer yet.
    #[error(
        "the route helper does not answer in time; it does what it was asked for as soon as it goes on, and if it never does, \
         restart the supervisor"
    )]
    HelperTimeout,
    /// With external routes: nobody added this one.
    #[error("{0} is not local to this network namespace; novalet must run: ip route add local {0} dev lo table local")]
    Missing(IpAddr),
    /// With external routes: the kernel cannot be asked.
    #[error("the kernel does not say whether {ip} is local: {cause}; let the supervisor open sockets of AF_NETLINK")]
    LookupFailed {
        /// Which address.
        ip: IpAddr,
        /// What the kernel says.
        cause: io::Error,
    },
}

/// Who adds routes, as configured.
pub enum Routes {
    /// The helper.
    Managed(RouteHelper),
    /// novalet; we check.
    External,
    /// Nobody: the addresses are local anyway.
    None,
}

impl Routes {
    /// Makes `ip` local, or checks that it is. Blocks for a moment.
    ///
    /// # Errors
    /// When the address is not local afterwards.
    pub fn ensure(&self, ip: IpAddr) -> Result<(), RouteError> {
        match self {
            Self::Managed(helper) => helper.add(ip),
            Self::External => verify_local(ip),
            Self::None => Ok(()),
        }
    }

    /// Ends what [`Routes::ensure`] began. Call it only when no connection of the address is left: without a route they
    /// hang instead of ending.
    ///
    /// # Errors
    /// When the route stays.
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

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        let has_exited = matches!(self, Self::Managed(helper) if helper.has_exited());
        let warning = "the route helper is gone: new endpoints wait for their routes, and old routes stay; restart the supervisor";
        has_exited.then(|| warning.to_owned()).into_iter().collect()
    }
}

/// The process that holds `CAP_NET_ADMIN`.
pub struct RouteHelper {
    channel: Mutex<Channel>,
    child: Mutex<Child>,
}

impl RouteHelper {
    /// Starts this program again as helper of instance `slot` for `subnets`. Must run before threads start and before privileges are dropped.
    /// The helpers of a network namespace exclude each other through locks in `run_dir`.
    ///
    /// # Errors
    /// When the helper refuses the place it is started in, or cannot start.
    pub fn spawn(run_dir: &Path, slot: u8, subnets: &[IpNet]) -> Result<Self, RouteError> {
        Self::spawn_program(Path::new("/proc/self/exe"), run_dir, slot, subnets)
    }

    /// As [`RouteHelper::spawn`], of the supervisor at `program`.
    ///
    /// # Errors
    /// As [`RouteHelper::spawn`].
    pub fn spawn_program(program: &Path, run_dir: &Path, slot: u8, subnets: &[IpNet]) -> Result<Self, RouteError> {
        let mut command = Command::new(program);
        command.arg(HELPER_COMMAND).arg(slot.to_string()).args(subnets.iter().map(ToString::to_string));
        command.env_clear().current_dir(run_dir);
        let (parent_end, child_end) = UnixStream::pair().map_err(RouteError::Spawn)?;
        parent_end.set_read_timeout(Some(REPLY_TIMEOUT)).map_err(RouteError::Spawn)?;
        parent_end.set_write_timeout(Some(REPLY_TIMEOUT)).map_err(RouteError::Spawn)?;
        let child = command.stdin(OwnedFd::from(child_end)).spawn().map_err(RouteError::Spawn)?;
        // `command` still holds the helper's end of the pair; without this the helper's death would go unnoticed.
        drop(command);
        // It speaks first, and says whether it can start.
        let channel = Channel { stream: parent_end, pending_replies: 1 };
        let mut helper = Self { channel: Mutex::new(channel), child: Mutex::new(child) };
        helper.channel.get_mut().unwrap_or_else(PoisonError::into_inner).read_latest_reply()?;
        Ok(helper)
    }

    /// Makes `ip` local. Doing it twice is fine.
    ///
    /// # Errors
    /// When the helper or the kernel refuses.
    pub fn add(&self, ip: IpAddr) -> Result<(), RouteError> {
        self.call(Request { op: Op::Add, ip }).map(drop)
    }

    /// Removes the route of `ip`, if this helper added it.
    ///
    /// # Errors
    /// When this helper did not add it, or the kernel refuses.
    pub fn remove(&self, ip: IpAddr) -> Result<(), RouteError> {
        self.call(Request { op: Op::Remove, ip }).map(drop)
    }

    /// The addresses that this helper made local.
    ///
    /// # Errors
    /// When the helper is gone.
    pub fn list(&self) -> Result<Vec<IpAddr>, RouteError> {
        self.call(Request { op: Op::List, ip: wire::NO_IP })
    }

    /// Process id of the helper.
    #[must_use]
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

/// The socket pair to the helper. It stays open whatever happens: when it closes, the helper takes away the routes of all endpoints.
struct Channel {
    stream: UnixStream,
    /// Answers that have not come yet, also those that nobody waits for any more.
    pending_replies: usize,
}

impl Channel {
    /// Asks also while the helper is stuck. It does one thing after the other, so a route that was given up meanwhile does not stay.
    fn call(&mut self, request: Request) -> Result<Vec<IpAddr>, RouteError> {
        let timeout = if self.pending_replies == 0 { REPLY_TIMEOUT } else { STALLED_REPLY_TIMEOUT };
        self.stream.set_read_timeout(Some(timeout)).map_err(|error| channel_error(&error))?;
        self.stream.write_all(&request.encode()).map_err(|error| channel_error(&error))?;
        self.pending_replies += 1;
        self.read_latest_reply()
    }

    /// Skips late answers to earlier questions.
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

/// What the end of an answer says.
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
    /// Closes the channel, which ends the helper, and waits until it removed its routes.
    fn drop(&mut self) {
        // Fails only if the helper has ended already.
        let _ = self.channel.get_mut().unwrap_or_else(PoisonError::into_inner).stream.shutdown(Shutdown::Both);
        let child = self.child.get_mut().unwrap_or_else(PoisonError::into_inner);
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(child.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                tracing::warn!(pid = child.id(), "the route helper does not end; its routes stay");
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Whether `ip` is local to this namespace. To bind it would prove nothing: with `ip_nonlocal_bind` the kernel binds any address.
///
/// # Errors
/// [`RouteError::Missing`] when it is not, [`RouteError::Unknown`] when that cannot be told.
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
        let error = verify_local("192.0.2.77".parse().expect("valid")).expect_err("no machine has this documentation address");
        assert!(error.to_string().contains("ip route add local 192.0.2.77 dev lo table local"), "{error}");
        assert!(verify_local("2001:db8::77".parse().expect("valid")).is_err());
    }

    #[test]
    fn loopback_needs_no_route() {
        assert!(verify_local("127.0.0.9".parse().expect("valid")).is_ok());
        assert!(Routes::None.ensure("192.0.2.77".parse().expect("valid")).is_ok());
        assert!(Routes::External.release("192.0.2.77".parse().expect("valid")).is_ok());
    }

    #[test]
    fn reports_helper_exit_at_startup() {
        let result = RouteHelper::spawn_program(Path::new("/bin/false"), Path::new("/"), 0, &[]);
        assert!(matches!(result, Err(RouteError::HelperExited)));
    }
}
