//! Runs the real supervisor process on `AF_VSOCK`.
//!
//! Guest CIDs start at 3, so the loopback CID cannot belong to an endpoint. This can therefore only check how the
//! supervisor treats an unknown CID.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nova_proto::hello::HelloKind;
use nova_testkit::SupervisorConfig;
use nova_testkit::bundles::Signer;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio_vsock::{VsockAddr, VsockStream};

use crate::fixture::{CID_SERVICE_A, CID_X, Fixture};
use crate::from_guest::hello;
use crate::{CheckResult, Reporter};

/// The supervisor's vsock port. The other checks occupy the default one.
const PORT: u32 = 15002;
/// The supervisor's working directory.
const DIR: &str = "/tmp/supervisor";
/// Time to wait for the close, allowing for a stalled VM. An accepted presence connection would stay open indefinitely.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn checks(report: &mut Reporter, fixture: &Fixture) {
    report.check("the supervisor process closes connections from an unknown CID", closes_unknown_cid(fixture)).await;
}

async fn closes_unknown_cid(fixture: &Fixture) -> CheckResult {
    let mut supervisor = start(fixture)?;
    wait_until_serving(&mut supervisor).await?;

    // From the endpoint's own CID, this presence connection would stay open.
    let presence = hello(HelloKind::Presence, fixture.service_a.guest.boot_token, "");
    let dialled = Instant::now();
    let mut guest = VsockStream::connect(VsockAddr::new(CID_X, PORT)).await.context("failed to connect")?;

    // Fails if the supervisor has already closed the connection.
    let _ = guest.write_all(&presence).await;
    expect_closed(&mut guest).await?;
    ensure!(supervisor.try_wait()?.is_none(), "the supervisor exited: {}", fs::read_to_string(log_path())?);
    Ok(format!("closed after {:?}", dialled.elapsed()))
}

/// Waits until the supervisor would accept connections from its only endpoint.
async fn wait_until_serving(supervisor: &mut Child) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let stage = stage().await.unwrap_or_else(|error| format!("{error:#}"));
        if ["egress only", "serving"].contains(&stage.as_str()) {
            return Ok(());
        }

        let exited = supervisor.try_wait()?.is_some();
        if exited || start.elapsed() > STARTUP_TIMEOUT {
            bail!("the supervisor is not serving ({stage}): {}", fs::read_to_string(log_path())?);
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the endpoint's stage as reported by the admin socket.
async fn stage() -> anyhow::Result<String> {
    let mut admin = UnixStream::connect(Path::new(DIR).join("admin.sock")).await?;
    admin.write_all(b"{\"op\":\"endpoints\"}\n").await?;
    let mut response = String::new();
    BufReader::new(admin).read_line(&mut response).await?;
    let response: serde_json::Value = serde_json::from_str(&response)?;
    Ok(response["result"][0]["stage"].as_str().with_context(|| response.to_string())?.to_owned())
}

async fn expect_closed(guest: &mut VsockStream) -> anyhow::Result<()> {
    match tokio::time::timeout(CLOSE_TIMEOUT, guest.read(&mut [0])).await {
        Err(_) => bail!("still open after {CLOSE_TIMEOUT:?}"),
        // Either EOF, or a reset because the hello was not read.
        Ok(read) => ensure!(read.unwrap_or(0) == 0, "unexpected response"),
    }
    Ok(())
}

/// Starts a rootless, file-configured supervisor with one endpoint, whose CID is not the loopback CID.
fn start(fixture: &Fixture) -> anyhow::Result<Child> {
    let dir = Path::new(DIR);
    fs::DirBuilder::new().mode(0o700).create(dir)?;

    let token = hex::encode(fixture.service_a.guest.boot_token.0);
    let endpoints = format!(
        "endpoints:\n  - {{workload_id: service-a, tenant: t, pod_uid: pod-a, generation: 1, workload_ip: 127.0.0.21, \
         backend: {{vsock_cid: {CID_SERVICE_A}}}, ports: [], state: ready, boot_token: {token}}}\n"
    );

    publish(dir, &endpoints)?;
    fs::write(dir.join("endpoints.yaml"), endpoints)?;

    let config = SupervisorConfig::default().set("guests.vsock", true).set("guests.host_port", PORT);
    fs::write(dir.join("supervisor.toml"), config.to_string())?;

    let out = fs::File::create(log_path())?;
    Command::new("/nova/nova-supervisor")
        .args(["run", "--config", "supervisor.toml"])
        .current_dir(dir)
        .stdout(out.try_clone()?)
        .stderr(out)
        .kill_on_drop(true)
        .spawn()
        .context("failed to start the supervisor")
}

/// Writes a bundle that includes the endpoint and allows nothing.
fn publish(dir: &Path, endpoints: &str) -> anyhow::Result<()> {
    let signer = Signer::new("k1");
    fs::write(dir.join("bundle.tar.gz"), signer.bundle(1, "rules: []\n", endpoints))?;
    Ok(fs::write(dir.join("keys.json"), signer.public.to_json())?)
}

fn log_path() -> std::path::PathBuf {
    Path::new(DIR).join("log")
}
