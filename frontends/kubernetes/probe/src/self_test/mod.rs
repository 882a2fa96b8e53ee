//! The containers of `helm test`, so that it needs no image besides nova's own.

mod memory;
mod messages;
mod sys;
mod vsock;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Subcommand;
use http::{Request, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use crate::target::{Stream, Target};
use crate::web;

/// Time for the server's pod to start, which may include an image pull and a VM boot.
const SERVER_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for the interception rule to reach the pod.
const TRUST_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub(crate) enum Role {
    /// Respond to every request with 200, and to /messages slowly
    Server { port: u16 },
    /// Expect no network interface, 200 for /allowed, 403 for /denied and intact /messages
    Client(Target),
    /// Expect no network interface
    Interfaces,
    /// Expect AF_VSOCK and io_uring to be denied
    Vsock {
        /// Only warn if AF_VSOCK is allowed
        #[arg(long)]
        exempt: bool,
    },
    /// Succeed if the 32-bit socketcall is allowed
    Socketcall,
    /// Expect public roots beside the interception CAs
    Trust { dir: PathBuf },
    /// Use memory once `survive` runs in the same pod
    Allocate { mebibytes: usize },
    /// Expect the pod to outlive `allocate`
    Survive,
}

pub(crate) async fn run(role: Role) -> anyhow::Result<()> {
    match role {
        Role::Server { port } => {
            let listener = TcpListener::bind(("0.0.0.0", port)).await?;
            loop {
                let (stream, _) = listener.accept().await?;
                tokio::spawn(respond(stream));
            }
        }
        Role::Client(target) => {
            check_interfaces()?;

            let deadline = Instant::now() + SERVER_TIMEOUT;
            while let Err(error) = expect(&target, "/allowed", StatusCode::OK).await {
                ensure!(Instant::now() < deadline, error.context("the allowed request failed"));
                sleep(RETRY_INTERVAL).await;
            }

            expect(&target, "/denied", StatusCode::FORBIDDEN).await.context("the policy is not enforced")?;

            let authority = target.authority().context("no address; pass --host and --port")?;
            let stream = messages::connect(&authority).await?;
            let body = get(stream, &authority, messages::PATH, StatusCode::OK).await?;
            messages::receive(body).await.context("small messages to a slow reader were lost")
        }
        Role::Interfaces => check_interfaces(),
        Role::Vsock { exempt } => vsock::check(exempt),
        Role::Socketcall => vsock::try_socketcall(),
        Role::Trust { dir } => check_trust(&dir).await,
        Role::Allocate { mebibytes } => {
            memory::allocate(mebibytes).await;
            Ok(())
        }
        Role::Survive => memory::observe().await,
    }
}

async fn check_trust(dir: &Path) -> anyhow::Result<()> {
    let bundle = dir.join("bundle.pem");
    let deadline = Instant::now() + TRUST_TIMEOUT;
    while !bundle.exists() {
        ensure!(Instant::now() < deadline, "the pod got no interception CA: see the log of this node's nova-node pod");
        sleep(RETRY_INTERVAL).await;
    }

    ensure!(
        count_certificates(&bundle)? > count_certificates(&dir.join("ca.pem"))?,
        "a pod with an interception rule trusts no public CA: install ca-certificates on the node"
    );
    Ok(())
}

fn count_certificates(path: &Path) -> anyhow::Result<usize> {
    let pem = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    Ok(pem.matches("-----BEGIN CERTIFICATE-----").count())
}

/// Checks for routes rather than devices, because loaded tunnel modules add unusable devices to every namespace.
fn check_interfaces() -> anyhow::Result<()> {
    let routes = std::fs::read_to_string("/proc/net/route")?;
    // The relay captures traffic with a TUN device.
    let is_local = |name: &str| name == "lo" || Path::new(&format!("/sys/class/net/{name}/tun_flags")).exists();
    let interface = routes.lines().skip(1).filter_map(|route| route.split('\t').next()).find(|name| !is_local(name));
    ensure!(interface.is_none(), "the pod has the network interface {}", interface.unwrap_or_default());
    Ok(())
}

async fn expect(target: &Target, path: &str, expected: StatusCode) -> anyhow::Result<()> {
    let (stream, authority) = target.connect().await?;
    get(stream, &authority, path, expected).await.map(drop)
}

async fn get(
    stream: impl Stream + 'static,
    authority: &str,
    path: &str,
    expected: StatusCode,
) -> anyhow::Result<Incoming> {
    let request = Request::get(path).header("host", authority).body(Empty::new())?;

    let response = web::send(stream, request).await?;
    ensure!(response.status() == expected, "GET {path} returned {}", response.status());
    Ok(response.into_body())
}

async fn respond(mut stream: TcpStream) -> std::io::Result<()> {
    let mut lines = BufReader::new(&mut stream).lines();
    let request_line = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}

    if request_line.split(' ').nth(1) == Some(messages::PATH) {
        return messages::send(stream).await;
    }
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").await
}
