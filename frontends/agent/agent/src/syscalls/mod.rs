//! Integration with the node's syscall supervisor.
//!
//! The agent publishes its guests in the syscall supervisor's endpoints file and does not boot a guest whose app would
//! be denied. Shared settings are read from the supervisor's configuration.

mod containers;
mod profile_cache;
mod ready;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use nova_daemon::files::{self, Durability, FileMode, ReplaceOptions, parent_dir};
use nova_daemon::report::Report;
use nova_model::{Backend, Endpoint, Guest, Workload};
use nova_profile::store::AppIdentity;
use nova_proto::ids::{BootToken, ImageDigest, WorkloadId};
use nova_syscall_config::{Config, EndpointEntry, EndpointsFile};

pub use self::containers::ContainerImage;
pub(crate) use self::containers::check_selection;
use self::profile_cache::ProfileCache;
pub(crate) use self::ready::ProbeError;
use crate::lock;
use crate::placement::Placement;

/// The reason that a pod cannot run under syscall supervision.
#[derive(Debug, thiserror::Error)]
pub enum SyscallError {
    #[error(transparent)]
    Config(#[from] Report),
    #[error(
        "no approved syscall profile is active for workload {id} with image {image}: run it on a recording node, \
         create a profile with `nova-policy profile propose --log syscalls.jsonl --workload {id} --image {image}`, \
         have it approved and signed, and install it in {dir}{diagnostics}"
    )]
    NoProfile { id: WorkloadId, image: ImageDigest, dir: PathBuf, diagnostics: String },
    #[error(
        "workload {0} has no image, so no syscall profile applies: set image_digest: sha256:..., or pass \
         --syscalls-optional to run such workloads unsupervised"
    )]
    NoImage(WorkloadId),
    #[error(
        "workload {0} has record_syscalls, but this node cannot record it: set image_digest, pass --syscalls, \
         and set [recording] dir in that file"
    )]
    CannotRecord(WorkloadId),
    #[error("workload {0} has container_profiles, which needs --guests kata and --syscalls: pass them, or remove it")]
    NoContainers(WorkloadId),
    #[error("workload {0} has image_digest, but the container runtime starts its app: use container_profiles")]
    ExternalApp(WorkloadId),
    #[error("the pod started before it had any syscall profile, so it has no forwarder: recreate the pod")]
    NoForwarder,
    #[error("the syscall supervisor has no {0} yet; if this persists, recreate the pod and see the node's log")]
    Pending(&'static str),
    #[error("cannot give the syscall supervisor access to {0}: {1}; use a file system with POSIX ACLs")]
    Acl(PathBuf, io::Error),
    #[error("cannot write {0}: {1}; create its directory and make it writable by the agent")]
    Write(PathBuf, io::Error),
    #[error("the syscall supervisor at {0} {1}")]
    Unavailable(PathBuf, ProbeError),
}

/// The agent's interface to the syscall supervisor.
pub struct SyscallIntegration {
    /// Path of `syscalls.toml`.
    config: PathBuf,
    /// Whether workloads without an image digest may run unsupervised.
    optional: bool,
    /// Port that guests connect to. Cached, since the supervisor only changes it on restart.
    port: u32,
    approved: ProfileCache,
    /// Entries of the endpoints file by pod UID. They contain boot tokens.
    rows: Mutex<BTreeMap<String, EndpointEntry>>,
}

impl fmt::Debug for SyscallIntegration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyscallIntegration").field("config", &self.config).finish_non_exhaustive()
    }
}

impl SyscallIntegration {
    /// Loads the supervisor's configuration and writes an empty endpoints file.
    pub fn new(config: &Path, optional: bool) -> Result<Self, SyscallError> {
        let syscalls = Self::open(config, optional)?;
        syscalls.update(|_| {})?;
        Ok(syscalls)
    }

    /// Loads the supervisor's configuration, leaving the existing endpoints file in place until the next update.
    pub fn open(config: &Path, optional: bool) -> Result<Self, SyscallError> {
        let port = Config::load(config)?.guests.port;
        let approved = ProfileCache::default();
        Ok(Self { config: config.to_owned(), optional, port, approved, rows: Mutex::default() })
    }

    pub fn port(&self) -> u32 {
        self.port
    }

