//! Checks guest-initiated connections. The guest's identity comes from the kernel's peer CID, never from its hello.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, VsockAddr, bind, socket};
use nova_daemon::guest::{GuestStream, ReceiveHelloError, VsockListener};
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::ids::BootToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_vsock::VsockStream;

use crate::fixture::{CID_SERVICE_A, CID_X, Fixture, HOST_PORT};
use crate::inbound::GuestAcceptor;
use crate::{CheckResult, Reporter};

/// The relay's proxy port.
const PROXY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 3128);
/// The relay's port for the dependency `db.t.nova:5432`.
const DEPENDENCY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 1, 1), 5432);
/// Minimum time before a guest with an incomplete hello is rejected.
const MIN_HELLO_TIMEOUT: Duration = Duration::from_millis(1900);

pub(super) async fn checks(report: &mut Reporter, fixture: &Fixture, acceptor: &mut GuestAcceptor) {
    report.check("the supervisor's port can be bound only once", async { port_is_exclusive() }).await;
    report.check("a presence connection is identified by peer CID", presence(acceptor)).await;
    report.check("a proxy connection is identified by peer CID and supports half-close", proxy(acceptor)).await;
    report.check("a dependency hello carries the target, not the source", dependency(acceptor)).await;
    let name = "a hello naming another workload is attributed to the peer";
    report.check(name, ignores_claimed_name(fixture, acceptor)).await;
    let name = "another endpoint's boot token is rejected and attributed to the peer";
    report.check(name, rejects_foreign_token(fixture, acceptor)).await;
    report.check("a host-only hello from a guest is rejected", rejects_host_only_hello(fixture, acceptor)).await;
    report.check("a malformed hello is rejected", rejects_garbage(acceptor)).await;
    report.check("an incomplete hello times out after two seconds", times_out_partial_hello(acceptor)).await;
    let name = "connecting to the host CID does not change the peer identity";
    report.check(name, host_cid_keeps_identity(fixture, acceptor)).await;
    report.check("a process cannot choose its source CID", async { cannot_bind_other_cid() }).await;
}

fn port_is_exclusive() -> CheckResult {
    match VsockListener::bind(HOST_PORT) {
        Ok(_) => anyhow::bail!("bound twice"),
        Err(error) => ensure!(error.kind() == std::io::ErrorKind::AddrInUse, "{error}"),
    }
    Ok("address in use".into())
}

/// The relay reconnects after the host closes its presence connection.
async fn presence(acceptor: &mut GuestAcceptor) -> CheckResult {
    drop(acceptor.expect_hello_from_x(HelloKind::Presence, "").await?);
    let second =
        acceptor.expect_hello_from_x(HelloKind::Presence, "").await.context("after closing the first connection")?;
    acceptor.hold_open(second);
    Ok(format!("peer CID {CID_X}, twice"))
}

async fn proxy(acceptor: &mut GuestAcceptor) -> CheckResult {
    let app = TcpStream::connect(PROXY).await?;
    let stream = acceptor.expect_hello_from_x(HelloKind::Proxy, "").await?;
    exchange_with_half_close(app, stream).await
}

async fn dependency(acceptor: &mut GuestAcceptor) -> CheckResult {
    let app = TcpStream::connect(DEPENDENCY).await?;
    let stream = acceptor.expect_hello_from_x(HelloKind::Dependency, "db.t.nova:5432").await?;
    exchange_with_half_close(app, stream).await
}

/// Responds only after the app has half-closed, so a link without half-close support would lose the response.
async fn exchange_with_half_close(mut app: TcpStream, mut stream: GuestStream) -> CheckResult {
    stream.write_all(b"first").await?;
    let mut first = [0; 5];
    app.read_exact(&mut first).await?;
    app.write_all(b"request").await?;
    app.shutdown().await?;
    let mut request = Vec::new();
    let mut response = Vec::new();
    stream.read_to_end(&mut request).await?;
    stream.write_all(b"late response").await?;
    stream.shutdown().await?;
    app.read_to_end(&mut response).await?;
    let actual = (&first[..], request.as_slice(), response.as_slice());
    ensure!(actual == (&b"first"[..], &b"request"[..], &b"late response"[..]), "{actual:?}");
    Ok(format!("peer CID {CID_X}, response delivered after half-close"))
}

