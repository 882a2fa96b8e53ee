//! The driver's life: its socket, then the one by which the kubelet finds it; and in the other order when it ends.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nova_daemon::causes;
use nova_daemon::part::ComponentRegistry;
use nova_daemon::process::ShutdownSignal;

use crate::broker::{Broker, BrokerOptions, ClientIds};
use crate::carrier::VolumeProvisioner;
use crate::mounts::MountTable;
use crate::plugin::CsiPlugin;
use crate::publish::Publisher;
use crate::registration::Registrar;
use crate::servers::Servers;
use crate::socket;
use crate::tally::DriverMetrics;
use crate::turns::PodLocks;

/// What the driver is told at its start.
pub(crate) struct Config {
    pub(crate) paths: SocketPaths,
    pub(crate) node: String,
    pub(crate) provisioner: VolumeProvisioner,
    pub(crate) broker: BrokerOptions,
}

/// Where the driver and its kubelet meet: all of it follows from the kubelet's folder.
pub(crate) struct SocketPaths {
    pub(crate) kubelet: PathBuf,
    pub(crate) driver: String,
}

impl SocketPaths {
    /// The socket of the driver.
    pub(crate) fn csi(&self) -> PathBuf {
        self.kubelet.join("plugins").join(&self.driver).join("csi.sock")
    }

    /// The socket by which the kubelet finds the driver.
    fn registration(&self) -> PathBuf {
        self.kubelet.join("plugins_registry").join(format!("{}-reg.sock", self.driver))
    }

    /// The operator's socket.
    pub(crate) fn admin(&self) -> PathBuf {
        self.csi().with_file_name("admin.sock")
    }
}

/// Runs until a signal.
pub(crate) async fn run(config: Config) -> Result<(), String> {
    let mut shutdown = ShutdownSignal::install().map_err(|error| format!("cannot watch for signals: {error}"))?;
    let Config { paths, node, provisioner, broker: broker_options } = config;
    let (metrics, mut servers) = (Arc::new(DriverMetrics::default()), Servers::new());
    // First: where another driver answers, this one ends here. It would take the other sockets from it.
    servers.serve_admin(&paths.admin(), ComponentRegistry::new(vec![Arc::clone(&metrics) as _]))?;
    warn_about_private_mounts([&provisioner.root, &paths.kubelet.join("pods")]);
    let client = ClientIds { uid: broker_options.client_uid, gid: broker_options.client_gid };
    if broker_options.broker_socket.is_some() {
        check_client(client)?;
        provisioner.restrict_root(broker_options.supervisor_gid).map_err(|error| causes::format_error_chain(&error))?;
    }
    let broker = Arc::new(Broker::new(provisioner.root.clone(), broker_options.supervisor_uid, client));
    let plugin = CsiPlugin {
        name: paths.driver.clone(),
        node,
        kubelet: paths.kubelet.clone(),
        publisher: Arc::new(Publisher { provisioner, broker: Arc::clone(&broker) }),
        pod_locks: PodLocks::default(),
        metrics: Arc::clone(&metrics),
    };

    if let Some(path) = broker_options.broker_socket {
        servers.broker(&path, broker_options.supervisor_gid, broker)?;
    }
    let csi_socket = servers.serve_csi(&paths.csi(), plugin)?;
    // Last: a kubelet that finds it calls the driver at once.
    let registrar = Registrar::new(&paths.driver, paths.csi().display().to_string(), metrics);
    let registration = paths.registration();
    let listener = socket::listen(&registration).map_err(|error| causes::format_error_chain(&error))?;
    tracing::info!(driver = %paths.driver, socket = %paths.csi().display(), "waiting for the kubelet");

    let outcome = tokio::select! {
        () = shutdown.wait() => Ok(()),
        error = servers.wait_for_failure() => Err(error),
        never = registrar.serve(&registration, listener) => match never {},
    };
    // The kubelet does not find the driver any more and asks for no more volumes, so the other sockets can go.
    servers.shutdown().await;
    drop(csi_socket);
    outcome
}

/// Fails at startup if the broker could not connect under these ids.
fn check_client(client: ClientIds) -> Result<(), String> {
    let ClientIds { uid, gid } = client;
    if uid == 0 || gid == 0 {
        return Err("apps would take every client for root\nset --client-uid and --client-gid to unused ids".to_owned());
    }
    client.run(|| ()).map_err(|error| {
        format!(
            "failed to switch to {uid}:{gid}: {error}\n\
             grant CAP_SETUID and CAP_SETGID, and choose --client-uid and --client-gid\n\
             from the ids that this user namespace maps"
        )
    })
}

/// In a container whose mounts stay inside, volumes would seem to work, and no pod and no supervisor would see them.
fn warn_about_private_mounts(dirs: [&Path; 2]) {
    let Ok(table) = MountTable::read() else { return };
    for dir in dirs {
        if table.containing(dir).is_some_and(|mount| !mount.is_shared) {
            let dir = dir.display();
            tracing::warn!(
                "what is mounted below {dir} stays in this container; mount it with mountPropagation: Bidirectional"
            );
        }
    }
}
