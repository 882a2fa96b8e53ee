//! The state that handlers share, and the lookups that confine them to the server's own objects.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use nova_build::DenialReporter;
use nova_daemon::net::unix::UnixStream;
use nova_images::store::{Image, normalize};
use nova_local::client::{Client, Connection, StartPolicy};
use nova_local::home::{Home, StateError};
use nova_local_api::{ErrorCode, Event, EventKind, Inspect, List, ReleaseVolumes, Watch, WorkloadInfo};
use nova_local_client::LocalNode;
use tokio::sync::oneshot;

use crate::ceiling::Ceiling;
use crate::error::{ApiError, Result, ServeError};
use crate::state::{
    Container, ContainerEvent, ContainerRecord, EventLog, Execs, ImageNames, NetworkRecord, Table, VolumeRecord,
    canonical_name, lock,
};

const RESUBSCRIBE_INTERVAL: Duration = Duration::from_millis(200);
/// A shorter prefix of an ID could be the name of an object that does not exist yet, such as `db`.
pub(crate) const MIN_ID_PREFIX_LEN: usize = 4;

/// The presentation that a server leaves to the program that runs it.
pub struct ServerOutput {
    /// Shows a message to the user who runs the server. It may quote a request, and may block.
    pub on_note: fn(&str),
    /// Describes the denied calls of builds.
    pub denials: Box<dyn DenialReporter>,
}

/// One server.
pub(crate) struct Server {
    pub(crate) name: String,
    /// The project of its workloads and volumes. It contains a dot, which that of a Compose file cannot.
    pub(crate) project: String,
    pub(crate) home: Home,
    pub(crate) node: Client,
    /// The same node for builds and checks of the host, whose notes are for the user who runs the server.
    pub(crate) local: LocalNode,
    pub(crate) ceiling: Ceiling,
    pub(crate) output: ServerOutput,
    /// By pod UID. An entry precedes its workload, and outlives it briefly.
    pub(crate) containers: Table<ContainerRecord>,
    pub(crate) networks: Table<NetworkRecord>,
    pub(crate) volumes: Table<VolumeRecord>,
    pub(crate) images: ImageNames,
    pub(crate) execs: Execs,
    pub(crate) events: EventLog,
    /// The clients that wait for the next start of each container, by pod UID.
    pub(crate) attachments: Mutex<HashMap<String, Vec<PendingAttachment>>>,
    /// Held from the check of a name or a quota until the change is saved.
    pub(crate) creation_lock: Mutex<()>,
    /// Held during a build, so that builders count as one more container.
    pub(crate) build_lock: Mutex<()>,
}

/// A client that has attached to a container, and has no session with its monitor yet.
pub(crate) struct PendingAttachment {
    /// The time of the first output that it wants, in Unix milliseconds.
    pub(crate) since: u64,
    pub(crate) session: oneshot::Sender<UnixStream>,
}

impl Server {
    /// Loads the server whose state is in `dir`.
    pub(crate) fn open(
        local: LocalNode,
        dir: &Path,
        name: &str,
        ceiling: Ceiling,
        output: ServerOutput,
    ) -> Result<Self, ServeError> {
        let home = local.home();
        Ok(Self {
            name: name.to_owned(),
            project: format!("serve.{name}"),
            home: home.clone(),
            node: Client::new(home, || {}),
            containers: Table::open(dir.join("containers"))?,
            networks: Table::open(dir.join("networks"))?,
            volumes: Table::open(dir.join("volumes"))?,
            images: ImageNames::new(home.images(), name, ceiling.images.clone()),
            execs: Execs::default(),
            events: EventLog::default(),
            attachments: Mutex::default(),
            creation_lock: Mutex::default(),
            build_lock: Mutex::default(),
            ceiling,
            local,
            output,
        })
    }

    /// Fails if an earlier run with other flags has left a container through which requests could exceed the ceiling.
    pub(crate) fn check_existing(&self) -> Result<(), ServeError> {
        let mut names = Vec::new();
        let mut cause = None;
        for WorkloadInfo { workload, .. } in self.workloads()? {
            if let Err(error) = self.ceiling.check(&workload) {
                names.push(workload.spec.name);
                cause = Some(error);
            }
        }

        let Some(cause) = cause else { return Ok(()) };
        Err(ServeError::ExceedsCeiling { cause, names: names.join(" ") })
    }

    /// Returns all containers, oldest first.
    pub(crate) fn list(&self) -> Result<Vec<Container>> {
        let mut containers = Vec::new();
        for WorkloadInfo { workload, status } in self.workloads()? {
            if let Some(record) = self.containers.get(&workload.pod_uid) {
                containers.push(Container { record, workload, status });
            }
        }

        Ok(containers)
    }

