//! `nova port-forward`.
//!
//! ```text
//! client --TCP--> nova port-forward --mTLS--> supervisor (authorize, audit) --vsock--> relay --> app
//! ```
//!
//! The command is an ordinary external client of the supervisor. [`crate::forward`] describes its grant.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, bail, ensure};
use nix::unistd::{User, getuid};
use nova_local::home::{Home, StateLock};
use nova_local::{admin, config, pki, records, rules};
use nova_proto::admin::supervisor::{EndpointView, Request};
use nova_proto::local::{FORWARD_IDENTITY_PREFIX, Forward, ForwardedPort, PublishedPort, Workload};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::lifecycle::{self, State};
use crate::observe::PeerFailures;
use crate::{node, output, run};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time allowed for the supervisor to open the ports or to accept a connection, on a heavily loaded host.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct PortForwardArgs {
    /// A running workload
    name: String,
    /// TCP ports of the workload, which need not be published or exposed
    ///
    /// LOCAL defaults to PORT, and IP to 127.0.0.1. With ':PORT', a free local port is chosen. Any program that can
    /// connect to the local address reaches the port until this command ends.
    #[arg(required = true, value_name = "[[IP:]LOCAL:]PORT", value_parser = parse_port)]
    ports: Vec<PublishedPort>,
    /// Print the identity and the addresses as one line of JSON
    #[arg(long)]
    json: bool,
}

/// The supervisor's end of one forwarded port.
#[derive(Clone)]
struct Upstream {
    addr: SocketAddr,
    name: ServerName<'static>,
    connector: TlsConnector,
}

pub(crate) fn run(home: &Home, args: &PortForwardArgs) -> anyhow::Result<()> {
    let workload = records::find(home, &args.name)?;
    let name = &args.name;
    if let Some(damage) = &workload.damage {
        bail!("{damage}");
    }

    let state = if node::is_stopped(home) { State::Stopped } else { lifecycle::state(home, &workload)? };
    let State::Running { started_at, .. } = state else {
        ensure!(state.is_finished(), "{name} is starting: try again when `nova ps` shows it as up");
        bail!("{name} is not running: start it with `nova start {name}`");
    };

    let listeners = args.ports.iter().map(|port| lifecycle::listen(port.listen)).collect::<anyhow::Result<Vec<_>>>()?;

    let lock = home.lock()?;
    let (forward, connector) = prepare(home, &lock, &workload, &args.ports)?;
    let mut failures = PeerFailures::open(home, &forward.identity)?;
    node::apply(home, &lock)?;
    drop(lock);
    wait_for_ports(home, &workload, &forward)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;

        let mut bound = Vec::new();
        for (listener, &PublishedPort { target, .. }) in listeners.into_iter().zip(&args.ports) {
            let port = forward.ports.iter().find(|port| port.target == target).context("the port has no number")?;
            let upstream = Upstream {
                addr: config::loopback_addr(home, &workload, port.number)?,
                name: config::host_name(&workload.name).try_into()?,
                connector: connector.clone(),
            };

            bound.push(PublishedPort { listen: listener.local_addr()?, target });
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            tokio::spawn(accept(listener, upstream));
        }

        announce(args, &forward, &bound)?;

        let (ended_tx, ended) = tokio::sync::oneshot::channel();
        let home = home.clone();
        thread::spawn(move || ended_tx.send(watch_workload(&home, &workload, started_at, &mut failures)));

        tokio::select! {
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
            result = ended => result?,
        }
    });

    drop(runtime);
    let withdrawn = home.lock().and_then(|lock| node::apply(home, &lock));
    result.and(withdrawn)
}

/// As with kubectl, a single number is also the local port.
fn parse_port(text: &str) -> Result<PublishedPort, String> {
    let mut port = run::parse_published(text)?;
    if !text.contains(':') {
        port.listen.set_port(port.target);
    }
    Ok(port)
}

/// Creates the grant, and a TLS client that holds its only key.
fn prepare(
    home: &Home,
    lock: &StateLock,
    workload: &Workload,
    ports: &[PublishedPort],
) -> anyhow::Result<(Forward, TlsConnector)> {
    let current = records::list(home)?.into_iter().find(|it| it.pod_uid == workload.pod_uid);
    let current = current.context("the workload has just been removed")?;
    let ports = assign_numbers(&current, ports)?;

    let suffix = getrandom::u32().map_err(anyhow::Error::msg)?;
    let name = format!("forward-{suffix:08x}");
    let user = match User::from_uid(getuid()) {
        Ok(Some(user)) => user.name,
        _ => getuid().to_string(),
    };
    let identity = format!("{FORWARD_IDENTITY_PREFIX}{}.{name}", rules::render::slug(&user));
    let (ca_pem, certificate, key) = pki::issue_with_new_ca(&name, &identity)?;

    let node_ca = CertificateDer::from_pem_file(home.join("node/ca.pem")).context("failed to read the node's CA")?;
    let mut roots = RootCertStore::empty();
    roots.add(node_ca)?;

    let mut config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    config.enable_sni = false;

    let forward = Forward { name, identity, ca_pem, ports };
    Ok((forward, Arc::new(config).into()))
}

