//! Connections from the host to the app: read and check the hello, acquire a permit, connect, send a status byte, then
//! copy.
//!
//! The boot token is checked first, so a client without it learns nothing about the guest.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use nova_proto::frame::Framing;
use nova_proto::framed::Channel;
use nova_proto::guest::IngressTarget;
use nova_proto::hello::{Hello, HelloKind, HelloStatus, TcpTarget};
use nova_proto::ids::BootToken;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::broker::BrokerClient;
use super::budget::{ConnectionBudget, ConnectionPermit};
use super::capture::clients::ClientNat;
use super::config::{CALLER_IP, RelayConfig};
use super::copy::copy;
use super::link::{LinkListener, connect_unix};
use super::outbound::ACCEPT_RETRY_DELAY;
use super::stream::Stream;
use crate::config::is_socket_name;

/// Timeout from accept to the end of the hello, so that half-open connections do not hold descriptors. Generous,
/// because the host may be opening a thousand connections at once.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for acquiring a permit and connecting to the app.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a single TCP connect. The kernel drops SYNs while the app's backlog is full and retransmits only after
/// 1, 3 and 7 s, so a fresh attempt is faster.
const CONNECT_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for writing the status byte.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The ingress ports and sockets that the host may connect to.
#[derive(Debug)]
pub(crate) struct IngressTargets {
    token: BootToken,
    /// Whether framed connections are padded, as the outbound ones are.
    pads: bool,
    ingress: Vec<IngressTarget>,
    any_port: bool,
    loopback_ports: Option<Vec<u16>>,
    /// Ports of the relay's loopback listeners. A caller that reached one could call out as this workload.
    own_ports: Vec<u16>,
    socket_dir: PathBuf,
    /// Set if the pod has a socket volume.
    broker: Option<BrokerClient>,
    workload_ip: Option<Ipv4Addr>,
    clients: Option<ClientNat>,
    /// Whether a socket permission error has been logged. It is logged only once, since health checks would flood the
    /// log.
    logged_permission_error: AtomicBool,
}

impl IngressTargets {
    pub(crate) fn new(config: &RelayConfig, broker: Option<BrokerClient>) -> Self {
        Self {
            token: config.settings.boot_token,
            pads: config.settings.framing() == Framing::Padded,
            ingress: config.settings.ingress.clone(),
            any_port: config.settings.any_port,
            loopback_ports: config.settings.loopback_ports.clone(),
            own_ports: config
                .settings
                .dependencies
                .iter()
                .map(|it| it.port)
                .chain([config.settings.proxy_port])
                .collect(),
            socket_dir: config.settings.socket_dir.clone(),
            broker,
            workload_ip: config.workload_ip,
            clients: ClientNat::new(config),
            logged_permission_error: AtomicBool::new(false),
        }
    }

    /// Returns the target that `hello` asks for, if the host may connect to it.
    fn find(&self, hello: &Hello) -> Option<IngressTarget> {
        // An EndpointPolicy can name another socket while the pod runs.
        if self.broker.is_some() && hello.kind == HelloKind::Socket && is_socket_name(&hello.target) {
            return Some(IngressTarget::Socket(hello.target.clone()));
        }

        let declared = self.ingress.iter().find(|ingress| matches_hello(ingress, hello)).cloned();
        declared.or_else(|| {
            if !self.any_port || hello.kind != HelloKind::Tcp {
                return None;
            }

            let port = TcpTarget::parse(&hello.target)?.port;
            (!self.own_ports.contains(&port)).then_some(IngressTarget::Tcp(port))
        })
    }

    /// Returns the client's address in `hello`, if the app may see it.
    fn visible_client(&self, hello: &Hello) -> Option<Ipv4Addr> {
        let clients = self.clients?;
        let client = TcpTarget::parse(&hello.target)?.client?;
        clients.is_remote(client).then_some(client)
    }

    async fn connect_socket(&self, name: &str) -> io::Result<UnixStream> {
        match &self.broker {
            Some(broker) => broker.connect(name).await,
            None => connect_unix(&self.socket_dir.join(name)).await,
        }
    }

    /// Maps a connect error to the status sent to the host. A missing or stale socket is treated like a closed port,
    /// since the app may still start listening.
    fn status_for(&self, declared: &IngressTarget, error: &io::Error) -> HelloStatus {
        match (error.kind(), declared) {
            (io::ErrorKind::TimedOut, _) => HelloStatus::Timeout,
            (io::ErrorKind::PermissionDenied, IngressTarget::Socket(name)) => {
                if !self.logged_permission_error.swap(true, Ordering::Relaxed) {
                    let path = self.socket_dir.join(name);
                    tracing::error!("permission denied on the app's socket {}: set its mode to 0660", path.display());
                }
                HelloStatus::Denied
            }
            _ => HelloStatus::Refused,
        }
    }
}

