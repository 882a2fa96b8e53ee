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
pub struct Table(pub BTreeMap<String, Counting>);

/// A policy that counts, with the names that `socket_policies` of a node's placements have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counting {
    /// Its name.
    pub name: String,
    /// `<volume>/<file>` for each pod of the service that does not say otherwise itself.
    pub uds_socket: String,
}

impl Table {
    /// Chooses among all policies of a cluster. Also says which do not count, and why.
    pub fn new<'a>(policies: impl IntoIterator<Item = &'a EndpointPolicy>) -> (Self, BTreeSet<String>) {
        let mut of_services = BTreeMap::<String, BTreeMap<&str, &str>>::new();
        let mut problems = BTreeSet::new();
        for policy in policies {
            let (namespace, name) = (&policy.metadata.namespace, policy.metadata.name.as_str());
            match policy.judge() {
                Ok(delivery) => {
                    let service = format!("{namespace}/{}", delivery.service);
                    of_services.entry(service).or_default().insert(name, delivery.socket);
                }
                // It was made while the webhook was down.
                Err(refusal) => {
                    problems.insert(format!("{KIND} {namespace}/{name} does not count: {refusal}"));
                }
            }
        }
        let mut table = BTreeMap::new();
        for (service, named) in of_services {
            let Some((Origin::Policy(chosen), socket)) =
                uds::choose(None, named.iter().map(|(name, socket)| (*name, *socket)))
            else {
                continue;
            };
            for other in named.keys().filter(|name| **name != chosen) {
                problems.insert(format!(
                    "{KIND} {other} does not count: {chosen} is for service {service} too; keep one of them"
                ));
            }
            table.insert(service, Counting { name: chosen.to_owned(), uds_socket: socket.to_owned() });
        }
        (Self(table), problems)
    }

    /// Puts the table in the place of a file, so that whoever reads it sees the old or the new one.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let new = path.with_extension("new");
        let mut text = serde_json::to_vec(self)?;
        text.push(b'\n');
        std::fs::write(&new, text)?;
        std::fs::rename(&new, path)
    }
}