/// Gives each target a port number that the workload does not use: its own, or else the highest.
fn assign_numbers(workload: &Workload, ports: &[PublishedPort]) -> anyhow::Result<Vec<ForwardedPort>> {
    let mut taken: BTreeSet<u64> = config::pod(workload).ports.iter().map(|port| port.port).collect();
    let targets: BTreeSet<u16> = ports.iter().map(|port| port.target).collect();

    let mut assigned = Vec::new();
    for target in targets {
        let mut candidates = [target].into_iter().chain((1..=u16::MAX).rev());
        let number = candidates.find(|number| !taken.contains(&u64::from(*number)));
        let number = number.context("the workload has no free port")?;

        taken.insert(number.into());
        assigned.push(ForwardedPort { number, target });
    }

    Ok(assigned)
}

fn wait_for_ports(home: &Home, workload: &Workload, forward: &Forward) -> anyhow::Result<()> {
    let instance = admin::Instance::of(home, workload);

    let opened = admin::poll(SUPERVISOR_TIMEOUT, || {
        let endpoints: Vec<EndpointView> = instance.query(&Request::Endpoints).unwrap_or_default();
        let has_ports = endpoints.iter().flat_map(EndpointView::port_names).any(|name| name.starts_with(&forward.name));
        Ok(has_ports.then_some(()))
    })?;
    opened.context("the supervisor did not open the ports: run `nova doctor`")
}

fn announce(args: &PortForwardArgs, forward: &Forward, bound: &[PublishedPort]) -> anyhow::Result<()> {
    if args.json {
        return output::print(&format!("{}\n", json!({"identity": forward.identity, "ports": bound})));
    }

    for PublishedPort { listen, target } in bound {
        output::say(&format!("Forwarding {listen} to port {target} of {}", args.name))?;
        if !listen.ip().is_loopback() {
            output::note(&format!("warning: other machines can connect to {listen}, and are audited as you"));
        }
    }

    output::note(&format!("Audited as {}. Press Ctrl-C to stop.", forward.identity));
    Ok(())
}

/// Reports failed connections, and returns an error when this run of the workload is over.
fn watch_workload(home: &Home, workload: &Workload, start: u64, failures: &mut PeerFailures) -> anyhow::Result<()> {
    loop {
        thread::sleep(CHECK_INTERVAL);
        for failure in failures.poll(workload)? {
            output::note(&format!("nova: {failure}"));
        }

        // The workload keeps running while a crashed agent is restarted.
        let has_ended = match admin::status(home).map(|status| State::new(home, &status, workload)) {
            Ok(state) => !matches!(state, State::Running { started_at, .. } if started_at == start),
            Err(_) => node::is_stopped(home),
        };
        ensure!(!has_ended, "{} has stopped, so its ports are no longer forwarded", workload.name);
    }
}

async fn accept(listener: TcpListener, upstream: Upstream) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                tokio::spawn(serve(client, upstream.clone()));
            }
            Err(error) => {
                output::note(&format!("nova: failed to accept a connection: {error}"));
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }
}

async fn serve(mut client: TcpStream, upstream: Upstream) {
    let connecting = Box::pin(connect(&client, upstream));
    let is_complete = match timeout(SUPERVISOR_TIMEOUT, connecting).await.unwrap_or_else(|it| Err(it.into())) {
        // The audit log has the cause of a failure from here on.
        Ok(mut tls) => tokio::io::copy_bidirectional(&mut client, &mut tls).await.is_ok(),
        Err(error) => {
            output::note(&format!("nova: failed to connect to the supervisor: {error}; run `nova doctor`"));
            false
        }
    };

    if !is_complete {
        // A reset keeps the client from taking a truncated response for a complete one.
        let _ = rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO));
    }
}

async fn connect(client: &TcpStream, upstream: Upstream) -> io::Result<TlsStream<TcpStream>> {
    let tcp = loop {
        match TcpStream::connect(upstream.addr).await {
            // The supervisor is restarting, or is about to listen.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => tokio::time::sleep(CHECK_INTERVAL).await,
            tcp => break tcp?,
        }
    };

    tcp.set_nodelay(true)?;
    client.set_nodelay(true)?;
    upstream.connector.connect(upstream.name, tcp).await
}
