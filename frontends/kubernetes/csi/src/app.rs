//! Driver startup and shutdown. The CSI socket is opened before the registration socket and closed after it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nova_daemon::component::ComponentRegistry;
use nova_daemon::mount_table::MountTable;
use nova_daemon::process::ShutdownSignal;

use crate::broker::{Broker, BrokerOptions, ClientIds};
use crate::metrics::DriverMetrics;
use crate::plugin::CsiPlugin;
use crate::pod_locks::PodLocks;
use crate::provisioner::{ProvisionError, VolumeProvisioner};
use crate::publish::Publisher;
use crate::registration::Registrar;
use crate::servers::{ServerError, Servers};
use crate::socket;

/// A fatal error of the driver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AppError {
    #[error("cannot watch for signals")]
    Signals(#[source] io::Error),
    #[error("apps would see every client as root\nset --client-uid and --client-gid to unused ids")]
    RootClient,
    #[error(
        "failed to switch to {uid}:{gid}: {error}\n\
         grant CAP_SETUID and CAP_SETGID, and choose --client-uid and --client-gid\n\
         from the ids that this user namespace maps"
    )]
    SwitchIds { uid: u32, gid: u32, error: rustix::io::Errno },
    #[error(transparent)]
    Provision(#[from] ProvisionError),
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// The driver's startup configuration.
pub(crate) struct Config {
    pub(crate) paths: SocketPaths,
    pub(crate) node: String,
    pub(crate) provisioner: VolumeProvisioner,
    pub(crate) broker: BrokerOptions,
}

/// Socket paths derived from the kubelet directory and the driver name.
pub(crate) struct SocketPaths {
    pub(crate) kubelet: PathBuf,
    pub(crate) driver: String,
}

impl SocketPaths {
    pub(crate) fn csi(&self) -> PathBuf {
        self.kubelet.join("plugins").join(&self.driver).join("csi.sock")
    }

    /// Returns the path of the kubelet plugin registration socket.
    fn registration(&self) -> PathBuf {
        self.kubelet.join("plugins_registry").join(format!("{}-reg.sock", self.driver))
    }

    pub(crate) fn admin(&self) -> PathBuf {
        self.csi().with_file_name("admin.sock")
    }
}

/// Runs the driver until it receives a shutdown signal.
pub(crate) async fn run(config: Config) -> Result<(), AppError> {
    let mut shutdown = ShutdownSignal::install().map_err(AppError::Signals)?;
    let Config { paths, node, provisioner, broker: broker_options } = config;
    let metrics = Arc::new(DriverMetrics::default());
    let mut servers = Servers::default();

    // Bind the admin socket first. If another instance is running, this fails before its other sockets are replaced.
    servers.serve_admin(&paths.admin(), ComponentRegistry::new(vec![Arc::clone(&metrics) as _]))?;

    warn_about_private_mounts([&provisioner.root, &paths.kubelet.join("pods")]);
    let client = ClientIds { uid: broker_options.client_uid, gid: broker_options.client_gid };
    if broker_options.broker_socket.is_some() {
        check_client(client)?;
        provisioner.restrict_root(broker_options.supervisor_gid)?;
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
        servers.serve_broker(&path, broker_options.supervisor_gid, broker)?;
    }
    let csi_socket = servers.serve_csi(&paths.csi(), plugin)?;

    // Register last, since the kubelet calls the driver as soon as it finds this socket.
    let registrar = Registrar::new(&paths.driver, paths.csi().display().to_string(), metrics);
    let registration = paths.registration();
    let listener = socket::listen(&registration).map_err(ServerError::Socket)?;
    tracing::info!(driver = %paths.driver, socket = %paths.csi().display(), "waiting for the kubelet");

    nova_daemon::process::watchdog::notify_ready();
    let outcome = tokio::select! {
        () = shutdown.wait() => Ok(()),
        error = servers.wait_for_failure() => Err(error.into()),
        never = registrar.serve(&registration, listener) => match never {},
    };

    nova_daemon::process::watchdog::notify_stopping();
    // The driver is now unregistered, so the kubelet sends no more requests and the other sockets can close.
    servers.shutdown().await;
    drop(csi_socket);
    outcome
}

/// Fails at startup if the broker could not connect under these ids.
fn check_client(client: ClientIds) -> Result<(), AppError> {
    let ClientIds { uid, gid } = client;
    if uid == 0 || gid == 0 {
        return Err(AppError::RootClient);
    }
    client.run(|| ()).map_err(|error| AppError::SwitchIds { uid, gid, error })
}

/// Warns if mounts do not propagate out of the container. Volumes would appear to work but be invisible to pods and
/// supervisors.
fn warn_about_private_mounts(dirs: [&Path; 2]) {
    let Ok(table) = MountTable::read() else { return };
    for dir in dirs {
        if table.containing(dir).is_some_and(|mount| !mount.is_shared) {
            let dir = dir.display();
            tracing::warn!(
                "mounts under {dir} do not propagate out of this container; mount it with mountPropagation: \
                 Bidirectional"
            );
        }
    }
}
