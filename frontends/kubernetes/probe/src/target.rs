//! The address that a probe connects to.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

/// Variable with the pod's address, which the node agent sets in every container.
const POD_IP_VARIABLE: &str = "NOVA_WORKLOAD_IP";

#[derive(Args)]
pub(crate) struct Target {
    /// Name or address to connect to [default: this pod]
    #[arg(long)]
    host: Option<String>,
    /// TCP port
    #[arg(long, required_unless_present = "socket")]
    port: Option<u16>,
    /// Connect to this Unix socket; --host and --port then only set the authority
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

/// A TCP or Unix connection.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl Stream for TcpStream {}
impl Stream for UnixStream {}
impl Stream for Box<dyn Stream> {}

impl Target {
    /// Returns whether connecting calls getaddrinfo(3), which loads the container's NSS modules even in a static binary.
    pub(crate) fn needs_resolver(&self) -> bool {
        self.socket.is_none()
            && self.host.as_ref().is_some_and(|host| host != "localhost" && host.parse::<IpAddr>().is_err())
    }

    /// Returns `HOST:PORT`, if both are set.
    pub(crate) fn authority(&self) -> Option<String> {
        Some(format!("{}:{}", self.host.as_ref()?, self.port?))
    }

    /// Connects, and also returns the authority for requests.
    pub(crate) async fn connect(&self) -> anyhow::Result<(Box<dyn Stream>, String)> {
        let Some(path) = &self.socket else { return self.connect_tcp().await };
        let stream =
            UnixStream::connect(path).await.with_context(|| format!("failed to connect to {}", path.display()))?;

        let host = self.host.as_deref().unwrap_or("localhost");
        let authority = match self.port {
            Some(port) => format!("{host}:{port}"),
            None => host.to_owned(),
        };
        Ok((Box::new(stream), authority))
    }

    async fn connect_tcp(&self) -> anyhow::Result<(Box<dyn Stream>, String)> {
        let port = self.port.context("no address; pass --port or --socket")?;
        let (stream, authority) = match &self.host {
            Some(host) if host == "localhost" => {
                (TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await, format!("{host}:{port}"))
            }
            Some(host) if host.contains(':') => (TcpStream::connect((&**host, port)).await, format!("[{host}]:{port}")),
            Some(host) => (TcpStream::connect((&**host, port)).await, format!("{host}:{port}")),
            None => {
                // The relay delivers to an app that listens on either address.
                let pod_ip = std::env::var(POD_IP_VARIABLE).ok().and_then(|ip| ip.parse().ok());
                let addresses = [pod_ip.unwrap_or(Ipv4Addr::LOCALHOST), Ipv4Addr::LOCALHOST];
                let addresses = addresses.map(|ip| SocketAddr::from((ip, port)));
                (TcpStream::connect(&addresses[..]).await, addresses[0].to_string())
            }
        };

        let stream = stream.with_context(|| format!("failed to connect to {authority}"))?;
        Ok((Box::new(stream), authority))
    }
}
