//! `nova port-forward`.
//!
//! ```text
//! client --TCP--> nova port-forward --mTLS--> supervisor (authorize, audit) --vsock--> relay --> app
//! ```
//!
//! The command is an ordinary external client of the supervisor. It creates a CA of its own, whose keys never leave
//! its memory, so its grant is unusable as soon as the process ends. The node then withdraws the grant.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, bail, ensure};
use nix::unistd::{User, getuid};
use nova_local::client::{Connection, Reply, StartPolicy};
use nova_local::home::Home;
use nova_local::host::ports;
use nova_local::{pki, pod, records, rules};
use nova_local_api::{FORWARD_IDENTITY_PREFIX, OpenForward, PublishedPort, State, Workload};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::observe::PeerFailures;
use crate::{node, output};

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

/// The supervisor's address for each port of the app. It can change when the node restarts.
type SupervisorAddrs = BTreeMap<u16, SocketAddr>;

/// The forward as the node knows it.
struct Registration {
    request: OpenForward,
    /// The node keeps the forward while this is open.
    connection: Connection,
    addrs: watch::Sender<SupervisorAddrs>,
}

/// The supervisor's end of one forwarded port.
#[derive(Clone)]
struct Upstream {
    target: u16,
    addrs: watch::Receiver<SupervisorAddrs>,
    name: ServerName<'static>,
    connector: TlsConnector,
}

pub(crate) fn run(home: &Home, args: &PortForwardArgs) -> anyhow::Result<()> {
    let workload = records::find(home, &args.name)?;
    let name = &args.name;
    if let Some(damage) = &workload.damage {
        bail!("{damage}");
    }

    let state = node::local(home).status(&workload)?.state;
    let State::Running { started_at, .. } = state else {
        ensure!(!state.is_active(), "{name} is starting: try again when `nova ps` shows it as up");
        bail!(nova_local::hints::not_running(&workload));
    };

    let listeners = args.ports.iter().map(|port| ports::listen(port.listen)).collect::<Result<Vec<_>, _>>()?;

    let (request, connector) = prepare(home, &workload, &args.ports)?;
    let mut failures = PeerFailures::open(home, &request.identity)?;
    let Reply { output: addrs, connection } = register(home, &request)?;
    let registration = Registration { request, connection, addrs: watch::Sender::new(addrs) };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;

        let mut bound = Vec::new();
        for (listener, &PublishedPort { target, .. }) in listeners.into_iter().zip(&args.ports) {
            let upstream = Upstream {
                target,
                addrs: registration.addrs.subscribe(),
                name: pod::host_name(&workload.name).try_into()?,
                connector: connector.clone(),
            };

            bound.push(PublishedPort { listen: listener.local_addr()?, target });
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            tokio::spawn(accept(listener, upstream));
        }

        announce(args, &registration.request, &bound)?;

        let (ended_tx, ended) = tokio::sync::oneshot::channel();
        let home = home.clone();
        thread::spawn(move || ended_tx.send(watch_workload(&home, &workload, started_at, registration, &mut failures)));

        tokio::select! {
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
            result = ended => result?,
        }
    })
}

/// As with kubectl, a single number is also the local port.
fn parse_port(text: &str) -> Result<PublishedPort, String> {
    let ports = nova_local::compat::parse_published(text).map_err(|error| error.to_string())?;
    let [mut port] = <[_; 1]>::try_from(ports).map_err(|_| "expected a single port")?;
    if !text.contains(':') {
        port.listen.set_port(port.target);
    }
    Ok(port)
}

/// Creates the grant, and a TLS client that holds its only key.
fn prepare(home: &Home, workload: &Workload, ports: &[PublishedPort]) -> anyhow::Result<(OpenForward, TlsConnector)> {
    let suffix = getrandom::u32().map_err(anyhow::Error::msg)?;
    let name = format!("forward-{suffix:08x}");
    let user = match User::from_uid(getuid()) {
        Ok(Some(user)) => user.name,
        _ => getuid().to_string(),
    };
    let identity = format!("{FORWARD_IDENTITY_PREFIX}{}.{name}", rules::slug(&user));
    let (ca_pem, certificate, key) = pki::issue_with_new_ca(&name, &identity)?;

    let node_ca = CertificateDer::from_pem_file(home.join("node/ca.pem")).context("failed to read the node's CA")?;
    let mut roots = RootCertStore::empty();
    roots.add(node_ca)?;

    let mut config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    config.enable_sni = false;

    let ports = ports.iter().map(|port| port.target).collect();
    let forward = OpenForward { id: workload.pod_uid.clone(), name, identity, ca_pem, ports };
    Ok((forward, Arc::new(config).into()))
}

fn register(home: &Home, request: &OpenForward) -> anyhow::Result<Reply<SupervisorAddrs>> {
    let reply = node::client(home).open(request.clone(), StartPolicy::UnlessStopped)?;
    reply.context("the node has stopped, so the ports are no longer forwarded")
}

fn announce(args: &PortForwardArgs, forward: &OpenForward, bound: &[PublishedPort]) -> anyhow::Result<()> {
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
fn watch_workload(
    home: &Home,
    workload: &Workload,
    start: u64,
    mut registration: Registration,
    failures: &mut PeerFailures,
) -> anyhow::Result<()> {
    loop {
        let has_node_exited = registration.connection.is_readable_within(CHECK_INTERVAL);
        for failure in failures.poll(workload)? {
            output::note(&format!("nova: {failure}"));
        }

        let state = node::local(home).status(workload)?.state;
        let is_same_run = matches!(state, State::Running { started_at, .. } if started_at == start);
        ensure!(is_same_run, "{} has stopped, so its ports are no longer forwarded", workload.name);

        if has_node_exited {
            let reply = register(home, &registration.request)?;
            registration.connection = reply.connection;
            registration.addrs.send_replace(reply.output);
        }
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
        let addr = upstream.addrs.borrow().get(&upstream.target).copied().ok_or(io::ErrorKind::AddrNotAvailable)?;
        match TcpStream::connect(addr).await {
            // The supervisor is restarting, or is about to listen.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => tokio::time::sleep(CHECK_INTERVAL).await,
            tcp => break tcp?,
        }
    };

    tcp.set_nodelay(true)?;
    client.set_nodelay(true)?;
    upstream.connector.connect(upstream.name, tcp).await
}
