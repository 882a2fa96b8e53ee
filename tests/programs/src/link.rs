//! Socket addresses for lab programs: TCP, Unix, or `AF_VSOCK` (only inside a VM).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_vsock::{VMADDR_CID_ANY, VsockAddr, VsockListener, VsockStream};

/// TCP sends a reset only once. If it is lost, a client that waits for a response learns of it from its next probe.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(10)).with_interval(Duration::from_secs(5));

/// A bidirectional stream over any of the transports.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A TCP, Unix or vsock address.
#[derive(Debug, Clone)]
pub enum SocketAddress {
    /// `tcp:<address>:<port>`, or a bare `<ip>:<port>`.
    Tcp(String),
    /// `unix:<path>`.
    Unix(PathBuf),
    /// `vsock:<cid>:<port>`. Only valid inside a guest.
    Vsock(u32, u32),
}

impl FromStr for SocketAddress {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> anyhow::Result<Self> {
        if text.parse::<SocketAddr>().is_ok() {
            return Ok(Self::Tcp(text.to_owned()));
        }

        let (kind, rest) =
            text.split_once(':').context("expected tcp:<ip>:<port>, unix:<path> or vsock:<cid>:<port>")?;
        Ok(match kind {
            "tcp" => Self::Tcp(rest.to_owned()),
            "unix" => Self::Unix(rest.into()),
            "vsock" => {
                let (cid, port) = rest.split_once(':').context("vsock:<cid>:<port>")?;
                let cid = if cid == "any" { VMADDR_CID_ANY } else { cid.parse()? };
                Self::Vsock(cid, port.parse()?)
            }
            other => bail!("unknown address scheme {other:?}"),
        })
    }
}

impl SocketAddress {
    /// Connects to this address.
    pub async fn connect(&self) -> std::io::Result<Box<dyn Duplex>> {
        Ok(match self {
            Self::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
                Box::new(stream)
            }
            Self::Unix(path) => Box::new(UnixStream::connect(path).await?),
            Self::Vsock(cid, port) => Box::new(VsockStream::connect(VsockAddr::new(*cid, *port)).await?),
        })
    }

    /// Binds a listener to this address.
    pub async fn listen(&self) -> std::io::Result<Listener> {
        Ok(match self {
            Self::Tcp(address) => Listener::Tcp(TcpListener::bind(address).await?),
            Self::Unix(path) => {
                // A stale socket file would make `bind` fail.
                let _ = std::fs::remove_file(path);
                Listener::Unix(UnixListener::bind(path)?)
            }
            Self::Vsock(cid, port) => Listener::Vsock(VsockListener::bind(VsockAddr::new(*cid, *port))?),
        })
    }
}

/// A listener on any of the transports.
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
    Vsock(VsockListener),
}

impl Listener {
    /// Accepts one connection.
    pub async fn accept(&self) -> std::io::Result<Box<dyn Duplex>> {
        Ok(match self {
            Self::Tcp(listener) => Box::new(listener.accept().await?.0),
            Self::Unix(listener) => Box::new(listener.accept().await?.0),
            Self::Vsock(listener) => Box::new(listener.accept().await?.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bare_address_as_tcp() {
        let parse = str::parse::<SocketAddress>;
        for text in ["127.0.0.1:28080", "tcp:127.0.0.1:28080"] {
            assert!(matches!(parse(text), Ok(SocketAddress::Tcp(address)) if address == "127.0.0.1:28080"), "{text}");
        }

        assert!(matches!(parse("[::1]:80"), Ok(SocketAddress::Tcp(address)) if address == "[::1]:80"));
        assert!(matches!(parse("unix:/run/app"), Ok(SocketAddress::Unix(path)) if path.as_os_str() == "/run/app"));

        for invalid in ["127.0.0.1", "localhost:80", "udp:127.0.0.1:80"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
