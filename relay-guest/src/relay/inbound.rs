//! From the host to the app: hello, check, a place, connect, one status byte, copy.
//!
//! The token is compared before anything else is looked at, so a caller without it learns nothing about the guest.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use nova_proto::framed::Channel;
use nova_proto::hello::{HEAD_LEN, Hello, Kind, Status, parse_head};
use nova_proto::ids::BootToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::budget::{Budget, Place};
use super::config::{CALLER_IP, RelayConfig};
use super::copy::copy;
use super::link::{LinkListener, connect_unix};
use super::outbound::ACCEPT_PAUSE;
use super::stream::Stream;
use crate::config::Ingress;

/// From accept to the last byte of the hello (half-open connections must not hold descriptors). A host with a thousand
/// calls at once may need some of it.
const HELLO_DEADLINE: Duration = Duration::from_secs(10);
/// For a place among the connections that the relay carries, and for the app to accept.
const CONNECT_DEADLINE: Duration = Duration::from_secs(20);
/// The kernel drops what comes while the app's queue is full, and asks again after 1 s, 3 s, 7 s: a new attempt is sooner there.
const ATTEMPT: Duration = Duration::from_millis(250);
/// To write the status byte.
const STATUS_DEADLINE: Duration = Duration::from_secs(2);

/// The declared targets and how they are reached.
#[derive(Debug)]
pub struct Targets {
    token: BootToken,
    ingress: Vec<Ingress>,
    socket_dir: PathBuf,
    workload_ip: Option<Ipv4Addr>,
    /// Whether the log says that a socket of the app is closed to the relay: health checks would fill it.
    has_told: AtomicBool,
}

impl Targets {
    /// Of a relay.
    #[must_use]
    pub fn new(config: &RelayConfig) -> Self {
        Self {
            token: config.boot_token,
            ingress: config.ingress.clone(),
            socket_dir: config.socket_dir.clone(),
            workload_ip: config.workload_ip,
            has_told: AtomicBool::new(false),
        }
    }

    /// What the host is told when the app was not reached. A socket that is not there, or was left by an app that has ended, is like a port
    /// on which nobody listens: the app may still come.
    fn status(&self, declared: &Ingress, error: &io::Error) -> Status {
        match (error.kind(), declared) {
            (io::ErrorKind::TimedOut, _) => Status::Timeout,
            (io::ErrorKind::PermissionDenied, Ingress::Socket(name)) => {
                if !self.has_told.swap(true, Ordering::Relaxed) {
                    let path = self.socket_dir.join(name);
                    tracing::error!("the app's socket {} is closed to the relay: give it mode 0660", path.display());
                }
                Status::Denied
            }
            _ => Status::Refused,
        }
    }
}

/// Accepts for ever. It never waits on a connection.
pub async fn serve(listener: LinkListener, targets: Targets, budget: Budget) {
    let targets = Arc::new(targets);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(stream) => {
                    connections.spawn(carry(stream, Arc::clone(&targets), budget.clone()));
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot accept from the host");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn carry(mut stream: Stream, targets: Arc<Targets>, budget: Budget) {
    let Ok(Ok(hello)) = timeout(HELLO_DEADLINE, read_hello(&mut stream)).await else {
        tracing::debug!("closed a connection of the host: no valid hello in time");
        return;
    };
    let app = connect(&targets, &hello, &budget).await;
    let status = app.as_ref().map_or_else(|status| *status, |_| Status::Ok);
    let answered = timeout(STATUS_DEADLINE, stream.write_all(&[status as u8])).await;
    if let (Ok((app, _place)), Ok(Ok(()))) = (app, answered) {
        copy(app, Channel::new(stream, hello.framed)).await;
    }
}

async fn read_hello(stream: &mut Stream) -> io::Result<Hello> {
    let broken = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    let mut head = [0; HEAD_LEN];
    stream.read_exact(&mut head).await?;
    let head = parse_head(&head).map_err(broken)?;
    let mut target = vec![0; head.target_len];
    stream.read_exact(&mut target).await?;
    head.with_target(&target).map_err(broken)
}

async fn connect(targets: &Targets, hello: &Hello, budget: &Budget) -> Result<(Stream, Place), Status> {
    if !targets.token.matches(&hello.token) || hello.kind.is_from_guest() {
        return Err(Status::Denied);
    }
    let declared = targets.ingress.iter().find(|ingress| is_named(ingress, hello)).ok_or(Status::Absent)?;
    let connected = timeout(CONNECT_DEADLINE, async {
        let place = budget.inbound().await;
        let app = match declared {
            Ingress::Tcp(port) => connect_app(targets.workload_ip, *port).await.map(Stream::Tcp),
            Ingress::Socket(name) => connect_unix(&targets.socket_dir.join(name)).await.map(Stream::Unix),
        };
        app.map(|app| (app, place))
    });
    match connected.await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(targets.status(declared, &error)),
        Err(_) => Err(Status::Timeout),
    }
}

fn is_named(ingress: &Ingress, hello: &Hello) -> bool {
    match ingress {
        Ingress::Tcp(port) => hello.kind == Kind::Tcp && hello.target == port.to_string(),
        Ingress::Socket(name) => hello.kind == Kind::Socket && hello.target == *name,
    }
}

/// Connects to the app on the workload's address, which includes a wildcard bind, or else on loopback.
async fn connect_app(workload_ip: Option<Ipv4Addr>, port: u16) -> io::Result<TcpStream> {
    let Some(workload_ip) = workload_ip else {
        return connect_tcp(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST, port).await;
    };
    match connect_tcp(CALLER_IP, workload_ip, port).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            connect_tcp(CALLER_IP, Ipv4Addr::LOCALHOST, port).await
        }
        connected => connected,
    }
}

async fn connect_tcp(from: Ipv4Addr, to: Ipv4Addr, port: u16) -> io::Result<TcpStream> {
    let tcp = loop {
        let socket = TcpSocket::new_v4()?;
        // Leaves the choice of the port to connect(2), which can reuse ports in TIME_WAIT.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        socket.bind((from, 0).into())?;
        if let Ok(connected) = timeout(ATTEMPT, socket.connect((to, port).into())).await {
            break connected?;
        }
    };
    // When nobody listens on a port that the kernel also hands out as a source port, a socket can connect to itself.
    if tcp.local_addr()? == tcp.peer_addr()? {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    tcp.set_nodelay(true)?;
    Ok(tcp)
}
