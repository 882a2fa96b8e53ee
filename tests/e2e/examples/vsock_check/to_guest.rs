//! What the supervisor dials: the relay's answers, whole streams, and nobody being there.

use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nova_daemon::guest::{DialError, GuestStream};
use nova_model::{Guest, PortTarget};
use nova_proto::hello::Status;
use nova_proto::ids::BootToken;
use nova_proto::link::CONFIG_PORT;
use nova_proto::push::encode_head;
use nova_supervisor::endpoint::EndpointSpec;
use nova_supervisor::net::guest::OpenError;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio_vsock::{VsockAddr, VsockStream};

use crate::app::{Apps, CLOSED, ECHO, ENDS_FIRST, GREETING, UNDECLARED};
use crate::stand::{CID_NOBODY, CID_X, GUEST_PORT, Stand, UNUSED_PORT, relay_on};
use crate::{Outcome, Report};

/// Bytes each way.
const VOLUME: usize = 8 << 20;
/// Connections at once.
const BURST: usize = 200;
/// Guest port of the relay that waits for CID 2.
const STRICT_PORT: u32 = 15090;

pub(super) async fn checks(report: &mut Report, stand: &Stand, mut apps: Apps) {
    report
        .check("a port that the guest does not declare is absent", answer(&stand.x, UNDECLARED, Status::Absent))
        .await;
    report.check("a port on which the app does not listen is refused", answer(&stand.x, CLOSED, Status::Refused)).await;
    let stale = stand.x.clone().with_guest(Guest { boot_token: BootToken([0x33; 16]), ..stand.x.guest.clone() });
    report.check("a wrong boot token is denied", answer(&stale, ECHO, Status::Denied)).await;
    report.check("a relay closes a peer that is not its host", strict_relay(stand)).await;
    report
        .check("a guest that waits for its configuration takes none that is not its host's", strict_inbox(stand))
        .await;
    let unused = refused_at_once(UNUSED_PORT, CID_X, stand, Errno::ECONNRESET);
    report.check("a port on which no relay listens fails at once", unused).await;
    let nobody = refused_at_once(GUEST_PORT, CID_NOBODY, stand, Errno::ENODEV);
    report.check("a CID that no guest has fails at once", nobody).await;
    report.check("the server speaks first and 8 MiB go each way, then the end", echo(stand)).await;
    report.check("the app ends its side first and still gets everything", app_ends_first(stand, &mut apps)).await;
    report.check("200 connections at once are all served", burst(stand)).await;
}

async fn answer(spec: &EndpointSpec, port: u16, wanted: Status) -> Outcome {
    match relay_on(GUEST_PORT).open(spec, &PortTarget::Tcp(port)).await {
        Err(OpenError::Guest(DialError::Status(status))) if status == wanted => Ok(format!("{status:?}")),
        Err(error) => Err(error.into()),
        Ok(_) => bail!("opened"),
    }
}

async fn dial(stand: &Stand, port: u16) -> anyhow::Result<GuestStream> {
    let mut stream = relay_on(GUEST_PORT).open(&stand.x, &PortTarget::Tcp(port)).await?;
    let mut greeting = [0; GREETING.len()];
    stream.read_exact(&mut greeting).await.context("the app's first bytes")?;
    ensure!(greeting == GREETING, "greeted with {greeting:?}");
    Ok(stream)
}

async fn echo(stand: &Stand) -> Outcome {
    let stream = dial(stand, ECHO).await?;
    let (mut read, mut write) = tokio::io::split(stream);
    let sent: Vec<u8> = (0..=250).cycle().take(VOLUME).collect();
    let mut received = Vec::with_capacity(VOLUME + 8);
    let start = Instant::now();
    tokio::try_join!(
        async {
            write.write_all(&sent).await?;
            write.shutdown().await
        },
        read.read_to_end(&mut received)
    )?;
    let count = received.split_off(VOLUME.min(received.len()));
    ensure!(received == sent, "{} bytes came back, or other ones", received.len());
    ensure!(count == (VOLUME as u64).to_be_bytes(), "after our end came {count:?}");
    Ok(format!("{VOLUME} bytes each way in {:?}", start.elapsed()))
}

async fn app_ends_first(stand: &Stand, apps: &mut Apps) -> Outcome {
    let mut stream = dial(stand, ENDS_FIRST).await?;
    ensure!(stream.read(&mut [0]).await? == 0, "no end came");
    stream.write_all(&vec![7; VOLUME]).await?;
    stream.shutdown().await?;
    let counted = apps.counted.recv().await.context("the app is gone")?;
    ensure!(counted == VOLUME, "the app got {counted} bytes");
    Ok(format!("{counted} bytes after the app's end"))
}

