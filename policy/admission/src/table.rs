//! Which policy counts for each service of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use nova_proto::uds::{self, Origin};
use serde::{Deserialize, Serialize};

use crate::policy::{EndpointPolicy, KIND};

/// The policies that count, by `<namespace>/<service>`. As JSON it is what whoever places pods reads:
///
/// ```json
/// {"shop/orders": {"name": "orders-socket", "uds_socket": "uds/app.sock"}}
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PolicyTable(pub BTreeMap<String, EffectivePolicy>);

/// A policy that counts, with the names that `socket_policies` of a node's placements have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EffectivePolicy {
    /// Its name.
    pub name: String,
    /// `<volume>/<file>` for each pod of the service that does not say otherwise itself.
    pub uds_socket: String,
}

impl PolicyTable {
    /// Chooses among all policies of a cluster. Also says which do not count, and why.
    pub fn new<'a>(policies: impl IntoIterator<Item = &'a EndpointPolicy>) -> (Self, BTreeSet<String>) {
        let mut by_service = BTreeMap::<String, BTreeMap<&str, &str>>::new();
        let mut warnings = BTreeSet::new();
        for policy in policies {
            let (namespace, name) = (&policy.metadata.namespace, policy.metadata.name.as_str());
            match policy.validate() {
                Ok(delivery) => {
                    let service = format!("{namespace}/{}", delivery.service);
                    by_service.entry(service).or_default().insert(name, delivery.socket);
                }
                // It was made while the webhook was down.
                Err(rejection) => {
                    warnings.insert(format!("{KIND} {namespace}/{name} does not count: {rejection}"));
                }
            }
        }
        let mut table = BTreeMap::new();
        for (service, candidates) in by_service {
            let Some((Origin::Policy(chosen), socket)) =
                uds::select_request(None, candidates.iter().map(|(name, socket)| (*name, *socket)))
            else {
                continue;
            };
            for other in candidates.keys().filter(|name| **name != chosen) {
                warnings.insert(format!(
                    "{KIND} {other} does not count: {chosen} is for service {service} too; keep one of them"
                ));
            }
            table.insert(service, EffectivePolicy { name: chosen.to_owned(), uds_socket: socket.to_owned() });
        }
        (Self(table), warnings)
    }

    /// Puts the table in the place of a file, so that whoever reads it sees the old or the new one.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let temp_path = path.with_extension("new");
        let mut text = serde_json::to_vec(self)?;
        text.push(b'\n');
        std::fs::write(&temp_path, text)?;
        std::fs::rename(&temp_path, path)
    }
}
