//! nginx with the shipped configuration, and simulated supervisors that poll it.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nova_testkit::programs::installed;
use nova_testkit::{free_port, workspace_root};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde::Serialize;

use super::process::{Process, wait_until};

/// The number of supervisors that the cost is scaled to.
pub(super) const SUPERVISORS: usize = 10_000;
const MAX_POLLERS: usize = 2_000;
const POLL_ROUNDS: u32 = 15;
/// The mean of a supervisor's polling interval, which is 450 to 900 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(675);
/// The mean age at which a supervisor replaces its connection, which is 5 to 10 minutes.
const CONNECTION_AGE: Duration = Duration::from_secs(450);

pub(super) struct BundleServer {
    dir: PathBuf,
    pub(super) port: u16,
    ca: CertifiedIssuer<'static, KeyPair>,
    nginx: Process,
}

/// The resources that nginx needs.
#[derive(Serialize)]
pub(super) struct ServerCost {
    pub(super) pollers: usize,
    pub(super) poll_us: f64,
    pub(super) connection_us: f64,
    /// The cores for [`SUPERVISORS`].
    pub(super) cores: f64,
    /// The memory for [`SUPERVISORS`].
    pub(super) memory_mib: f64,
}

struct Poller {
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
    node: usize,
    etag: String,
}

impl BundleServer {
    /// Serves the directory `out` of `dir`, with one process.
    pub(super) fn start(dir: &Path) -> anyhow::Result<Self> {
        let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;

        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        fs::write(dir.join("ca.crt"), ca.pem())?;
        save_certificate(dir, "server", issue(&ca, "server")?)?;

        let port = free_port();
        fs::write(dir.join("nginx.conf"), nginx_config(dir, port)?)?;
        let mut nginx =
            Process::spawn(dir, &installed("nginx"), &format!("-e stderr -p {} -c nginx.conf", dir.display()))?;

        wait_until("nginx listens", || {
            nginx.check_running()?;
            Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok())
        })?;
        Ok(Self { dir: dir.to_owned(), port, ca, nginx })
    }

    /// Writes the client certificate of `node` to `client.crt` and `client.key`.
    pub(super) fn save_client_certificate(&self, node: usize) -> anyhow::Result<()> {
        save_certificate(&self.dir, "client", issue(&self.ca, &format!("node-{node}"))?)
    }

    /// Lets up to [`MAX_POLLERS`] nodes poll for their unchanged bundles, at the rate of real supervisors.
    pub(super) fn measure(&self, node_count: usize) -> anyhow::Result<ServerCost> {
        let count = node_count.min(MAX_POLLERS);
        let memory_before = self.nginx.memory_mib("VmRSS")?;

        let before = self.nginx.cpu_time()?;
        let mut pollers = (0..count).map(|node| self.connect(node)).collect::<anyhow::Result<Vec<_>>>()?;
        let connection = (self.nginx.cpu_time()? - before).div_f64(count as f64);

        let before = self.nginx.cpu_time()?;
        let mut next_poll = Instant::now();
        for _ in 0..POLL_ROUNDS {
            for poller in &mut pollers {
                std::thread::sleep(next_poll.saturating_duration_since(Instant::now()));
                next_poll += POLL_INTERVAL.div_f64(count as f64);
                poller.poll("304")?;
            }
        }
        let poll = (self.nginx.cpu_time()? - before).div_f64(count as f64) / POLL_ROUNDS;

        let cores_each = poll.div_duration_f64(POLL_INTERVAL) + connection.div_duration_f64(CONNECTION_AGE);
        let memory_each = (self.nginx.memory_mib("VmRSS")? - memory_before) / count as f64;
        Ok(ServerCost {
            pollers: count,
            poll_us: poll.as_secs_f64() * 1e6,
            connection_us: connection.as_secs_f64() * 1e6,
            cores: cores_each * SUPERVISORS as f64,
            memory_mib: memory_each * SUPERVISORS as f64,
        })
    }

    /// Opens the connection of a node, and downloads its bundle.
    fn connect(&self, node: usize) -> anyhow::Result<Poller> {
        let mut roots = RootCertStore::empty();
        roots.add(self.ca.der().clone())?;

        let (certificate, key) = issue(&self.ca, &format!("node-{node}"))?;
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate.into()], PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;

        let tcp = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        tcp.set_nodelay(true)?;
        let tls = ClientConnection::new(Arc::new(config), ServerName::from(Ipv4Addr::LOCALHOST))?;

        let mut poller = Poller { stream: BufReader::new(StreamOwned::new(tls, tcp)), node, etag: "\"\"".to_owned() };
        poller.poll("200")?;
        Ok(poller)
    }
}

impl Poller {
    fn poll(&mut self, expected_status: &str) -> anyhow::Result<()> {
        let Self { stream, node, etag } = self;
        let request =
            format!("GET /node-{node}/bundle.tar.gz HTTP/1.1\r\nHost: bundles\r\nIf-None-Match: {etag}\r\n\r\n");
        stream.get_mut().write_all(request.as_bytes())?;

        let mut lines = stream.lines();
        let status = lines.next().context("nginx has closed the connection")??;
        ensure!(status.split(' ').nth(1) == Some(expected_status), "nginx responded with {status}");

        let mut length = 0;
        for line in lines {
            match line?.split_once(": ") {
                Some(("ETag", value)) => value.clone_into(etag),
                Some(("Content-Length", value)) => length = value.parse()?,
                Some(_) => {}
                None => break,
            }
        }

        Ok(stream.read_exact(&mut vec![0; length])?)
    }
}

fn nginx_config(dir: &Path, port: u16) -> anyhow::Result<String> {
    let dir = format!("{}/", dir.display());
    let server = fs::read_to_string(workspace_root().join("deploy/nginx/bundles.conf"))?
        .replace("/etc/nova/bundles/", &dir)
        .replace("/var/log/nginx/", &dir)
        .replace("/srv/nova/bundles", &format!("{dir}out"))
        .replace("listen 8443", &format!("listen 127.0.0.1:{port}"));

    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;"));
    let events = format!("events {{ worker_connections {}; }}", 2 * MAX_POLLERS);
    let http = format!("http {{ access_log off; {}\n{server} }}", temporary.concat());
    Ok(format!("daemon off; master_process off; pid nginx.pid; {events} {http}"))
}

fn issue(ca: &CertifiedIssuer<'_, KeyPair>, name: &str) -> anyhow::Result<(Certificate, KeyPair)> {
    let mut params = CertificateParams::new([Ipv4Addr::LOCALHOST.to_string()])?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);

    let key = KeyPair::generate()?;
    Ok((params.signed_by(&key, ca)?, key))
}

fn save_certificate(dir: &Path, name: &str, (certificate, key): (Certificate, KeyPair)) -> anyhow::Result<()> {
    let key_path = dir.join(format!("{name}.key"));
    fs::write(&key_path, key.serialize_pem())?;
    fs::set_permissions(key_path, fs::Permissions::from_mode(0o600))?;
    Ok(fs::write(dir.join(format!("{name}.crt")), certificate.pem())?)
}
