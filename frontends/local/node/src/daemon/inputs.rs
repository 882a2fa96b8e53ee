//! The files that one network supervisor reads: its bundle, SVIDs, credentials, hosts file and name servers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nova_daemon::error_chain::format_error_chain;
use nova_daemon::file_watch::{self, FileVersions};
use nova_daemon::files::unless_missing;
use nova_local::home::{Home, StateError, create_supervisor_dir, write_private};
use nova_local::network::NetworkSettings;
use nova_local::secret::SecretValue;
use nova_local::{names, pod, trash};
use nova_local_api::{Error, ErrorCode, Workload};

use crate::bundle::{BundleError, BundleWriter};
use crate::config;
use crate::pki::{self, PkiError};

/// The host's files that supervisors need, and cannot see from their jails.
pub(super) const HOSTS: &str = "/etc/hosts";
pub(super) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The node's workloads at one moment, oldest first.
#[derive(Default)]
pub(super) struct Snapshot {
    all: Vec<Arc<Workload>>,
    active: Vec<Arc<Workload>>,
}

/// A failure to write a supervisor's files.
#[derive(Debug, thiserror::Error)]
pub(super) enum InputError {
    #[error(transparent)]
    Bundle(#[from] BundleError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Snapshot {
    pub(super) fn push(&mut self, workload: Arc<Workload>, is_active: bool) {
        // A damaged record may lack even an address.
        if workload.host_number == 0 {
            return;
        }

        if is_active {
            self.active.push(Arc::clone(&workload));
        }
        self.all.push(workload);
    }

    pub(super) fn all(&self) -> Vec<&Workload> {
        self.all.iter().map(Arc::as_ref).collect()
    }

    pub(super) fn active(&self) -> Vec<&Workload> {
        self.active.iter().map(Arc::as_ref).collect()
    }
}

/// A state of one supervisor's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct InputVersion {
    /// The serial of the bundle.
    pub(super) serial: u64,
    /// The number of writes by this daemon that may have changed any file.
    pub(super) changes: u64,
}

/// The writer of one supervisor's files.
pub(super) struct InputWriter {
    home: Home,
    dedicated: Option<String>,
    bundle: BundleWriter,
    /// The credential files at the last write. Other tasks replace them.
    credentials: FileVersions,
    pub(super) version: InputVersion,
}

impl InputWriter {
    pub(super) fn new(home: &Home, dedicated: Option<&str>) -> Self {
        Self {
            home: home.clone(),
            dedicated: dedicated.map(str::to_owned),
            bundle: BundleWriter::new(home, dedicated, config::bundle_path(home, dedicated)),
            credentials: FileVersions::new(),
            // The supervisor may have missed the previous daemon's last change.
            version: InputVersion { serial: 0, changes: 1 },
        }
    }

    /// Brings the files in line with `snapshot`, and renews those that are due.
    pub(super) fn write(&mut self, snapshot: &Snapshot) -> Result<(), InputError> {
        let result = self.write_files(snapshot);
        if !matches!(result, Ok(false)) {
            self.version.changes += 1;
        }

        result.map(drop)
    }

    /// Returns whether a file has changed.
    fn write_files(&mut self, snapshot: &Snapshot) -> Result<bool, InputError> {
        let dedicated = self.dedicated.as_deref();
        let inputs = config::inputs_dir(&self.home, dedicated);
        let secrets = config::secrets_dir(&self.home, dedicated);
        for dir in [&inputs, &secrets.join("svids"), &secrets.join("credentials")] {
            create_supervisor_dir(dir)?;
        }

        let all = snapshot.all();
        let active = snapshot.active();
        let served: Vec<_> = active.iter().copied().filter(|it| config::dedicated_name(it) == dedicated).collect();

        let mut has_changed = self.write_svids(&secrets.join("svids"), &served)?;
        has_changed |= write_private(&inputs.join("hosts"), self.hosts(&served, &all).as_bytes())?;
        has_changed |= write_private(&inputs.join("resolv.conf"), &fs::read(RESOLV_CONF).unwrap_or_default())?;

        pki::prepare_interception(&self.home, &inputs)?;
        self.write_proxy_login(&inputs.join(config::PROXY_LOGIN_FILE))?;

        let credentials = file_watch::versions_in(&secrets.join("credentials"));
        has_changed |= credentials != self.credentials;
        self.credentials = credentials;

        let bundle = self.bundle.write(&active, &all)?;
        self.version.serial = bundle.serial;
        Ok(has_changed || bundle.is_new)
    }

