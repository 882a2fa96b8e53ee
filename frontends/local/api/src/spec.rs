//! The settings of a workload that a client chooses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use nova_proto::ids::ImageDigest;
use nova_proto::spec::{GuestSpec, Runtime};
use serde::{Deserialize, Serialize};

use crate::{Destination, Grant};

/// The tenant of all local workloads.
pub const TENANT: &str = "local";
/// The random bytes of a pod UID, which is their hexadecimal form.
pub const POD_UID_BYTES: usize = 6;

/// Names and values that clients attach to a workload. They have no meaning to the node.
pub type Labels = BTreeMap<String, String>;

/// A client's description of a workload with one pod.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WorkloadSpec {
    /// The workload ID in rules and audit records. It is unique on the node.
    pub name: String,
    /// Chosen at random by the client, and never reused, unlike the name.
    pub pod_uid: String,
    /// The client's own metadata.
    pub labels: Labels,
    /// The image as the user named it. `guest.image` is its ID.
    pub image_name: String,
    /// The container and its runtime.
    pub guest: GuestSpec,
    /// Ports that other workloads may be granted, over mTLS.
    pub exposed: Vec<ExposedPort>,
    /// Ports on the host.
    pub published: Vec<PublishedPort>,
    /// Maximum number of open connections in both directions. `None` selects the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_connections: Option<u64>,
    /// The destinations that it may reach.
    pub grants: Vec<Grant>,
    /// Its networks, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, NetworkMembership>,
    /// Whether it can have no grants, networks, published ports or callers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_offline: bool,
    /// The credentials that are added to its requests.
    pub secrets: Vec<Secret>,
    /// Names and wildcards whose denials the user expects. They are logged, but commands do not report them unasked.
    pub ignored_hosts: BTreeSet<String>,
    /// Whether it has a supervisor of its own.
    pub is_dedicated: bool,
    /// Whether it is removed when it exits.
    pub auto_remove: bool,
    /// Its further names, from `--name` and `--link`.
    pub service: Option<ServiceNames>,
}

/// The further host names of a workload, in canonical form.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ServiceNames {
    /// The single label by which grants refer to it.
    pub name: String,
    /// Commands accept this even if it could not become the workload's name.
    pub container_name: Option<String>,
    /// Names that apply on every network, such as a `--name` that is not a DNS label.
    pub aliases: BTreeSet<String>,
    /// The names that only this workload has for others, each with the other's `name`.
    pub links: BTreeMap<String, String>,
}

/// A workload's settings on one network, whose members may call each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkMembership {
    /// Canonical host names that only the other members have for it.
    pub aliases: BTreeSet<String>,
    /// Whether its own calls to the other members still need grants.
    pub is_inbound_only: bool,
}

/// A port for other workloads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposedPort {
    /// The port of the app.
    pub port: u16,
    /// `tcp`, `http` or `grpc`. Rules for methods and paths need one of the last two.
    pub protocol: String,
}

/// A host address that leads to a port of the workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// With port 0, the node chooses a free one at creation.
    pub listen: SocketAddr,
    /// The port of the app.
    pub target: u16,
}

/// A credential that the supervisor substitutes for a placeholder. The record never holds its value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Secret {
    /// Name of the credential in rules and of its file. It is unique on the node, and starts with the
    /// [placeholder's name](Self::placeholder_name) and a hyphen.
    pub credential: String,
    /// The app's environment variable that holds the placeholder.
    pub variable: String,
    /// The real path of the file that the value is from, if it is not from the variable.
    pub file: Option<PathBuf>,
    /// Set if the node keeps reading that file.
    #[serde(default)]
    pub watched: Option<WatchedFile>,
    /// The hosts that receive the value.
    pub hosts: BTreeSet<String>,
    /// The headers in which the placeholder is replaced.
    pub headers: BTreeSet<String>,
    /// The query parameters in which it is replaced.
    pub parameters: BTreeSet<String>,
    /// Whether the hosts also accept credentials that the app chose.
    #[serde(default)]
    pub allows_app_credentials: bool,
}