    /// Checks that a pod may start and registers this boot with the supervisor.
    ///
    /// # Errors
    /// Fails, with a remedy, if the workload has no approved profile or the endpoints file cannot be written.
    pub(crate) fn admit(
        &self,
        placement: &Placement,
        generation: u64,
        token: &[u8; 16],
        backend: &Backend,
    ) -> Result<(), SyscallError> {
        let endpoint = &placement.endpoint;
        let Some(image) = &endpoint.image_digest else {
            reject_recording(placement)?;
            if self.optional || placement.container_profiles {
                return Ok(());
            }
            return Err(SyscallError::NoImage(endpoint.workload.id.clone()));
        };

        let config = self.config()?;
        if config.recordings.is_none() {
            reject_recording(placement)?;
        }
        if !config.record && !is_recorded(placement) {
            self.check_profile(&config, endpoint, image)?;
        }

        let row = endpoint_entry(placement, generation, token, backend);
        self.update(|rows| {
            rows.insert(placement.pod_uid().to_owned(), row);
        })
    }

    /// Registers an adopted guest without writing the endpoints file.
    pub(crate) fn register_adopted(&self, placement: &Placement, generation: u64, token: &[u8; 16], backend: &Backend) {
        if placement.is_supervised() {
            lock(&self.rows)
                .insert(placement.pod_uid().to_owned(), endpoint_entry(placement, generation, token, backend));
        }
    }

    /// Writes all registered guests to the endpoints file.
    pub(crate) fn publish(&self) {
        if let Err(error) = self.update(|_| {}) {
            tracing::warn!("failed to publish guests to the syscall supervisor: {error}");
        }
    }

    pub(crate) fn unregister(&self, pod_uid: &str) {
        if !lock(&self.rows).contains_key(pod_uid) {
            return;
        }

        let result = self.update(|rows| {
            rows.remove(pod_uid);
        });
        if let Err(error) = result {
            tracing::warn!("failed to unregister {pod_uid} from the syscall supervisor: {error}");
        }
    }

    /// Checks that the supervisor is responding and ready to make decisions.
    pub async fn check(&self) -> Result<(), SyscallError> {
        let socket = self.config()?.socket;
        ready::check(&socket).await.map_err(|error| SyscallError::Unavailable(socket, error))
    }

    /// Loads the configuration. It is not cached because record mode can change at runtime.
    fn config(&self) -> Result<Config, SyscallError> {
        Ok(Config::load(&self.config)?)
    }

    /// Checks for a usable profile, evaluating profiles, serials and revocations the same way as the supervisor.
    fn check_profile(&self, config: &Config, endpoint: &Endpoint<()>, image: &ImageDigest) -> Result<(), SyscallError> {
        let Workload { id, tenant, .. } = &endpoint.workload;
        let (profiles, diagnostics) = self.approved.get(&self.config, config);
        let app = AppIdentity { tenant: tenant.clone(), workload: id.clone(), image: Some(image.clone()) };
        if profiles.has_profile(&app) {
            return Ok(());
        }

        let diagnostics: String = diagnostics.iter().map(|diagnostic| format!("; {diagnostic}")).collect();
        let dir = config.profiles.dir.clone();
        Err(SyscallError::NoProfile { id: id.clone(), image: image.clone(), dir, diagnostics })
    }

    /// Updates the entries and atomically rewrites the endpoints file.
    fn update(&self, change: impl FnOnce(&mut BTreeMap<String, EndpointEntry>)) -> Result<(), SyscallError> {
        let Config { endpoints: path, run_as, socket, .. } = self.config()?;

        // Hold the lock until the file is written, so that a stale state cannot overwrite a newer one.
        let mut rows = lock(&self.rows);
        change(&mut rows);

        let text = EndpointsFile { endpoints: rows.values().collect() }.to_json();
        let reader = run_as.or_else(|| assigned_owner(&path));
        replace_file(&path, &text, reader).map_err(|error| SyscallError::Write(path, error))?;

        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(ready::request_reload(socket));
        }

        Ok(())
    }
}

/// Fails if the pod asks to be recorded. Called where that is not possible.
pub(crate) fn reject_recording(placement: &Placement) -> Result<(), SyscallError> {
    if is_recorded(placement) {
        Err(SyscallError::CannotRecord(placement.endpoint.workload.id.clone()))
    } else {
        Ok(())
    }
}

fn is_recorded(placement: &Placement) -> bool {
    placement.guest.image.as_ref().is_some_and(|image| image.record_syscalls)
}

