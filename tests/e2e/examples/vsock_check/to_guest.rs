//! Checks supervisor-initiated connections: relay status codes, bulk transfer, and connections to a missing peer.

use std::io;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use nix::errno::Errno;
use nova_daemon::guest::{DialError, GuestStream};
use nova_model::{Guest, PortTarget};
use nova_proto::hello::HelloStatus;
use nova_proto::ids::BootToken;
use nova_proto::link::CONFIG_PORT;
use nova_proto::push::encode_header;
use nova_supervisor::endpoint::EndpointSpec;
use nova_supervisor::net::guest::OpenError;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio_vsock::{VsockAddr, VsockStream};

use crate::app::{ByteCounts, CLOSED, ECHO, GREETING, HALF_CLOSE, UNDECLARED};
use crate::fixture::{CID_UNKNOWN, CID_X, Fixture, GUEST_PORT, UNUSED_PORT, connector_for};
use crate::{CheckResult, Reporter};

/// Bytes sent in each direction.
const TRANSFER_LEN: usize = 8 << 20;
/// Number of concurrent connections.
const BURST_CONNECTIONS: usize = 200;
/// Guest port of the relay that accepts only CID 2.
const STRICT_PORT: u32 = 15090;

pub(super) async fn checks(report: &mut Reporter, fixture: &Fixture, mut byte_counts: ByteCounts) {
    report.check("an undeclared port reports Absent", expect_status(&fixture.x, UNDECLARED, HelloStatus::Absent)).await;
    let name = "a port without a listener reports Refused";
    report.check(name, expect_status(&fixture.x, CLOSED, HelloStatus::Refused)).await;
    let stale = fixture.x.clone().with_guest(Guest { boot_token: BootToken([0x33; 16]), ..fixture.x.guest.clone() });
    report.check("a wrong boot token is denied", expect_status(&stale, ECHO, HelloStatus::Denied)).await;
    report.check("the relay rejects a peer other than the host", relay_rejects_non_host(fixture)).await;
    let name = "an unconfigured guest accepts a configuration only from the host";
    report.check(name, init_rejects_non_host_config(fixture)).await;
    let unused = fails_immediately(UNUSED_PORT, CID_X, fixture, Errno::ECONNRESET);
    report.check("connecting to a port without a relay fails immediately", unused).await;
    let unknown_cid = fails_immediately(GUEST_PORT, CID_UNKNOWN, fixture, Errno::ENODEV);
    report.check("connecting to an unknown CID fails immediately", unknown_cid).await;
    report.check("a server-first stream carries 8 MiB each way, then EOF", echo(fixture)).await;
    report.check("the app receives all data after half-closing", app_half_closes(fixture, &mut byte_counts)).await;
    report.check("an app's reset and a lost supervisor are not a clean close", carries_resets(fixture)).await;
    report.check("200 concurrent connections are all served", burst(fixture)).await;
}

async fn expect_status(spec: &EndpointSpec, port: u16, expected: HelloStatus) -> CheckResult {
    match connector_for(GUEST_PORT).open(spec, &PortTarget::Tcp(port), None).await {
        Err(OpenError::Guest(DialError::Status(status))) if status == expected => Ok(format!("{status:?}")),
        Err(error) => Err(error.into()),
        Ok(_) => bail!("connection unexpectedly succeeded"),
    }
}

async fn dial(fixture: &Fixture, port: u16) -> anyhow::Result<GuestStream> {
    let mut stream = connector_for(GUEST_PORT).open(&fixture.x, &PortTarget::Tcp(port), None).await?;
    expect_greeting(&mut stream).await?;
    Ok(stream)
}

async fn expect_greeting(stream: &mut GuestStream) -> anyhow::Result<()> {
    let mut greeting = [0; GREETING.len()];
    stream.read_exact(&mut greeting).await.context("failed to read the app's greeting")?;
    ensure!(greeting == GREETING, "unexpected greeting {greeting:?}");
    Ok(())
}

async fn echo(fixture: &Fixture) -> CheckResult {
    let stream = dial(fixture, ECHO).await?;
    let (mut read, mut write) = tokio::io::split(stream);
    let sent: Vec<u8> = (0..=250).cycle().take(TRANSFER_LEN).collect();
    let mut received = Vec::with_capacity(TRANSFER_LEN + 8);
    let start = Instant::now();

    let send = async {
        write.write_all(&sent).await?;
        write.shutdown().await
    };

    tokio::try_join!(send, read.read_to_end(&mut received))?;
    let count = received.split_off(TRANSFER_LEN.min(received.len()));
    ensure!(received == sent, "echoed data differs ({} bytes received)", received.len());
    ensure!(count == (TRANSFER_LEN as u64).to_be_bytes(), "unexpected byte count after EOF: {count:?}");
    Ok(format!("{TRANSFER_LEN} bytes each way in {:?}", start.elapsed()))
}

async fn app_half_closes(fixture: &Fixture, byte_counts: &mut ByteCounts) -> CheckResult {
    let mut stream = dial(fixture, HALF_CLOSE).await?;
    ensure!(stream.read(&mut [0]).await? == 0, "expected EOF");
    stream.write_all(&vec![7; TRANSFER_LEN]).await?;
    stream.shutdown().await?;
    let received = byte_counts.recv().await.context("the app has stopped")?;
    ensure!(received == TRANSFER_LEN, "the app received only {received} bytes");
    Ok(format!("{received} bytes delivered after half-close"))
}