    fn write_proxy_login(&self, path: &Path) -> Result<(), StateError> {
        match NetworkSettings::load(&self.home)?.proxy.and_then(|proxy| proxy.login) {
            Some(login) => write_private(path, login.as_bytes()).map(drop),
            None => trash::remove_tree(path),
        }
    }

    /// Issues the SVIDs of `served`, and deletes all others.
    fn write_svids(&self, dir: &Path, served: &[&Workload]) -> Result<bool, InputError> {
        let mut has_changed = pki::install_roots(&self.home, dir)?;
        let mut needed = BTreeSet::from([pki::ROOTS_FILE.to_owned()]);
        for workload in served {
            has_changed |= pki::renew_svid(&self.home, dir, &workload.name)?;
            needed.extend(pki::svid_files(&workload.name));
        }

        let entries = fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
        let unneeded = entries.iter().filter(|entry| !needed.contains(&*entry.file_name().to_string_lossy()));
        // A certificate sorts before its key, so it never remains without one.
        for path in unneeded.map(fs::DirEntry::path).collect::<BTreeSet<_>>() {
            trash::remove_tree(&path)?;
        }

        Ok(has_changed)
    }

    /// Renders the hosts file: the possible callees, then the host's own entries.
    fn hosts(&self, served: &[&Workload], all: &[&Workload]) -> String {
        let mut text = String::new();
        for callee in all.iter().filter(|callee| callee.offered_ports().next().is_some()) {
            if self.dedicated.is_none() || served.iter().any(|caller| names::calls(caller, callee)) {
                let _ = writeln!(text, "{} {}", pod::address(callee.host_number), pod::host_name(&callee.name));
            }
        }

        text + &fs::read_to_string(HOSTS).unwrap_or_default()
    }
}

/// Stores the values of a workload's secrets where only its supervisor reads them.
pub(super) fn store_secrets(
    home: &Home,
    workload: &Workload,
    values: &BTreeMap<String, String>,
) -> Result<(), StateError> {
    let dir = secrets_dir(home, workload).join("credentials");
    create_supervisor_dir(&dir)?;

    for (credential, value) in values {
        write_private(&dir.join(credential), value.as_bytes())?;
    }
    Ok(())
}

/// Replaces or deletes one stored value. Returns whether it has changed.
pub(super) fn replace_secret(
    home: &Home,
    workload: &Workload,
    credential: &str,
    value: Option<SecretValue>,
) -> Result<bool, StateError> {
    let path = secrets_dir(home, workload).join("credentials").join(credential);
    match value {
        Some(value) => write_private(&path, &value),
        None => Ok(unless_missing(fs::remove_file(path))?.is_some()),
    }
}

/// Deletes the SVID and the secrets of a workload whose guest is gone, and the inputs of its dedicated supervisor.
pub(super) fn remove(home: &Home, workload: &Workload) -> Result<(), StateError> {
    let dir = secrets_dir(home, workload);
    if workload.is_dedicated {
        trash::remove_tree(&config::inputs_dir(home, Some(&workload.name)))?;
        return trash::remove_tree(&dir);
    }

    for secret in &workload.secrets {
        trash::remove_tree(&dir.join("credentials").join(&secret.credential))?;
    }
    for name in pki::svid_files(&workload.name) {
        trash::remove_tree(&dir.join("svids").join(name))?;
    }
    Ok(())
}

/// Deletes the shared supervisor's credentials that no workload has. A damaged record does not name its own.
pub(super) fn remove_orphaned_secrets(home: &Home, workloads: &[Arc<Workload>]) -> Result<(), StateError> {
    let secrets = workloads.iter().flat_map(|workload| &workload.secrets);
    let needed: BTreeSet<&str> = secrets.map(|secret| secret.credential.as_str()).collect();

    for entry in fs::read_dir(config::secrets_dir(home, None).join("credentials"))? {
        let entry = entry?;
        if !needed.contains(&*entry.file_name().to_string_lossy()) {
            trash::remove_tree(&entry.path())?;
        }
    }
    Ok(())
}

fn secrets_dir(home: &Home, workload: &Workload) -> PathBuf {
    config::secrets_dir(home, config::dedicated_name(workload))
}

impl From<InputError> for Error {
    fn from(error: InputError) -> Self {
        Self::new(ErrorCode::Internal, format_error_chain(&error))
    }
}