/// The file of a [`Secret`], as the user named it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedFile {
    /// An absolute path, whose symlinks are checked and followed for every read.
    pub path: PathBuf,
    /// The user's working directory, out of which no symlink may lead.
    pub work_dir: PathBuf,
}

/// The labels that a workload must have, each with its value, or with `None` for any value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelSelector(pub BTreeMap<String, Option<String>>);

impl Secret {
    /// Returns whether `to` names one of its hosts exactly. A wildcard never carries a secret.
    pub fn is_for(&self, to: &Destination) -> bool {
        self.hosts.iter().any(|secret_host| to.is_host(secret_host))
    }

    /// Returns the name in the placeholder. It depends only on the variable, so an app can save it for a later run.
    pub fn placeholder_name(&self) -> String {
        let name = self.variable.to_ascii_lowercase().replace('_', "-");
        // A credential name has at most 63 characters, and needs a unique suffix.
        format!("{name:.50}")
    }
}

impl LabelSelector {
    /// Returns whether `labels` include all required ones.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|(name, required)| match required {
            Some(value) => labels.get(name) == Some(value),
            None => labels.contains_key(name),
        })
    }
}

impl ExposedPort {
    /// Returns the port's name in rules.
    pub fn name(&self) -> String {
        format!("port-{}", self.port)
    }
}

impl WorkloadSpec {
    /// Returns the runtime that `--isolation` selected.
    pub fn runtime(&self) -> Runtime {
        self.guest.runtime.unwrap_or_default()
    }

    /// Returns whether it runs the image with this ID.
    pub fn has_image(&self, image: &ImageDigest) -> bool {
        self.guest.image.as_deref() == Some(image.as_str())
    }

    /// Returns the single label by which grants refer to it.
    pub fn short_name(&self) -> &str {
        self.service.as_ref().map_or(&self.name, |service| &service.name)
    }

    /// Returns its memberships in the networks that it shares with another workload.
    pub fn shared_networks<'a>(&'a self, other: &Self) -> impl Iterator<Item = (&'a String, &'a NetworkMembership)> {
        let is_other = self.name != other.name;
        self.networks.iter().filter(move |(name, _)| is_other && other.networks.contains_key(*name))
    }

    /// Returns whether it shares a network with another workload.
    pub fn shares_network(&self, other: &Self) -> bool {
        self.shared_networks(other).next().is_some()
    }

    /// Returns a network that lets it call `callee` without a grant.
    pub fn network_to(&self, callee: &Self) -> Option<&str> {
        let (name, _) = self.shared_networks(callee).find(|(_, membership)| !membership.is_inbound_only)?;
        Some(name)
    }

    /// Returns whether one of its grants names a workload.
    pub fn names_peers(&self) -> bool {
        self.grants.iter().any(|grant| matches!(&grant.to, Destination::Workload(_)))
    }

    /// Returns the host paths that it can write to.
    pub fn writable_shares(&self) -> impl Iterator<Item = &Path> {
        let writable = self.guest.mounts.iter().filter(|mount| !mount.read_only);
        writable.filter_map(|mount| mount.shared_path()).map(Path::new)
    }

    /// Returns whether one of [`Self::ignored_hosts`] matches `host`.
    pub fn ignores(&self, host: &str) -> bool {
        self.ignored_hosts.iter().any(|pattern| match pattern.strip_prefix('*') {
            Some(suffix) => host.ends_with(suffix),
            None => pattern == host,
        })
    }

    /// Offers `port` to other workloads, unless its number is already offered.
    pub fn expose(&mut self, port: ExposedPort) {
        if self.exposed.iter().all(|exposed| exposed.port != port.port) {
            self.exposed.push(port);
        }
    }

    /// Returns the published ports with their names in rules.
    pub fn named_published(&self) -> impl Iterator<Item = (String, &PublishedPort)> {
        self.published.iter().enumerate().map(|(index, port)| (format!("published-{index}"), port))
    }
}

impl AsRef<Self> for WorkloadSpec {
    fn as_ref(&self) -> &Self {
        self
    }
}