/// Builds a pod's endpoints file entry, which identifies its guest and selects its profile.
fn endpoint_entry(placement: &Placement, generation: u64, token: &[u8; 16], backend: &Backend) -> EndpointEntry {
    let guest = Guest { backend: backend.clone(), boot_token: BootToken(*token) };
    let mut entry = EndpointEntry::new(&placement.endpoint, generation, guest);
    entry.recorded_images.clone_from(&placement.spec().recorded_images);
    if is_recorded(placement) { entry.with_recording() } else { entry }
}

/// Returns the owner of an existing file, if only root can have created it. This identifies a syscall supervisor that
/// gets its user from the service manager rather than from its configuration.
fn assigned_owner(path: &Path) -> Option<(u32, u32)> {
    let dir = parent_dir(path).metadata().ok()?;
    let file = path.symlink_metadata().ok()?;
    if dir.uid() == 0 && dir.mode() & 0o022 == 0 { Some((file.uid(), file.gid())) } else { None }
}

/// Atomically replaces a file. Only `reader` can read the result, because it contains boot tokens.
fn replace_file(path: &Path, text: &str, reader: Option<(u32, u32)>) -> io::Result<()> {
    // The file is rewritten under a lock whenever a guest starts or stops, and no guest survives a power failure.
    let durability = Durability::Volatile;
    let options = ReplaceOptions { mode: FileMode::Exact(0o400), owner: reader, durability, ..Default::default() };
    files::replace(path, text.as_bytes(), options)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use nova_bundle::{KeyPair, SigningKey, VerifyKeys};
    use nova_profile::{ApproverKeys, Profile, Role};
    use serde_json::json;

    use super::*;
    use crate::placement::load::parse;

    const TOKEN: [u8; 16] = [7; 16];
    const BACKEND: Backend = Backend::Vsock { cid: 42 };

    /// Creates a configuration file and the files that it references.
    pub(super) fn setup(extra: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("profiles")).unwrap();
        fs::write(dir.path().join("keys.json"), "{}").unwrap();
        let config = dir.path().join("syscalls.toml");
        let text = "[endpoints]\nfile = \"endpoints.yaml\"\n[profiles]\ndir = \"profiles\"\nkeys = \"keys.json\"\nserials = \"serials.json\"\n\
                    [guests]\nroot = \"guests\"\n[audit]\nfile = \"syscalls.jsonl\"\n[admin]\nsocket = \"syscalls.sock\"\n";
        fs::write(&config, format!("[node]\nid = \"node-1\"\n{extra}\n{text}")).unwrap();
        (dir, config)
    }

    pub(super) fn pod(image: &str) -> Placement {
        let row = "endpoints:\n  - {workload_id: a, tenant: t, pod_uid: pod-a, workload_ip: 10.64.3.21";
        parse("p.yaml", &format!("{row}{image}}}\n"), None, None).unwrap().remove(0)
    }

    pub(super) fn image(digit: &str) -> String {
        format!(", image_digest: \"sha256:{}\"", digit.repeat(64))
    }

    fn key(id: &str) -> (SigningKey, VerifyKeys) {
        let pair = KeyPair::es256().unwrap();
        let mut keys = VerifyKeys::default();
        keys.insert(id, pair.algorithm, pair.public_pem.as_str());
        (SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap(), keys)
    }

    /// Publishes a signed profile for workload `a` and `image("1")`.
    fn publish(dir: &Path) {
        let profile = json!({
            "version": 1, "tenant": "t", "workload": "a", "image": format!("sha256:{}", "1".repeat(64)), "serial": 1,
            "seccomp": {
                "defaultAction": "SCMP_ACT_ERRNO", "architectures": ["SCMP_ARCH_X86_64"],
                "syscalls": [{"names": ["read"], "action": "SCMP_ACT_ALLOW"}],
            },
            "nova": {"programs": [], "execute": ["/bin"]},
        });

        let profile = Profile::parse(profile.to_string().as_bytes()).unwrap();
        let (owner, owners) = key("owner");
        let (security, security_keys) = key("security");
        let (release, keys) = key("release");
        let approvals = [(Role::Owner, &owner, "owner"), (Role::Security, &security, "security")]
            .map(|(role, key, id)| nova_profile::approve(&profile, role, key, id).unwrap());
        let approvers = ApproverKeys { owners: &owners, security: &security_keys };
        let signed = nova_profile::sign(&profile, None, &approvals, approvers, &release, "release").unwrap();
        fs::write(dir.join("keys.json"), keys.to_json()).unwrap();
        fs::write(dir.join("profiles/a.json"), signed).unwrap();
    }

    #[test]
    fn requires_signed_profile_for_image() {
        let (dir, config) = setup("");
        let syscalls = SyscallIntegration::new(&config, false).unwrap();
        let admit = |placement: &Placement| syscalls.admit(placement, 1, &TOKEN, &BACKEND);
        let error = admit(&pod(&image("1"))).unwrap_err().to_string();
        let command = "nova-policy profile propose --log syscalls.jsonl --workload a --image sha256:1111";
        assert!(error.contains(command), "{error}");

        publish(dir.path());
        admit(&pod(&image("1"))).unwrap();
        admit(&pod(&image("2"))).expect_err("the profile is for another image");
        let serials = dir.path().join("serials.json");
        fs::write(&serials, format!("{{\"t/a/sha256:{}\": [2, \"\"]}}", "1".repeat(64))).unwrap();
        admit(&pod(&image("1"))).expect_err("the supervisor has seen a newer serial");
        fs::remove_file(serials).unwrap();
        admit(&pod(&image("1"))).unwrap();
        fs::write(dir.path().join("keys.json"), "{}").unwrap();
        admit(&pod(&image("1"))).expect_err("the signing key is not trusted");
    }

    #[test]
    fn record_mode_needs_image_but_no_profile() {
        let (_dir, config) = setup("mode = \"dev\"\nrecord = true");
        let syscalls = SyscallIntegration::new(&config, false).unwrap();
        syscalls.admit(&pod(&image("1")), 1, &TOKEN, &BACKEND).unwrap();
        syscalls.admit(&pod(""), 1, &TOKEN, &BACKEND).expect_err("a workload without an image has no profile");
        let syscalls = SyscallIntegration::new(&config, true).unwrap();
        syscalls.admit(&pod(""), 1, &TOKEN, &BACKEND).unwrap();
    }

    #[test]
    fn records_pod_only_if_configuration_allows_it() {
        let (dir, config) = setup("");
        let guest = ", guest: {image: app, record_syscalls: true}";
        let syscalls = SyscallIntegration::new(&config, true).unwrap();
        let admit = |keys: &str| syscalls.admit(&pod(keys), 1, &TOKEN, &BACKEND);
        assert!(matches!(admit(&(image("1") + guest)), Err(SyscallError::CannotRecord(_))));

        fs::write(&config, fs::read_to_string(&config).unwrap() + "[recording]\ndir = \"recordings\"\n").unwrap();
        assert!(matches!(admit(guest), Err(SyscallError::CannotRecord(_))), "it would run unsupervised");
        assert!(matches!(admit(&image("1")), Err(SyscallError::NoProfile { .. })), "other pods need a profile");

        admit(&(image("1") + guest)).unwrap();
        let table = nova_model::parse("endpoints", &fs::read_to_string(dir.path().join("endpoints.yaml")).unwrap());
        assert!(table.unwrap().endpoints[0].spec.guest.as_ref().unwrap().record_syscalls);
    }

    #[test]
    fn reads_port_from_supervisor_config() {
        let (_dir, config) = setup("");
        let text = fs::read_to_string(&config).unwrap();
        for (extra, port) in [("", 15010), ("port = 15011\n", 15011)] {
            fs::write(&config, text.replace("[guests]\n", &format!("[guests]\n{extra}"))).unwrap();
            assert_eq!(SyscallIntegration::new(&config, false).unwrap().port(), port);
        }
    }

    #[test]
    fn publishes_boots_in_private_file() {
        let (dir, config) = setup("mode = \"dev\"\nrecord = true");
        let file = dir.path().join("endpoints.yaml");
        let rows = || {
            let text = fs::read_to_string(&file).unwrap();
            nova_model::parse("endpoints.yaml", &text).unwrap().endpoints
        };

        let syscalls = SyscallIntegration::new(&config, false).unwrap();
        assert!(rows().is_empty());

        syscalls.admit(&pod(&image("1")), 3, &TOKEN, &BACKEND).unwrap();
        let entry = rows().remove(0);
        assert_eq!((entry.endpoint.generation, entry.boot_token.map(|token| token.0)), (3, Some(TOKEN)));
        assert_eq!(entry.endpoint.image_digest, pod(&image("1")).endpoint.image_digest);
        assert_eq!(entry.backend, Some(BACKEND));
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o400);

        syscalls.unregister("pod-a");
        assert!(rows().is_empty());
    }
}
