//! The workload that runs buildah.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nova_images::blobs::hex;
use nova_local::client::console::ConsoleSession;
use nova_local::files::Files;
use nova_local::home::Home;
use nova_local::records;
use nova_local_api::{Attach, Workload, WorkloadSpec};
use nova_local_client::{Draft, LifecycleError, LocalNode, Note, check_boot, create, emulation};
use nova_model::spec::MountSpec;
use nova_proto::container::{Message, Process, WindowSize};
use nova_registry::{PullPolicy, sha256};

use crate::error::{BuilderError, IMAGE_VARIABLE};
use crate::log::{BuildLog, DenialReporter, TICK_INTERVAL};

const DEFAULT_IMAGE: &str = "quay.io/buildah/stable:latest";
/// Marks a builder. The value is its cache volume.
const LABEL: &str = "nova.builder";
/// The start of the name of each cache.
pub const CACHE_VOLUME_PREFIX: &str = "build-cache-";
const CACHE_DIR: &str = "/var/lib/containers";
const SCRIPT: &str = include_str!("builder.sh");
/// Bounds the memory for the result of a query.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// A running builder. It is removed on drop.
pub(crate) struct Builder<'a> {
    node: &'a LocalNode,
    pub(crate) workload: Workload,
    socket: PathBuf,
    /// The main process only waits for the end of its input, so the builder exits even if this process is killed.
    main: Option<ConsoleSession>,
    _cache_lock: File,
}

/// Returns a builder without grants and limits, for [`Draft::new`].
pub fn builder_workload() -> WorkloadSpec {
    let configured = std::env::var(IMAGE_VARIABLE).ok().filter(|name| !name.is_empty());
    WorkloadSpec { image_name: configured.unwrap_or_else(|| DEFAULT_IMAGE.to_owned()), ..WorkloadSpec::default() }
}

/// Returns the name of the volume that holds the cache of `scope`.
pub fn cache_volume(scope: &str) -> String {
    // Long enough that a repository cannot choose a scope that collides with another.
    format!("{CACHE_VOLUME_PREFIX}{:.24}", hex(&sha256(scope.as_bytes())))
}

impl<'a> Builder<'a> {
    /// Waits for other builds in `scope`, and boots the builder.
    pub(crate) fn start(
        node: &'a LocalNode,
        mut draft: Draft,
        scope: &str,
        denials: &dyn DenialReporter,
        log: &mut BuildLog<'_>,
    ) -> Result<Self, BuilderError> {
        let volume = cache_volume(scope);
        configure(&mut draft.workload, &volume);
        emulation::check(node, &draft.workload)?;

        let pulled = node.puller().ensure(&draft.shared, &draft.workload.image_name, PullPolicy::Missing);
        pulled.map_err(|cause| BuilderError::Image { cause })?;

        let lock = lock_cache(node.home(), &volume, log)?;
        remove_abandoned(node, &volume)?;

        log.say(&format!("Starting {} with the volume {volume}", draft.workload.name))?;
        let created = create(node, draft)?;
        let workload = created.workload.clone();
        let mut builder = Self { node, workload, socket: PathBuf::new(), main: None, _cache_lock: lock };

        log.follow(denials.follow(&builder.workload));
        builder.boot(log).map_err(|cause| BuilderError::Start { cause: Box::new(cause) })?;
        Ok(builder)
    }

    /// Extracts the archive that `produce` writes into `dir`.
    pub(crate) fn upload(
        &self,
        dir: &str,
        produce: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), BuilderError> {
        let files = Files::open(&self.node.client(), &self.workload.pod_uid)?;
        Ok(files.write(Path::new(dir), false, produce)?)
    }

    /// Calls a function of `builder.sh`, and returns its standard output.
    pub(crate) fn query(&self, function: &str, log: &mut BuildLog<'_>) -> Result<String, BuilderError> {
        let mut response = io::Cursor::new(vec![0; MAX_RESPONSE_BYTES].into_boxed_slice());
        let called = self.call(function, Vec::new(), &mut response, log);
        called.map_err(|cause| BuilderError::Prepare { cause: Box::new(cause) })?;

        Ok(String::from_utf8_lossy(&response.get_ref()[..response.position() as usize]).into_owned())
    }