async fn ignores_claimed_name(fixture: &Fixture, acceptor: &mut GuestAcceptor) -> CheckResult {
    let target = "service-a.t.nova:443";
    let _guest = dial(CID_X, &hello(HelloKind::Dependency, fixture.x.guest.boot_token, target)).await?;
    acceptor.expect_hello_from_x(HelloKind::Dependency, target).await?;
    Ok("attributed to x".into())
}

async fn rejects_foreign_token(fixture: &Fixture, acceptor: &mut GuestAcceptor) -> CheckResult {
    let _guest = dial(CID_X, &hello(HelloKind::Proxy, fixture.service_a.guest.boot_token, "")).await?;
    acceptor.next().await?.ensure_rejected(ReceiveHelloError::TokenMismatch)?;
    Ok("x with a stale token".into())
}

async fn rejects_host_only_hello(fixture: &Fixture, acceptor: &mut GuestAcceptor) -> CheckResult {
    let _guest = dial(CID_X, &hello(HelloKind::Tcp, fixture.x.guest.boot_token, "8080")).await?;
    acceptor.next().await?.ensure_rejected(ReceiveHelloError::Invalid)?;
    Ok("rejected".into())
}

async fn rejects_garbage(acceptor: &mut GuestAcceptor) -> CheckResult {
    let mut guest = dial(CID_X, b"GET http://service-a.t.nova/ HTTP/1.1\r\n\r\n").await?;
    acceptor.next().await?.ensure_rejected(ReceiveHelloError::Invalid)?;
    let mut response = Vec::new();
    // Closing with unread data causes a reset.
    let _ = guest.read_to_end(&mut response).await;
    ensure!(response.is_empty(), "unexpected response {response:?}");
    Ok("closed without a response".into())
}

async fn times_out_partial_hello(acceptor: &mut GuestAcceptor) -> CheckResult {
    let mut guest = dial(CID_X, b"NOVR").await?;
    let connection = acceptor.next().await?;
    connection.ensure_rejected(ReceiveHelloError::Invalid)?;
    ensure!(connection.elapsed >= MIN_HELLO_TIMEOUT, "closed too early, after {:?}", connection.elapsed);
    ensure!(guest.read(&mut [0]).await.unwrap_or(0) == 0, "unexpected response");
    Ok(format!("after {:?}", connection.elapsed))
}

/// CID 2 addresses the host, or the local machine if there is no host transport. Either way the peer's identity must
/// not change.
async fn host_cid_keeps_identity(fixture: &Fixture, acceptor: &mut GuestAcceptor) -> CheckResult {
    let host = nix::libc::VMADDR_CID_HOST;
    let _guest = dial(host, &hello(HelloKind::Proxy, fixture.x.guest.boot_token, "")).await?;
    acceptor.expect_hello_from_x(HelloKind::Proxy, "").await?;
    Ok(format!("peer CID {CID_X}"))
}

fn cannot_bind_other_cid() -> CheckResult {
    for cid in [CID_SERVICE_A, nix::libc::VMADDR_CID_HOST] {
        let socket = socket(AddressFamily::Vsock, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        let bound = bind(socket.as_raw_fd(), &VsockAddr::new(cid, 20_000));
        ensure!(bound == Err(Errno::EADDRNOTAVAIL), "binding CID {cid}: {bound:?}");
    }
    Ok("address not available".into())
}

pub(super) fn hello(kind: HelloKind, token: BootToken, target: &str) -> Vec<u8> {
    let hello = Hello { kind, framing: Framing::Raw, token: token.0, target: target.to_owned() };
    // An oversized hello encodes as empty, which no check accepts as valid.
    hello.encode().unwrap_or_default()
}

async fn dial(cid: u32, initial_bytes: &[u8]) -> anyhow::Result<VsockStream> {
    let mut stream =
        VsockStream::connect(tokio_vsock::VsockAddr::new(cid, HOST_PORT)).await.context("failed to connect")?;
    stream.write_all(initial_bytes).await?;
    Ok(stream)
}