    /// Finds a container by its ID, its name or a prefix of its ID, in that order.
    pub(crate) fn container(&self, name: &str) -> Result<Container> {
        let name = name.trim_start_matches('/');
        let records = self.containers.values();

        let by_id = records.iter().filter(|record| record.id == name);
        let by_name = records.iter().filter(|record| record.name == name);
        let by_prefix = only(records.iter().filter(|it| name.len() >= MIN_ID_PREFIX_LEN && it.id.starts_with(name)));

        for record in by_id.chain(by_name).chain(by_prefix) {
            if let Some(WorkloadInfo { workload, status }) = self.inspect(record.pod_uid())? {
                return Ok(Container { record: Arc::clone(record), workload, status });
            }
        }
        Err(ApiError::not_found(format!("No such container: {name}")))
    }

    /// Returns `None` if the workload has been removed.
    pub(crate) fn inspect(&self, pod_uid: &str) -> Result<Option<WorkloadInfo>> {
        match self.node.call(Inspect { id: pod_uid.to_owned() }) {
            Err(error) if error.code == ErrorCode::NotFound => Ok(None),
            info => Ok(Some(info?)),
        }
    }

    /// Returns the directory of a container's log and console.
    pub(crate) fn dir(&self, container: &ContainerRecord) -> PathBuf {
        self.home.container_dir(container.pod_uid())
    }

    /// Finds a visible image by its name or a prefix of its ID.
    pub(crate) fn find_image(&self, name: &str) -> Result<Option<Image>> {
        let names = self.images.all()?;
        let mut ids: BTreeSet<_> = names.values().cloned().collect();
        ids.extend(self.containers.values().iter().map(|container| container.image.clone()));

        let digits = name.trim_start_matches("sha256:");
        let prefix = format!("sha256:{digits}");
        let by_id = only(ids.iter().filter(|id| digits.len() >= MIN_ID_PREFIX_LEN && id.as_str().starts_with(&prefix)));

        let Some(id) = names.get(&canonical_name(name)).or(by_id) else { return Ok(None) };
        Ok(self.home.images().find(id.as_str())?)
    }

    pub(crate) fn image(&self, name: &str) -> Result<Image> {
        // Clients recognize this message, and then pull the image.
        self.find_image(name)?.ok_or_else(|| ApiError::not_found(format!("No such image: {}", normalize(name))))
    }

    pub(crate) fn note(&self, message: &str) {
        (self.output.on_note)(message);
    }

    pub(crate) fn print_notes(&self, notes: &[String]) {
        for note in notes {
            self.note(note);
        }
    }

    /// Subscribes to the node's events, and forgets the containers that were removed before that.
    pub(crate) fn subscribe(&self) -> Result<Option<Connection>, ServeError> {
        let Some(reply) = self.node.open(Watch::default(), StartPolicy::UnlessStopped)? else { return Ok(None) };

        let _lock = lock(&self.creation_lock);
        let workloads = nova_local::records::all(&self.home)?;
        for record in self.containers.values() {
            if workloads.iter().all(|workload| workload.pod_uid != record.pod_uid()) {
                self.forget(&record)?;
            }
        }

        tracing::debug!("subscribed to the node's events");
        Ok(Some(reply.connection))
    }

    /// Follows the node's events, across its restarts.
    pub(crate) fn follow_events(&self, mut subscription: Option<Connection>) -> ! {
        loop {
            while let Some(Ok(Some(event))) = subscription.as_mut().map(Connection::next_event) {
                if let Err(error) = self.record_event(event) {
                    self.note(&format!("warning: failed to clean up after a container: {error:#}"));
                }
            }

            sleep(RESUBSCRIBE_INTERVAL);
            // Each request reports an unavailable node.
            subscription = self.subscribe().unwrap_or_default();
        }
    }

    fn record_event(&self, Event { time, id, name, kind, .. }: Event) -> Result<(), ServeError> {
        let Some(container) = self.containers.get(&id) else { return Ok(()) };
        tracing::debug!(container = container.name, workload = name, event = ?kind, "container event");
        self.events.push(ContainerEvent { time, container: Arc::clone(&container), kind: kind.clone() });

        if kind == EventKind::Removed {
            self.forget(&container)?;
            self.node.call(ReleaseVolumes { project: self.project.clone(), service: Some(name) })?;
        }
        Ok(())
    }

    fn forget(&self, container: &ContainerRecord) -> Result<(), StateError> {
        lock(&self.attachments).remove(container.pod_uid());
        self.containers.remove(container.pod_uid())
    }

    fn workloads(&self) -> Result<Vec<WorkloadInfo>> {
        let mut workloads = self.node.call(List::default())?;
        workloads.retain(|info| info.workload.project.as_ref() == Some(&self.project));
        Ok(workloads)
    }
}

/// Returns the item of an iterator that has exactly one.
pub(crate) fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}