    /// Calls a function of `builder.sh`. Its standard error goes to `log`.
    pub(crate) fn call(
        &self,
        function: &str,
        args: Vec<String>,
        stdout: &mut dyn Write,
        log: &mut BuildLog<'_>,
    ) -> Result<(), BuilderError> {
        let shell = ["sh", "-c", SCRIPT, "builder", function].map(str::to_owned);
        let process = Process { args: shell.into_iter().chain(args).collect(), ..Process::default() };
        let request = Message::Exec(WindowSize::default(), serde_json::to_vec(&process)?);

        let mut session = ConsoleSession::open(&self.socket, &request, Some(TICK_INTERVAL))?;
        loop {
            match receive(&mut session, log)? {
                Message::Stdout(data) => stdout.write_all(&data)?,
                Message::Stderr(data) => log.copy(&data)?,
                Message::Error(text) => return Err(BuilderError::Guest(text)),
                Message::OutOfMemory => return Err(BuilderError::OutOfMemory),
                Message::Exit(0) => return Ok(()),
                Message::Exit(code) => return Err(BuilderError::Exit { code }),
                _ => {}
            }
        }
    }

    fn boot(&mut self, log: &mut BuildLog<'_>) -> Result<(), BuilderError> {
        self.node.boot(&self.workload, 0)?;
        self.socket = self.node.client().call(Attach { id: self.workload.pod_uid.clone() })?.socket;

        let start = Message::Start(WindowSize::default());
        let main = self.main.insert(ConsoleSession::open(&self.socket, &start, Some(TICK_INTERVAL))?);
        match receive(main, log) {
            Ok(Message::Error(text)) => Err(BuilderError::Guest(text)),
            Ok(_) => Ok(()),
            Err(error) => {
                check_boot(&self.workload, &self.node.status(&self.workload)?)?;
                Err(error)
            }
        }
    }
}

impl Drop for Builder<'_> {
    fn drop(&mut self) {
        self.main = None;
        if let Err(error) = remove(self.node, &self.workload) {
            self.node.note(Note::CleanupFailed(&error));
        }
    }
}

/// Waits for a message, and stays responsive to denials and cancellation.
fn receive(session: &mut ConsoleSession, log: &mut BuildLog<'_>) -> Result<Message, BuilderError> {
    loop {
        log.tick()?;
        if let Some(message) = session.poll()? {
            return Ok(message);
        }
    }
}

fn configure(workload: &mut WorkloadSpec, volume: &str) {
    workload.name = format!("build-{:.8}", workload.pod_uid);
    workload.image_name = builder_workload().image_name;
    workload.auto_remove = true;
    workload.labels.insert(LABEL.to_owned(), volume.to_owned());

    let guest = &mut workload.guest;
    guest.runtime = None;
    guest.options.nested = true;
    guest.mounts =
        vec![MountSpec { volume: Some(volume.to_owned()), target: CACHE_DIR.into(), ..MountSpec::default() }];

    guest.entrypoint = Some(Vec::new());
    guest.command = vec!["cat".to_owned()];
    guest.user = Some("0:0".to_owned());
    guest.options.init = true;
    guest.attach = true;
    guest.stdin = true;
    guest.tty = false;
}

fn lock_cache(home: &Home, volume: &str, log: &mut BuildLog<'_>) -> Result<File, BuilderError> {
    let dir = home.join("build-locks");
    fs::create_dir_all(&dir)?;
    let lock = File::create(dir.join(volume))?;

    let mut is_announced = false;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::Error(error)) => return Err(error.into()),
            Err(TryLockError::WouldBlock) if is_announced => log.tick()?,
            Err(TryLockError::WouldBlock) => log.say("Waiting for another build that uses the same cache")?,
        }

        is_announced = true;
        std::thread::sleep(TICK_INTERVAL);
    }
}

/// Frees the cache from the builder of a killed command.
fn remove_abandoned(node: &LocalNode, volume: &str) -> Result<(), BuilderError> {
    for workload in records::with_storage(node.home())? {
        if workload.guest.mounts.iter().any(|mount| mount.volume.as_deref() == Some(volume)) {
            let name = &workload.name;
            let is_builder = workload.project.is_none() && workload.labels.contains_key(LABEL);
            if !is_builder {
                return Err(BuilderError::CacheInUse { name: name.clone(), volume: volume.to_owned() });
            }

            remove(node, &workload)?;
        }
    }

    Ok(())
}

fn remove(node: &LocalNode, workload: &Workload) -> Result<(), LifecycleError> {
    // A stop syncs the cache to the disk. It fails if the builder is already gone.
    if node.is_active(workload)? {
        let _ = node.stop(workload);
    }

    node.remove(workload, true)
}