async fn burst(stand: &Stand) -> Outcome {
    let mut dials = JoinSet::new();
    for _ in 0..BURST {
        let spec = stand.x.clone();
        dials.spawn(async move { relay_on(GUEST_PORT).open(&spec, &PortTarget::Tcp(ECHO)).await });
    }
    let mut streams = Vec::new();
    while let Some(opened) = dials.join_next().await {
        streams.push(opened?.with_context(|| format!("after {} others", streams.len()))?);
    }
    for stream in &mut streams {
        let mut greeting = [0; GREETING.len()];
        stream.read_exact(&mut greeting).await?;
        ensure!(greeting == GREETING, "greeted with {greeting:?}");
    }
    Ok(format!("{} connections", streams.len()))
}

/// Checks the errno, which distinguishes an immediate refusal from the kernel's connect timeout.
async fn refused_at_once(port: u32, cid: u32, stand: &Stand, wanted: Errno) -> Outcome {
    let start = Instant::now();
    let opened = relay_on(port).open(&stand.x_at(cid), &PortTarget::Tcp(ECHO)).await;
    let took = start.elapsed();
    match opened {
        Err(OpenError::Guest(DialError::Transport(error))) => {
            ensure!(error.raw_os_error() == Some(wanted as i32), "{error}");
            Ok(format!("{wanted} after {took:?}"))
        }
        Err(error) => Err(error.into()),
        Ok(_) => bail!("opened"),
    }
}

/// Everything fits but the caller: the loopback is CID 1, and this relay waits for CID 2.
async fn strict_relay(stand: &Stand) -> Outcome {
    let _relay = start_strict_relay(&stand.x).await?;
    match relay_on(STRICT_PORT).open(&stand.x, &PortTarget::Tcp(ECHO)).await {
        Err(OpenError::Guest(DialError::Transport(error))) => {
            use std::io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
            let closed = [UnexpectedEof, ConnectionReset, BrokenPipe, NotConnected].contains(&error.kind());
            ensure!(closed, "it failed, but with {error}");
            Ok(format!("closed without a status byte ({error})"))
        }
        Err(error) => Err(error.into()),
        Ok(_) => bail!("opened"),
    }
}

/// A configuration without a mistake, from the loopback: CID 1, and a guest takes that of CID 2 alone.
async fn strict_inbox(stand: &Stand) -> Outcome {
    let mut init = Command::new("/init")
        .args(["--config", &format!("vsock:{CONFIG_PORT}")])
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("nova-init as a service")?;
    let mut said = BufReader::new(init.stderr.take().context("a pipe")?).lines();
    let first = said.next_line().await?.context("it ended")?;
    ensure!(first.contains("waits for its configuration"), "it says {first:?}");
    let config = serde_json::json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": hex::encode(stand.x.guest.boot_token.0),
        "link": {"vsock": {"host_cid": 2}}, "host_ports": [UNUSED_PORT], "guest_port": STRICT_PORT, "framed": false,
        "proxy_port": 3129, "relay_uid": 64001, "at_end": "exit",
    });
    let config = config.to_string();
    let mut stream = VsockStream::connect(VsockAddr::new(CID_X, CONFIG_PORT)).await.context("dialling")?;
    // It may be closed before everything is written.
    let _ = stream.write_all(&[&encode_head(config.len())?[..], config.as_bytes()].concat()).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    ensure!(answer.is_empty(), "it answered {answer:?}");
    ensure!(init.try_wait()?.is_none(), "it does not wait any more");
    Ok("closed without an answer, and it still waits".into())
}

async fn start_strict_relay(spec: &EndpointSpec) -> anyhow::Result<Child> {
    let config = serde_json::json!({
        "boot_token": hex::encode(spec.guest.boot_token.0), "link": {"vsock": {"host_cid": 2}}, "host_ports": [UNUSED_PORT],
        "guest_port": STRICT_PORT, "framed": false, "proxy_port": 3129, "ingress": [{"tcp": ECHO}],
    });
    let mut relay = Command::new("/nova/nova-relay")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("the second relay")?;
    relay.stdin.take().context("a pipe")?.write_all(config.to_string().as_bytes()).await?;
    let mut ready = [0; 6];
    relay.stdout.as_mut().context("a pipe")?.read_exact(&mut ready).await.context("the second relay is not ready")?;
    Ok(relay)
}
