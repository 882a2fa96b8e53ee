//! Workload records: what the user asked for, one JSON file per workload.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nova_model::spec::{GuestSpec, PodSpec};
use serde::{Deserialize, Serialize};

use crate::forward::{self, Forward};
use crate::grant::{Grant, Scope, WorkloadRef, join};
use crate::home::{Home, StateLock, write_private};
use crate::projects::ProjectDirs;
use crate::secret::Secret;

/// The tenant of all local workloads.
pub(crate) const TENANT: &str = "local";
/// The random bytes of a pod UID, which is their hexadecimal form.
pub(crate) const POD_UID_BYTES: usize = 6;
/// The extension of a record that is being removed. Renaming a file needs no free space.
const REMOVED: &str = "removed";

/// A workload with one pod.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    /// The workload ID in rules and audit records. It is unique on the node.
    pub(crate) name: String,
    /// Never reused, unlike the name.
    pub(crate) pod_uid: String,
    /// Unix milliseconds.
    pub(crate) created_at: u64,
    /// The last byte of the workload address.
    pub(crate) host_number: u8,
    /// The image as the user named it. `guest.image` is its ID.
    pub(crate) image_name: String,
    pub(crate) guest: GuestSpec,
    /// Ports that other workloads may be granted, over mTLS.
    pub(crate) exposed: Vec<ExposedPort>,
    /// Ports on the host.
    pub(crate) published: Vec<PublishedPort>,
    /// Running `nova port-forward` commands. Only [`Self::list_with_forwards`] sets this.
    #[serde(skip)]
    pub(crate) forwards: Vec<Forward>,
    pub(crate) grants: Vec<Grant>,
    pub(crate) secrets: Vec<Secret>,
    /// Whether the syscall supervisor records or enforces its syscalls.
    pub(crate) is_supervised: bool,
    /// Whether it stops recording at its next start, because its image has since got a profile.
    pub(crate) is_recording_approved: bool,
    pub(crate) is_dedicated: bool,
    /// Whether it is removed when it exits.
    pub(crate) auto_remove: bool,
    /// The Compose project that it belongs to.
    pub(crate) project: Option<String>,
    pub(crate) service: Option<ServiceNames>,
    /// Hash of the Compose service that it was created from.
    pub(crate) service_hash: Option<String>,
    /// Set while it is being removed, so that an interrupted removal is finished later.
    #[serde(skip)]
    pub(crate) is_removed: bool,
    /// Why its record cannot be used. It then has no grants.
    #[serde(skip)]
    pub(crate) damage: Option<String>,
    /// The last placement of a damaged record. It stays in force, since the agent deletes an unplaced pod's files.
    #[serde(skip)]
    pub(crate) last_placement: Option<PodSpec>,
}

/// The host names of a service within its project, in canonical form.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ServiceNames {
    /// The single label by which grants refer to it.
    pub(crate) name: String,
    /// Commands accept this even if it could not become the workload's name.
    pub(crate) container_name: Option<String>,
    /// Its `container_name`, `hostname` and network aliases.
    pub(crate) aliases: BTreeSet<String>,
    /// The names that only this service has for others, each with the other's `name`.
    pub(crate) links: BTreeMap<String, String>,
}

/// A port for other workloads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExposedPort {
    pub(crate) port: u16,
    /// `tcp`, `http` or `grpc`. Rules for methods and paths need one of the last two.
    pub(crate) protocol: String,
}

/// A host address that leads to a port of the workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublishedPort {
    pub(crate) listen: SocketAddr,
    pub(crate) target: u16,
}

impl ExposedPort {
    /// Returns the port's name in rules.
    pub(crate) fn name(&self) -> String {
        format!("port-{}", self.port)
    }
}

impl Workload {
    /// Returns `microvm` or `container`.
    pub(crate) fn isolation(&self) -> &str {
        self.guest.sandbox.as_deref().unwrap_or("microvm")
    }

    pub(crate) fn is_container(&self) -> bool {
        self.isolation() == "container"
    }

    /// Returns its name within its project, or among the workloads of `nova run`.
    pub(crate) fn short_name(&self) -> &str {
        self.service.as_ref().map_or(&self.name, |service| &service.name)
    }

    /// Returns the reference that means this workload in any project.
    pub(crate) fn qualified_name(&self) -> WorkloadRef {
        let scope = self.project.clone().map_or(Scope::Standalone, Scope::Project);
        WorkloadRef { name: self.short_name().to_owned(), scope }
    }

