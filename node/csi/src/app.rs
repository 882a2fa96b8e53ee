//! The driver's life: its socket, then the one by which the kubelet finds it; and in the other order when it ends.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nova_daemon::causes;
use nova_daemon::part::Parts;
use nova_daemon::process::Ending;

use crate::broker::{Broker, BrokerOptions, ClientIds};
use crate::carrier::Carrier;
use crate::mounts::Table;
use crate::plugin::Plugin;
use crate::publish::Publisher;
use crate::registration::Registrar;
use crate::servers::Servers;
use crate::socket;
use crate::tally::Tally;
use crate::turns::Turns;

/// What the driver is told at its start.
pub(crate) struct Config {
    pub(crate) places: Places,
    pub(crate) node: String,
    pub(crate) carrier: Carrier,
    pub(crate) broker: BrokerOptions,
}

/// Where the driver and its kubelet meet: all of it follows from the kubelet's folder.
pub(crate) struct Places {
    pub(crate) kubelet: PathBuf,
    pub(crate) driver: String,
}

impl Places {
    /// The socket of the driver.
    pub(crate) fn calls(&self) -> PathBuf {
        self.kubelet.join("plugins").join(&self.driver).join("csi.sock")
    }

    /// The socket by which the kubelet finds the driver.
    fn registration(&self) -> PathBuf {
        self.kubelet.join("plugins_registry").join(format!("{}-reg.sock", self.driver))
    }

    /// The operator's socket.
    pub(crate) fn operator(&self) -> PathBuf {
        self.calls().with_file_name("admin.sock")
    }
}

/// Runs until a signal.
pub(crate) async fn run(config: Config) -> Result<(), String> {
    let mut ending = Ending::watch().map_err(|error| format!("cannot watch for signals: {error}"))?;
    let Config { places, node, carrier, broker: asked } = config;
    let (tally, mut servers) = (Arc::new(Tally::default()), Servers::new());
    // First: where another driver answers, this one ends here. It would take the other sockets from it.
    servers.operator(&places.operator(), Parts::new(vec![Arc::clone(&tally) as _]))?;
    tell_of_private_mounts([&carrier.root, &places.kubelet.join("pods")]);
    let client = ClientIds { uid: asked.client_uid, gid: asked.client_gid };
    if asked.broker_socket.is_some() {
        check_client(client)?;
        carrier.close(asked.supervisor_gid).map_err(|error| causes::on_one_line(&error))?;
    }
    let broker = Arc::new(Broker::new(carrier.root.clone(), asked.supervisor_uid, client));
    let plugin = Plugin {
        name: places.driver.clone(),
        node,
        kubelet: places.kubelet.clone(),
        publisher: Arc::new(Publisher { carrier, broker: Arc::clone(&broker) }),
        turns: Turns::default(),
        tally: Arc::clone(&tally),
    };

    if let Some(path) = asked.broker_socket {
        servers.broker(&path, asked.supervisor_gid, broker)?;
    }
    let calls = servers.calls(&places.calls(), plugin)?;
    // Last: a kubelet that finds it calls the driver at once.
    let registrar = Registrar::new(&places.driver, places.calls().display().to_string(), tally);
    let registration = places.registration();
    let found = socket::listen(&registration).map_err(|error| causes::on_one_line(&error))?;
    tracing::info!(driver = %places.driver, socket = %places.calls().display(), "waiting for the kubelet");

    let outcome = tokio::select! {
        () = ending.wait() => Ok(()),
        why = servers.failed() => Err(why),
        never = registrar.serve(&registration, found) => match never {},
    };
    // The kubelet does not find the driver any more and asks for no more volumes, so the other sockets can go.
    servers.end().await;
    drop(calls);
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
fn tell_of_private_mounts(folders: [&Path; 2]) {
    let Ok(table) = Table::read() else { return };
    for folder in folders {
        if table.around(folder).is_some_and(|mount| !mount.is_shared) {
            let folder = folder.display();
            tracing::warn!(
                "what is mounted below {folder} stays in this container; mount it with mountPropagation: Bidirectional"
            );
        }
    }
}
