//! What a guest dials: who it is comes from the kernel, whatever it says.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, VsockAddr, bind, socket};
use nova_daemon::guest::{GuestStream, ReceiveHelloError, VsockListener};
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::ids::BootToken;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_vsock::VsockStream;

use crate::arrivals::GuestAcceptor;
use crate::stand::{CID_SERVICE_A, CID_X, HOST_PORT, Fixture};
use crate::{CheckResult, Reporter};

/// The relay's proxy port.
const PROXY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 3128);
/// The relay's port for the dependency `db.t.nova:5432`.
const DEPENDENCY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 1, 1), 5432);
/// Minimum time before a silent guest is refused.
const MIN_HELLO_TIMEOUT: Duration = Duration::from_millis(1900);

pub(super) async fn checks(report: &mut Reporter, fixture: &Fixture, acceptor: &mut GuestAcceptor) {
    report.check("the supervisor's port can be taken only once", async { port_is_exclusive() }).await;
    report.check("the relay's presence arrives as the peer's CID", presence(acceptor)).await;
    report.check("a proxy connection arrives as the peer's CID and keeps half-close", proxy(acceptor)).await;
    report.check("a dependency connection names what it wants, not who wants it", dependency(acceptor)).await;
    report.check("a hello that names another workload is still the peer's", ignores_claimed_name(fixture, acceptor)).await;
    report.check("another endpoint's boot token is refused as the peer's", rejects_foreign_token(fixture, acceptor)).await;
    report.check("a hello that only the host may send is refused", rejects_host_only_hello(fixture, acceptor)).await;
    report.check("bytes that are no hello are refused", rejects_garbage(acceptor)).await;
    report.check("a guest that says nothing is closed after two seconds", times_out_partial_hello(acceptor)).await;
    report.check("dialling the host by its other CID changes nobody's identity", host_cid_keeps_identity(fixture, acceptor)).await;
    report.check("a process cannot choose the CID that it dials from", async { cannot_bind_other_cid() }).await;
}

fn port_is_exclusive() -> CheckResult {
    match VsockListener::bind(HOST_PORT) {
        Ok(_) => anyhow::bail!("bound twice"),
        Err(error) => ensure!(error.kind() == std::io::ErrorKind::AddrInUse, "{error}"),
    }
    Ok("address in use".into())
}

/// Closed by us, the relay comes again.
async fn presence(acceptor: &mut GuestAcceptor) -> CheckResult {
    drop(acceptor.expect_hello_from_x(HelloKind::Presence, "").await?);
    let second = acceptor.expect_hello_from_x(HelloKind::Presence, "").await.context("after the first was closed")?;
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

/// The supervisor answers only after the app has ended its side: a link without half-close loses the answer.
async fn exchange_with_half_close(mut app: TcpStream, mut stream: GuestStream) -> CheckResult {
    stream.write_all(b"first").await?;
    let mut first = [0; 5];
    app.read_exact(&mut first).await?;
    app.write_all(b"question").await?;
    app.shutdown().await?;
    let (mut request, mut response) = (Vec::new(), Vec::new());
    stream.read_to_end(&mut request).await?;
    stream.write_all(b"late answer").await?;
    stream.shutdown().await?;
    app.read_to_end(&mut response).await?;
    let actual = (&first[..], request.as_slice(), response.as_slice());
    ensure!(actual == (&b"first"[..], &b"question"[..], &b"late answer"[..]), "{actual:?}");
    Ok(format!("peer CID {CID_X}, answered after the end"))
}

async fn ignores_claimed_name(fixture: &Fixture, acceptor: &mut GuestAcceptor) -> CheckResult {
    let target = "service-a.t.nova:443";
    let _guest = dial(CID_X, &hello(HelloKind::Dependency, fixture.x.guest.boot_token, target)).await?;
    acceptor.expect_hello_from_x(HelloKind::Dependency, target).await?;
    Ok("decided as x".into())
}

async fn rejects_foreign_token(fixture: &Fixture, acceptor: &mut GuestAcceptor) -> CheckResult {
    let _guest = dial(CID_X, &hello(HelloKind::Proxy, fixture.service_a.guest.boot_token, "")).await?;
    acceptor.next().await?.ensure_rejected(ReceiveHelloError::TokenMismatch)?;
    Ok("x with a stale token".into())
}

async fn rejects_host_only_hello(fixture: &Fixture, acceptor: &mut GuestAcceptor) -> CheckResult {
    let _guest = dial(CID_X, &hello(HelloKind::Tcp, fixture.x.guest.boot_token, "8080")).await?;
    acceptor.next().await?.ensure_rejected(ReceiveHelloError::Invalid)?;
    Ok("refused".into())
}

async fn rejects_garbage(acceptor: &mut GuestAcceptor) -> CheckResult {
    let mut guest = dial(CID_X, b"GET http://service-a.t.nova/ HTTP/1.1\r\n\r\n").await?;
    acceptor.next().await?.ensure_rejected(ReceiveHelloError::Invalid)?;
    let mut response = Vec::new();
    // A close before everything was read is a reset.
    let _ = guest.read_to_end(&mut response).await;
    ensure!(response.is_empty(), "answered {response:?}");
    Ok("closed without an answer".into())
}

async fn times_out_partial_hello(acceptor: &mut GuestAcceptor) -> CheckResult {
    let mut guest = dial(CID_X, b"NOVR").await?;
    let connection = acceptor.next().await?;
    connection.ensure_rejected(ReceiveHelloError::Invalid)?;
    ensure!(connection.elapsed >= MIN_HELLO_TIMEOUT, "after {:?}", connection.elapsed);
    ensure!(guest.read(&mut [0]).await.unwrap_or(0) == 0, "answered");
    Ok(format!("after {:?}", connection.elapsed))
}

/// CID 2 is the host, and without a host transport also this machine: the caller stays who it is.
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
    let hello = Hello { kind, framed: false, token: token.0, target: target.to_owned() };
    // What does not fit becomes nothing, which no check takes for a hello.
    hello.encode().unwrap_or_default()
}

async fn dial(cid: u32, initial_bytes: &[u8]) -> anyhow::Result<VsockStream> {
    let mut stream = VsockStream::connect(tokio_vsock::VsockAddr::new(cid, HOST_PORT)).await.context("dialling")?;
    stream.write_all(initial_bytes).await?;
    Ok(stream)
}
