//! Servers outside the node: DNS, a stub of api.stripe.com and a server-first TCP server. Each records the traffic it
//! receives.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use serde_json::Value;

use super::files::Workload;
use super::net::{DNS_IP, Network, STRIPE_IP, TCP_FIRST_IP};
use super::spawn::{LabProcess, command, lab_command, stdout};
use super::{files, wait_for};

/// Port of the server-first TCP server.
pub const TCP_FIRST_PORT: u16 = 5432;
/// Host name of the server-first TCP server.
pub const TCP_FIRST_HOST: &str = "db.example.net";
/// Host name of the HTTPS stub.
pub const STRIPE_HOST: &str = "api.stripe.com";

/// The running external servers, which are killed on drop.
pub struct ExternalServers {
    records_dir: PathBuf,
    _servers: Vec<LabProcess>,
}

impl ExternalServers {
    /// Starts the servers and waits until they listen. `stripe_identity` is the stub's PEM certificate and key.
    pub fn start(
        net: &Network,
        workloads: &[Workload],
        stripe_identity: &str,
        run_dir: &Path,
        log_dir: &Path,
    ) -> anyhow::Result<Self> {
        let records_dir = run_dir.join("world");
        std::fs::create_dir(&records_dir)?;
        let identity = records_dir.join("stripe.pem");
        files::write_secret(&identity, stripe_identity)?;

        let start = |name: &str, args: &[&str], listen: String| {
            let mut command = lab_command(net.world, args)?;
            command.args(["--listen", &listen, "--records"]).arg(records_dir.join(name));
            LabProcess::spawn(name, log_dir, command)
        };

        let record = |host: &str, ip: &str| format!("--record={host}={ip}");
        let mut zone = vec![record(STRIPE_HOST, STRIPE_IP), record(TCP_FIRST_HOST, TCP_FIRST_IP)];

        // Publish workload names as a VPC resolver would, because the supervisor never synthesizes addresses.
        zone.extend(workloads.iter().map(|workload| record(&workload.host(), workload.ip)));
        let dns: Vec<&str> = ["dns"].into_iter().chain(zone.iter().map(String::as_str)).collect();
        let stripe = ["upstream", "--name", "stripe", "--identity", &identity.display().to_string()];
        let servers = vec![
            start("dns", &dns, format!("{DNS_IP}:53"))?,
            start("stripe", &stripe, format!("{STRIPE_IP}:443"))?,
            start("tcp-first", &["tcp-first"], format!("{TCP_FIRST_IP}:{TCP_FIRST_PORT}"))?,
        ];

        let listening = [(53, DNS_IP), (443, STRIPE_IP), (TCP_FIRST_PORT, TCP_FIRST_IP)];
        wait_for("the external servers", Duration::from_secs(60), || {
            let sockets = stdout(&mut command(net.world, ["cat", "/proc/net/tcp"])?)?;
            match listening.iter().find(|(port, _)| !sockets.contains(&format!(":{port:04X} 00000000:0000 0A"))) {
                Some((port, address)) => bail!("{address}:{port} is not listening"),
                None => Ok(()),
            }
        })?;

        Ok(Self { records_dir, _servers: servers })
    }

    /// Returns the records written so far by `dns`, `stripe` or `tcp-first`.
    pub fn records(&self, server: &str) -> anyhow::Result<Vec<Value>> {
        files::read_json_lines(&self.records_path(server))
    }

    /// Returns the file with the records of `server`, one JSON object per line.
    pub fn records_path(&self, server: &str) -> PathBuf {
        self.records_dir.join(server)
    }
}