    pub(crate) fn writable_shares(&self) -> impl Iterator<Item = &Path> {
        let writable = self.guest.mounts.iter().filter(|mount| !mount.read_only);
        writable.filter_map(|mount| mount.host_path.as_deref()).map(Path::new)
    }

    /// Offers `port` to other workloads, unless its number is already offered.
    pub(crate) fn expose(&mut self, port: ExposedPort) {
        if self.exposed.iter().all(|exposed| exposed.port != port.port) {
            self.exposed.push(port);
        }
    }

    /// Returns the published ports with their names in rules.
    pub(crate) fn named_published(&self) -> impl Iterator<Item = (String, &PublishedPort)> {
        self.published.iter().enumerate().map(|(index, port)| (format!("published-{index}"), port))
    }

    /// Returns all records, oldest first, including those being removed.
    pub(crate) fn all(home: &Home) -> anyhow::Result<Vec<Self>> {
        let mut workloads = Vec::new();
        for entry in fs::read_dir(home.join("workloads"))? {
            let path = entry?.path();
            let Some(extension) = path.extension().filter(|it| *it == "json" || *it == REMOVED) else { continue };

            let text = match fs::read(&path) {
                // Another command has just removed it.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                text => text.with_context(|| format!("failed to read {}", path.display()))?,
            };

            let pod_uid = path.file_stem().unwrap_or_default().to_string_lossy();
            let workload = match Self::parse(&text, &pod_uid) {
                Ok(workload) => workload,
                Err(error) => Self::recover(home, &pod_uid, &path, &error),
            };
            workloads.push(Self { is_removed: extension == REMOVED, ..workload });
        }

        workloads.sort_by_key(|workload| workload.created_at);
        Ok(workloads)
    }

    fn parse(text: &[u8], pod_uid: &str) -> anyhow::Result<Self> {
        let workload: Self = serde_json::from_slice(text)?;
        ensure!(workload.pod_uid == pod_uid && !workload.name.is_empty(), "no name, or the wrong ID");
        Ok(workload)
    }

    /// Rebuilds enough of a damaged record to list, stop and remove the workload.
    fn recover(home: &Home, pod_uid: &str, path: &Path, error: &anyhow::Error) -> Self {
        let placements = fs::read_to_string(home.join("node/placements.yaml")).unwrap_or_default();
        let endpoints = nova_model::parse("placements", &placements).into_iter().flat_map(|table| table.endpoints);
        let last_placement = endpoints.map(|endpoint| endpoint.spec).find(|pod| pod.pod_uid == pod_uid);
        let pod = last_placement.clone().unwrap_or(PodSpec { workload_id: pod_uid.to_owned(), ..PodSpec::default() });

        let path = path.display();
        let name = pod.workload_id;
        Self {
            damage: Some(format!("{path} is damaged ({error}): repair it, or run `nova rm -f {name}`")),
            name,
            pod_uid: pod_uid.to_owned(),
            host_number: pod.workload_ip.rsplit('.').next().and_then(|byte| byte.parse().ok()).unwrap_or(0),
            guest: pod.guest.unwrap_or_default(),
            is_supervised: pod.image.is_some(),
            is_dedicated: pod.isolation.is_some(),
            last_placement,
            ..Self::default()
        }
    }

    /// Returns the records that need their image and volumes. A removal on a full disk releases these early.
    pub(crate) fn with_storage(home: &Home) -> anyhow::Result<Vec<Self>> {
        let has_storage = |workload: &Self| !workload.is_removed || home.container_dir(&workload.pod_uid).exists();
        Ok(Self::all(home)?.into_iter().filter(has_storage).collect())
    }

    /// Returns the records that are not being removed, oldest first.
    pub(crate) fn list(home: &Home) -> anyhow::Result<Vec<Self>> {
        Ok(Self::all(home)?.into_iter().filter(|workload| !workload.is_removed).collect())
    }

    /// Like [`Self::list`], and adds the running forwards to the undamaged workloads.
    pub(crate) fn list_with_forwards(home: &Home, lock: &StateLock) -> anyhow::Result<Vec<Self>> {
        let mut workloads = Self::list(home)?;
        let forwards = forward::running(home, lock)?;
        for workload in workloads.iter_mut().filter(|workload| workload.damage.is_none()) {
            workload.forwards = forwards.iter().filter(|it| it.pod_uid == workload.pod_uid).cloned().collect();
        }
        Ok(workloads)
    }

