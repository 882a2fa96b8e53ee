//! Maintains a file with the effective `EndpointPolicy` of each service.
//!
//! While the API server is unreachable, the last known policies stay in effect. A cluster without the CRD has no
//! policies.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;

use anyhow::Context;
use clap::Args;
use futures_util::StreamExt;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, reflector};
use kube::{Api, Client, ResourceExt};
use nova_kube_api::guard::Guarded;

use super::policy::{EndpointPolicy, GROUP, KIND, PLURAL, VERSION};
use super::table::PolicyTable;

/// Options of `nova-controller policies`.
#[derive(Debug, Clone, Args)]
pub struct PoliciesOptions {
    /// Output file, replaced atomically
    #[arg(long)]
    pub file: PathBuf,
}

/// Writes the file after the first list and after every change. Needs `list` and `watch` on `endpointpolicies`.
///
/// # Errors
/// Returns only if there is no cluster configuration or the file cannot be written.
pub async fn write_policies(PoliciesOptions { file }: PoliciesOptions) -> anyhow::Result<()> {
    let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, VERSION, KIND), PLURAL);
    let client = Client::try_default().await?;
    let api = Api::<Guarded<DynamicObject>>::all_with(client, &resource);

    let writer = reflector::store::Writer::new(resource);
    let store = writer.as_reader();
    let mut events = pin!(watcher::watcher(api, watcher::Config::default()).default_backoff().reflect(writer));

    let mut written = None;
    let mut logged = BTreeSet::new();
    while let Some(event) = events.next().await {
        let (objects, mut warnings) = match event {
            Ok(Event::Init | Event::InitApply(_)) => continue,
            Ok(_) => (store.state(), BTreeSet::new()),
            Err(watcher::Error::InitialListFailed(kube::Error::Api(status))) if status.code == 404 => {
                (Vec::new(), [format!("the {KIND} CRD is not installed, so no service has a policy")].into())
            }
            Err(error) => {
                tracing::warn!(%error, "failed to watch {KIND} objects; keeping the last known ones");
                continue;
            }
        };

        // Parsed one by one, so that a malformed policy cannot hide the others.
        let mut policies = Vec::new();
        for object in objects {
            match parse(&object) {
                Ok(policy) => policies.push(policy),
                Err(error) => {
                    let namespace = object.namespace().unwrap_or_default();
                    let name = object.name_any();
                    warnings.insert(format!("{KIND} {namespace}/{name} is ignored because it is malformed: {error}"));
                }
            }
        }

        let (table, ignored) = PolicyTable::new(&policies);
        warnings.extend(ignored);
        for warning in warnings.difference(&logged) {
            tracing::warn!("{warning}");
        }
        logged = warnings;

        if written.as_ref() != Some(&table) {
            table.write(&file).with_context(|| format!("failed to write {}", file.display()))?;
            written = Some(table);
        }
    }

    Ok(())
}

fn parse(object: &Guarded<DynamicObject>) -> serde_json::Result<EndpointPolicy> {
    let object = object.clone().decode()?;
    let json = serde_json::to_value(object)?;
    serde_json::from_value(json)
}
