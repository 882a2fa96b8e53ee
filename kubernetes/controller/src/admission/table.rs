//! Selects the effective policy for each service in a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use nova_daemon::files::{self, FileMode, ReplaceOptions};
use nova_proto::uds::{self, Origin};
use serde::{Deserialize, Serialize};

use super::policy::{EndpointPolicy, KIND};

/// The effective policies by `<namespace>/<service>`. The component that places pods reads its JSON form:
///
/// ```json
/// {"shop/orders": {"name": "orders-socket", "uds_socket": "uds/app.sock"}}
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct PolicyTable(pub BTreeMap<String, EffectivePolicy>);

/// An effective policy. The field names match `socket_policies` in a node's placements.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EffectivePolicy {
    /// Name of the `EndpointPolicy`.
    pub name: String,
    /// `<volume>/<file>` for every pod of the service that does not override it.
    pub uds_socket: String,
}

impl PolicyTable {
    /// Selects among all of a cluster's policies. Also returns a warning for each ignored policy.
    pub(super) fn new<'a>(policies: impl IntoIterator<Item = &'a EndpointPolicy>) -> (Self, BTreeSet<String>) {
        let mut by_service = BTreeMap::<String, BTreeMap<&str, &str>>::new();
        let mut warnings = BTreeSet::new();
        for policy in policies {
            let namespace = &policy.metadata.namespace;
            let name = policy.metadata.name.as_str();
            match policy.validate() {
                Ok(delivery) => {
                    let service = format!("{namespace}/{}", delivery.service);
                    by_service.entry(service).or_default().insert(name, delivery.socket);
                }
                // The policy was created while the webhook was down.
                Err(rejection) => {
                    warnings.insert(format!("{KIND} {namespace}/{name} is ignored: {rejection}"));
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
                    "{KIND} {other} is ignored: {chosen} also targets service {service}; remove one of them"
                ));
            }

            table.insert(service, EffectivePolicy { name: chosen.to_owned(), uds_socket: socket.to_owned() });
        }

        (Self(table), warnings)
    }

    /// Atomically replaces the file at `path` with the table as JSON.
    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        let mut text = serde_json::to_vec(self)?;
        text.push(b'\n');

        let temp_path = path.with_extension("new");
        let options =
            ReplaceOptions { mode: FileMode::Masked(0o666), temp_path: Some(&temp_path), ..Default::default() };
        files::replace(path, &text, options)
    }
}