    /// Like [`Self::lookup`], and fails if there is none.
    pub(crate) fn find(home: &Home, name: &str) -> anyhow::Result<Self> {
        Self::lookup(home, name)?.with_context(|| format!("no workload {name:?}: see `nova ps --all`"))
    }

    /// Returns the workload with this name or pod UID, or else the service of this name. In a project's directory,
    /// only that project's services count, except by their `container_name`.
    ///
    /// # Errors
    /// Fails if the name is ambiguous.
    pub(crate) fn lookup(home: &Home, name: &str) -> anyhow::Result<Option<Self>> {
        let all = Self::list(home)?;
        let exact = all.iter().find(|workload| workload.pod_uid == name);
        let exact = exact.or_else(|| all.iter().find(|workload| workload.name == name));
        if exact.is_some_and(|workload| workload.project.is_none() || workload.pod_uid == name) {
            return Ok(exact.cloned());
        }

        let dirs = ProjectDirs::load(home)?;
        let current = dirs.current();
        let is_in_scope = |workload: &Self| workload.is_in(&current) || (current.is_empty() && exact.is_none());
        let is_service = |workload: &Self| {
            let is_named = workload.short_name().eq_ignore_ascii_case(name) || workload.has_container_name(name);
            is_named && is_in_scope(workload)
        };

        // Another project's `container_name` must not capture a command for one of these services.
        let mut found: Vec<_> = all.iter().filter(|workload| workload.name == name || is_service(workload)).collect();
        if found.is_empty() {
            found.extend(all.iter().filter(|workload| workload.has_container_name(name)));
        }

        if found.len() > 1 {
            let choices = found.iter().map(|it| if it.name == name { &it.pod_uid } else { &it.name });
            bail!("{name} is ambiguous: use {}", join(choices, " or "));
        }

        Ok(found.into_iter().next().cloned())
    }

    /// Like [`Self::lookup`], but accepts the name of a service only in its project's directory.
    pub(crate) fn lookup_nearby(home: &Home, name: &str) -> anyhow::Result<Option<Self>> {
        let dirs = ProjectDirs::load(home)?;
        let all = Self::list(home)?;
        let is_exact = all.iter().any(|it| it.name == name || it.pod_uid == name || it.has_container_name(name));
        if is_exact || !dirs.current().is_empty() { Self::lookup(home, name) } else { Ok(None) }
    }

    fn has_container_name(&self, name: &str) -> bool {
        let own = self.service.as_ref().and_then(|service| service.container_name.as_ref());
        own.is_some_and(|own| own.eq_ignore_ascii_case(name))
    }

    fn is_in(&self, projects: &[&str]) -> bool {
        self.project.as_deref().is_some_and(|project| projects.contains(&project))
    }

    /// Writes the record. It takes effect with the next [`crate::node::apply`].
    pub(crate) fn save(&self, home: &Home, _lock: &StateLock) -> anyhow::Result<()> {
        if let Some(damage) = &self.damage {
            bail!("{damage}");
        }

        let path = if self.is_removed { self.removed_path(home) } else { self.path(home) };
        let json = serde_json::to_vec_pretty(self)?;
        write_private(&path, &json)?;
        Ok(())
    }

    /// Durably marks the saved record as removed, or clears the mark.
    pub(crate) fn set_removed(&self, home: &Home, _lock: &StateLock, is_removed: bool) -> anyhow::Result<()> {
        let live = self.path(home);
        let removed = self.removed_path(home);
        let (from, to) = if is_removed { (live, removed) } else { (removed, live) };

        match rename_record(home, &from, &to) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            renamed => renamed.with_context(|| format!("failed to rename {}", from.display())),
        }
    }

    pub(crate) fn removed_path(&self, home: &Home) -> PathBuf {
        self.path(home).with_extension(REMOVED)
    }

    pub(crate) fn path(&self, home: &Home) -> PathBuf {
        home.join("workloads").join(format!("{}.json", self.pod_uid))
    }
}

/// Renames a record, and syncs its directory.
fn rename_record(home: &Home, from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    fs::File::open(home.join("workloads"))?.sync_all()
}
