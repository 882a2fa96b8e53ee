//! The host names of services within their project, and the names of their workloads and volumes on the node.

use std::collections::BTreeMap;

use nova_local::home::StateError;
use nova_local::names::{self, parse_alias};
use nova_local::rules::slug;
use nova_local::volume::VolumeOwners;
use nova_local_api::{ServiceNames, Workload};
use sha2::{Digest, Sha256};

use crate::error::ProjectError;
use crate::file::document::Node;

/// Leaves room for a [`suffix`] within the 63 characters of a workload's name.
const MAX_STEM_LEN: usize = 50;

/// The names that a Compose file gives to one service.
#[derive(Default)]
pub(crate) struct Naming {
    pub(crate) names: ServiceNames,
    /// The keys of the services in `links`.
    pub(crate) linked: Vec<String>,
    hostname: Option<String>,
}

impl Naming {
    pub(crate) fn parse(key: &str, node: &Node<'_>) -> Self {
        let mut naming = Self::default();
        naming.names.name = service_name(key);
        naming.names.container_name = naming.alias(&node.get("container_name"));

        naming.hostname = node.get("hostname").non_empty();
        if let Some(hostname) = &naming.hostname {
            naming.names.aliases.extend(parse_alias(hostname));
        }
        if let Some(domain) = node.get("domainname").non_empty() {
            let host = naming.hostname.as_ref().unwrap_or(&naming.names.name);
            naming.names.aliases.extend(parse_alias(&format!("{host}.{domain}")));
        }

        match parse_alias(key) {
            Ok(alias) if alias == naming.names.name => {}
            Ok(alias) => _ = naming.names.aliases.insert(alias),
            Err(error) => node.warn(format!("{error}; other services must call it {}", naming.names.name)),
        }

        for link in node.get("links").items() {
            naming.link(&link);
        }

        naming
    }

    /// Returns the names by which the service reaches itself. The first is its host name.
    pub(crate) fn hostnames(&self) -> Vec<String> {
        let ServiceNames { name, container_name, aliases, links } = &self.names;
        // A name that has gone to another service must not lead here.
        let hostname = self.hostname.as_ref().or(container_name.as_ref().filter(|it| aliases.contains(*it)));
        let hostname = hostname.unwrap_or(name);

        let others = aliases.iter().chain([name]).filter(|other| *other != hostname && !links.contains_key(*other));
        [hostname].into_iter().chain(others).cloned().collect()
    }

    /// Removes the aliases that `owners` gives to other services, and adds the rest to it.
    pub(crate) fn claim_aliases(&mut self, key: &str, node: &Node<'_>, owners: &mut BTreeMap<String, String>) {
        for alias in self.names.aliases.clone() {
            let owner = owners.entry(alias.clone()).or_insert_with(|| key.to_owned());
            if owner != key {
                node.warn(format!("{owner} is also named {alias}, and receives all calls to that name"));
                self.names.aliases.remove(&alias);
            }
        }
    }

    /// Returns the name of the service's workload: its `container_name` or `PROJECT-SERVICE`, unless that is taken.
    pub(crate) fn workload_name(&self, project: &str, all: &[Workload]) -> Result<String, ProjectError> {
        let service = &self.names.name;
        let mut stem = slug(&format!("{project}-{service}"));
        if names::parse(&stem).is_err() {
            stem.insert_str(0, "p-");
        }

        let unique = format!("{stem:.MAX_STEM_LEN$}-{}", suffix(project, service));
        let chosen = self.names.container_name.as_deref().and_then(|name| names::parse(name).ok());
        let candidates = chosen.into_iter().chain([stem, unique]);

        let mut free = None;
        for name in candidates.filter(|name| nova_model::parse_workload_id(name).is_ok()) {
            match all.iter().find(|other| other.name == name) {
                // It may be this service, which must not run twice on the same volumes.
                Some(Workload { damage: Some(damage), .. }) => {
                    return Err(StateError::DamagedRecord { damage: damage.clone() }.into());
                }
                Some(own) if own.project.as_deref() == Some(project) && own.short_name() == service => return Ok(name),
                Some(_) => {}
                None => free = free.or(Some(name)),
            }
        }

        free.ok_or_else(|| ProjectError::NamesTaken { service: service.clone() })
    }

    fn alias(&mut self, node: &Node<'_>) -> Option<String> {
        let alias = node.parse(parse_alias)?;
        self.names.aliases.insert(alias.clone());
        Some(alias)
    }

    fn link(&mut self, node: &Node<'_>) {
        let Some(text) = node.text() else { return };
        let Some((key, alias)) = text.split_once(':') else { return self.linked.push(text) };

        self.linked.push(key.to_owned());
        if let Some(alias) = node.check(parse_alias(alias)) {
            self.names.links.insert(alias, service_name(key));
        }
    }
}

/// Returns the name of a volume without a `name`: `PROJECT_KEY`, unless that was taken when the volume was created.
pub(crate) fn volume_name(project: &str, key: &str, node: &Node<'_>, owners: &VolumeOwners) -> String {
    let plain = format!("{project}_{key}");
    let unique = format!("{plain}-{}", suffix(project, key));
    if owners.project(&unique) == Some(project) {
        return unique;
    }
    if !owners.is_foreign(&plain, project) {
        return plain;
    }

    node.warn(format!("{plain} is not this project's, so {unique} is used; to share it, set `name` and `external`"));
    unique
}

/// Returns the single label that stands for the service `key`.
pub(crate) fn service_name(key: &str) -> String {
    parse_alias(&key.replace('.', "-")).unwrap_or_else(|_| slug(&format!("service-{key}")))
}

/// Distinguishes pairs that read alike when joined, such as `a-b` and `c` from `a` and `b-c`.
fn suffix(project: &str, key: &str) -> String {
    hex::encode(&Sha256::digest(format!("{project}/{key}"))[..3])
}