/// Accepts connections forever, serving each in its own task.
pub(crate) async fn serve(listener: LinkListener, targets: IngressTargets, budget: ConnectionBudget) {
    let targets = Arc::new(targets);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(stream) => {
                    connections.spawn(serve_connection(stream, Arc::clone(&targets), budget.clone()));
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot accept from the host");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(mut stream: Stream, targets: Arc<IngressTargets>, budget: ConnectionBudget) {
    let Ok(Ok(hello)) = timeout(HELLO_TIMEOUT, Hello::read(&mut stream)).await else {
        tracing::debug!("closed host connection without a valid hello");
        return;
    };

    let (accepted, framing) = match hello.framing {
        Framing::Records if targets.pads => (HelloStatus::OkPadded, Framing::Padded),
        framing => (HelloStatus::Ok, framing),
    };

    let app = connect(&targets, &hello, &budget).await;
    let status = app.as_ref().map_or_else(|status| *status, |_| accepted);
    let status_sent = timeout(STATUS_TIMEOUT, stream.write_all(&[status as u8])).await;
    if let (Ok((app, _permit)), Ok(Ok(()))) = (app, status_sent) {
        copy(app, Channel::new(stream, framing), budget.flush_guard()).await;
    }
}

async fn connect(
    targets: &IngressTargets,
    hello: &Hello,
    budget: &ConnectionBudget,
) -> Result<(Stream, ConnectionPermit), HelloStatus> {
    if !targets.token.matches(&hello.token) || hello.kind.is_from_guest() {
        return Err(HelloStatus::Denied);
    }

    let declared = &targets.find(hello).ok_or(HelloStatus::Absent)?;
    let connected = timeout(CONNECT_TIMEOUT, async {
        let permit = budget.inbound().await;
        let app = match declared {
            IngressTarget::Tcp(port) => {
                connect_app(targets, *port, targets.visible_client(hello)).await.map(Stream::Tcp)
            }
            IngressTarget::Socket(name) => targets.connect_socket(name).await.map(Stream::Unix),
        };
        app.map(|app| (app, permit))
    });
    connected.await.map_err(|_| HelloStatus::Timeout)?.map_err(|error| targets.status_for(declared, &error))
}

fn matches_hello(ingress: &IngressTarget, hello: &Hello) -> bool {
    match ingress {
        IngressTarget::Tcp(port) => {
            hello.kind == HelloKind::Tcp && TcpTarget::parse(&hello.target).is_some_and(|target| target.port == *port)
        }
        IngressTarget::Socket(name) => hello.kind == HelloKind::Socket && hello.target == *name,
    }
}

/// Connects to the app on the workload address, which covers a wildcard bind, falling back to loopback if allowed.
async fn connect_app(targets: &IngressTargets, port: u16, client: Option<Ipv4Addr>) -> io::Result<TcpStream> {
    let Some(workload_ip) = targets.workload_ip else {
        return connect_tcp(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST, port).await;
    };

    let allows_loopback = targets.loopback_ports.as_ref().is_none_or(|ports| ports.contains(&port));

    // `ClientNat` turns a connection to the client into one from the client to the workload address.
    match connect_tcp(CALLER_IP, client.unwrap_or(workload_ip), port).await {
        Err(error) if allows_loopback && error.kind() == io::ErrorKind::ConnectionRefused => {
            connect_tcp(CALLER_IP, Ipv4Addr::LOCALHOST, port).await
        }
        connected => connected,
    }
}

async fn connect_tcp(from: Ipv4Addr, to: Ipv4Addr, port: u16) -> io::Result<TcpStream> {
    let tcp = loop {
        let socket = bind_source(from)?;
        if let Ok(connected) = timeout(CONNECT_ATTEMPT_TIMEOUT, socket.connect((to, port).into())).await {
            break connected?;
        }
    };

    // TCP self-connect: with no listener on a port in the ephemeral range, a socket can connect to itself.
    if tcp.local_addr()? == tcp.peer_addr()? {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Creates a socket whose connection will come from `address`.
pub(super) fn bind_source(address: Ipv4Addr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    // Leaves the choice of the port to connect(2), which can reuse ports in TIME_WAIT.
    setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind((address, 0).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_port_excludes_own_listeners() {
        let config = serde_json::json!({
            "boot_token": "000102030405060708090a0b0c0d0e0f", "link": {"unix": {"dir": "/x"}}, "host_ports": [15001],
            "guest_port": 15080, "framed": true, "proxy_port": 15003, "any_port": true,
            "dependencies": [{"host": "db.t.nova", "port": 5432, "guest_ip": "127.0.0.1"}],
        });

        let mut config: RelayConfig = serde_json::from_value(config).unwrap();
        let find = |config: &RelayConfig, kind, target: &str| {
            IngressTargets::new(config, None).find(&Hello {
                kind,
                framing: Framing::Records,
                token: [0; 16],
                target: target.into(),
            })
        };
        assert_eq!(find(&config, HelloKind::Tcp, "3128"), Some(IngressTarget::Tcp(3128)));

        for target in ["15003", "15003@10.0.0.1", "+015003", "5432", "70000"] {
            assert_eq!(find(&config, HelloKind::Tcp, target), None, "{target}");
        }

        assert_eq!(find(&config, HelloKind::Socket, "3128"), None);

        config.settings.any_port = false;
        assert_eq!(find(&config, HelloKind::Tcp, "3128"), None);
    }
}
