//! The address that a probe connects to.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::Context;
use clap::Args;
use tokio::net::TcpStream;

/// Variable with the pod's address, which the node agent sets in every container.
const POD_IP_VARIABLE: &str = "NOVA_WORKLOAD_IP";

#[derive(Args)]
pub(crate) struct Target {
    /// Name or address to connect to [default: this pod]
    #[arg(long)]
    host: Option<String>,
    /// TCP port
    #[arg(long)]
    port: u16,
}

impl Target {
    /// Returns whether connecting calls getaddrinfo(3), which loads the container's NSS modules even in a static binary.
    pub(crate) fn needs_resolver(&self) -> bool {
        self.host.as_ref().is_some_and(|host| host != "localhost" && host.parse::<IpAddr>().is_err())
    }

    /// Connects, and also returns the authority for requests.
    pub(crate) async fn connect(&self) -> anyhow::Result<(TcpStream, String)> {
        let Self { host, port } = self;
        let (stream, authority) = match host {
            Some(host) if host == "localhost" => {
                (TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).await, format!("{host}:{port}"))
            }
            Some(host) if host.contains(':') => {
                (TcpStream::connect((&**host, *port)).await, format!("[{host}]:{port}"))
            }
            Some(host) => (TcpStream::connect((&**host, *port)).await, format!("{host}:{port}")),
            None => {
                // The relay delivers to an app that listens on either address.
                let pod_ip = std::env::var(POD_IP_VARIABLE).ok().and_then(|ip| ip.parse().ok());
                let addresses = [pod_ip.unwrap_or(Ipv4Addr::LOCALHOST), Ipv4Addr::LOCALHOST];
                let addresses = addresses.map(|ip| SocketAddr::from((ip, *port)));
                (TcpStream::connect(&addresses[..]).await, addresses[0].to_string())
            }
        };

        let stream = stream.with_context(|| format!("failed to connect to {authority}"))?;
        Ok((stream, authority))
    }
}
