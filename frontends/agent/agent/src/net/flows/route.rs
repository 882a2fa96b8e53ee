//! Discovers the shared supervisor's route to the VPC, and runs external network tools.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::FlowError;

/// The route from a supervisor's network namespace to the VPC.
pub(super) struct VpcRoute {
    pub(super) gateway: Ipv4Addr,
    pub(super) source: Ipv4Addr,
    pub(super) mac: String,
    pub(super) mtu: u32,
}

/// JSON output of `ip route get`.
#[derive(Deserialize)]
struct Route {
    gateway: Option<Ipv4Addr>,
    prefsrc: Ipv4Addr,
    dev: String,
}

/// JSON output of `ip link show`.
#[derive(Deserialize)]
struct Link {
    address: String,
    mtu: u32,
}

impl VpcRoute {
    pub(super) async fn discover(namespace: Option<&Path>, resolver: Ipv4Addr) -> Result<Self, FlowError> {
        let no_gateway = || FlowError::NoGateway(resolver);
        let route: Route =
            query_ip(namespace, &["route", "get", &resolver.to_string()]).await?.ok_or_else(no_gateway)?;
        let link: Link = query_ip(namespace, &["link", "show", "dev", &route.dev]).await?.ok_or_else(no_gateway)?;
        let gateway = route.gateway.ok_or_else(no_gateway)?;
        Ok(Self { gateway, source: route.prefsrc, mac: link.address, mtu: link.mtu })
    }
}

/// Runs `ip -json` in `namespace` and returns the first result.
async fn query_ip<T: DeserializeOwned>(namespace: Option<&Path>, args: &[&str]) -> Result<Option<T>, FlowError> {
    let output = match namespace.map(|path| format!("--net={}", path.display())) {
        Some(net) => run("nsenter", &[[net.as_str(), "ip", "-json"].as_slice(), args].concat(), "").await?,
        None => run("ip", &[["-json"].as_slice(), args].concat(), "").await?,
    };

    let results: Vec<T> = serde_json::from_str(&output).unwrap_or_default();
    Ok(results.into_iter().next())
}

pub(super) async fn run(program: &'static str, arguments: &[&str], input: &str) -> Result<String, FlowError> {
    let spawn_error = |error| FlowError::Spawn(program, error);
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);

    let mut child = command.spawn().map_err(spawn_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the program exits early, its stderr explains why.
        let _ = stdin.write_all(input.as_bytes()).await;
    }

    let output = child.wait_with_output().await.map_err(spawn_error)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    Err(FlowError::CommandFailed(program, String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