async fn carries_resets(fixture: &Fixture) -> CheckResult {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, CLOSED)).await?;
    let connector = connector_for(GUEST_PORT);

    let mut stream = connector.open(&fixture.x, &PortTarget::Tcp(CLOSED), None).await?;
    let (app, _) = listener.accept().await?;
    app.set_zero_linger()?;
    drop(app);
    expect_reset(stream.read(&mut [0]).await).context("the app has reset its connection")?;

    // The kernel closes the sockets of a killed process in the same way.
    let stream = connector.open(&fixture.x, &PortTarget::Tcp(CLOSED), None).await?;
    let (mut app, _) = listener.accept().await?;
    drop(stream);
    expect_reset(app.read(&mut [0]).await).context("the supervisor is gone")?;

    Ok("both sides read a reset".into())
}

fn expect_reset(read: io::Result<usize>) -> anyhow::Result<()> {
    ensure!(matches!(&read, Err(error) if error.kind() == io::ErrorKind::ConnectionReset), "read {read:?}");
    Ok(())
}

async fn burst(fixture: &Fixture) -> CheckResult {
    let mut dials = JoinSet::new();
    for _ in 0..BURST_CONNECTIONS {
        let spec = fixture.x.clone();
        dials.spawn(async move { connector_for(GUEST_PORT).open(&spec, &PortTarget::Tcp(ECHO), None).await });
    }

    let mut streams = Vec::new();
    while let Some(opened) = dials.join_next().await {
        streams.push(opened?.with_context(|| format!("after {} successful connections", streams.len()))?);
    }

    for stream in &mut streams {
        expect_greeting(stream).await?;
    }

    Ok(format!("{} connections", streams.len()))
}

/// Checks the errno, which distinguishes an immediate refusal from the kernel's connect timeout.
async fn fails_immediately(port: u32, cid: u32, fixture: &Fixture, expected: Errno) -> CheckResult {
    let start = Instant::now();
    let opened = connector_for(port).open(&fixture.x_with_cid(cid), &PortTarget::Tcp(ECHO), None).await;
    let elapsed = start.elapsed();
    match opened {
        Err(OpenError::Guest(DialError::Transport(error))) => {
            ensure!(error.raw_os_error() == Some(expected as i32), "{error}");
            Ok(format!("{expected} after {elapsed:?}"))
        }
        Err(error) => Err(error.into()),
        Ok(_) => bail!("connection unexpectedly succeeded"),
    }
}

/// The hello is valid, but comes from CID 1 (loopback) while this relay accepts only CID 2.
async fn relay_rejects_non_host(fixture: &Fixture) -> CheckResult {
    let _relay = start_strict_relay(&fixture.x).await?;
    match connector_for(STRICT_PORT).open(&fixture.x, &PortTarget::Tcp(ECHO), None).await {
        Err(OpenError::Guest(DialError::Transport(error))) => {
            use std::io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
            let closed = [UnexpectedEof, ConnectionReset, BrokenPipe, NotConnected].contains(&error.kind());
            ensure!(closed, "unexpected error: {error}");
            Ok(format!("closed without a status byte ({error})"))
        }
        Err(error) => Err(error.into()),
        Ok(_) => bail!("connection unexpectedly succeeded"),
    }
}

/// Pushes a valid configuration from CID 1 (loopback). The guest must accept one only from CID 2.
async fn init_rejects_non_host_config(fixture: &Fixture) -> CheckResult {
    let mut init = Command::new("/init")
        .args(["--config", &format!("vsock:{CONFIG_PORT}")])
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("failed to start nova-init in service mode")?;

    let mut stderr_lines = BufReader::new(init.stderr.take().context("stderr is not piped")?).lines();
    let first_line = stderr_lines.next_line().await?.context("nova-init exited")?;
    ensure!(first_line.contains("waiting for configuration"), "unexpected first log line {first_line:?}");

    let config = serde_json::json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": hex::encode(fixture.x.guest.boot_token.0),
        "link": {"vsock": {"host_cid": 2}}, "host_ports": [UNUSED_PORT], "guest_port": STRICT_PORT, "framed": false,
        "proxy_port": 3129, "relay_uid": 64001, "on_exit": "exit",
    });

    let config = config.to_string();
    let mut stream = VsockStream::connect(VsockAddr::new(CID_X, CONFIG_PORT)).await.context("failed to connect")?;

    // The peer may close the connection before the write completes.
    let _ = stream.write_all(&[&encode_header(config.len())?[..], config.as_bytes()].concat()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    ensure!(response.is_empty(), "unexpected response {response:?}");
    ensure!(init.try_wait()?.is_none(), "nova-init exited");
    Ok("closed without a response, and nova-init is still waiting".into())
}

async fn start_strict_relay(spec: &EndpointSpec) -> anyhow::Result<Child> {
    let config = serde_json::json!({
        "boot_token": hex::encode(spec.guest.boot_token.0), "link": {"vsock": {"host_cid": 2}}, "host_ports": [UNUSED_PORT],
        "guest_port": STRICT_PORT, "framed": false, "proxy_port": 3129, "ingress": [{"tcp": ECHO}],
    });

    // A network namespace has room for one relay, but does not affect vsock.
    let mut relay = Command::new("/bin/busybox")
        .args(["unshare", "-rn", "/bin/sh", "-c", "/bin/busybox ip link set lo up && exec /nova/nova-relay"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("failed to start the second relay")?;

    relay.stdin.take().context("stdin is not piped")?.write_all(config.to_string().as_bytes()).await?;
    let mut ready = [0; 6];
    let stdout = relay.stdout.as_mut().context("stdout is not piped")?;
    stdout.read_exact(&mut ready).await.context("the second relay is not ready")?;
    Ok(relay)
}
