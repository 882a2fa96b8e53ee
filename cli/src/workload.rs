//! Workload records: what the user asked for, one JSON file per workload.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, bail};
use nova_model::spec::GuestSpec;
use serde::{Deserialize, Serialize};

use crate::grant::Grant;
use crate::home::{Home, StateLock, write_private};
use crate::secret::Secret;

/// The tenant of all local workloads.
pub(crate) const TENANT: &str = "local";

/// A workload with one pod.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    /// The workload ID in rules and audit records, and its host name.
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
    /// Hash of the Compose service that it was created from.
    pub(crate) service_hash: Option<String>,
    /// Set while it is being removed, so that an interrupted removal is finished later.
    pub(crate) is_removed: bool,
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
    /// Returns the published ports with their names in rules.
    pub(crate) fn named_published(&self) -> impl Iterator<Item = (String, &PublishedPort)> {
        self.published.iter().enumerate().map(|(index, port)| (format!("published-{index}"), port))
    }

    /// Returns all records, oldest first, including those being removed.
    pub(crate) fn all(home: &Home) -> anyhow::Result<Vec<Self>> {
        let mut workloads = Vec::new();
        for entry in fs::read_dir(home.join("workloads"))? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let text = match fs::read(&path) {
                // Another command has just removed it.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                text => text?,
            };
            let context = || format!("failed to parse {}; repair or delete the file", path.display());
            workloads.push(serde_json::from_slice::<Self>(&text).with_context(context)?);
        }
        workloads.sort_by_key(|workload| workload.created_at);
        Ok(workloads)
    }

    /// Returns the records that are not being removed, oldest first.
    pub(crate) fn list(home: &Home) -> anyhow::Result<Vec<Self>> {
        Ok(Self::all(home)?.into_iter().filter(|workload| !workload.is_removed).collect())
    }

    /// Returns the workload with this name or pod UID.
    pub(crate) fn find(home: &Home, name: &str) -> anyhow::Result<Self> {
        match Self::list(home)?.into_iter().find(|workload| workload.name == name || workload.pod_uid == name) {
            Some(workload) => Ok(workload),
            None => bail!("no workload {name:?}: see `nova ps --all`"),
        }
    }

    /// Writes the record. It takes effect with the next [`crate::node::apply`].
    pub(crate) fn save(&self, home: &Home, _lock: &StateLock) -> anyhow::Result<()> {
        write_private(&self.path(home), &serde_json::to_vec_pretty(self)?).map(drop)
    }

    pub(crate) fn path(&self, home: &Home) -> PathBuf {
        home.join("workloads").join(format!("{}.json", self.pod_uid))
    }
}
