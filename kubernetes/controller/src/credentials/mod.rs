//! Resolves Credentials into declarations for the rule parser, and into sealed values for the nodes of their workloads.

mod value;
mod vault;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use nova_kube_api::credential::{Credential, CredentialSource, CredentialStatus};
use nova_kube_api::names::{CREDENTIAL_SECRET_TYPE, workload_id};
use nova_kube_api::node_config::{NodeConfig, NodeConfigSpec};
use nova_kube_api::sealed::{SealContext, SealedCredential};
use nova_model::MAX_CREDENTIALS;
use serde_json::json;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

pub(crate) use self::value::StoredSecret;
use self::vault::Reading;
pub(crate) use self::vault::{Vault, VaultOptions, VaultSnapshot};
use crate::cache::Objects;
use crate::writes::{Write, ready_condition};

/// The Credentials of one reconciliation, by the namespace that they are bound to.
pub(crate) struct Credentials<'a>(BTreeMap<&'a str, Vec<Resolved<'a>>>);

struct Resolved<'a> {
    object: &'a Arc<Credential>,
    name: String,
    /// A rules file with only this declaration, or the reason why it is invalid.
    declaration: Result<String, String>,
    value: Value,
    /// The start and the cause of a Vault outage.
    outage: Option<(Time, String)>,
}

enum Value {
    Present {
        version: String,
        data: Zeroizing<Vec<u8>>,
    },
    /// Nodes must drop the value, for this reason.
    Missing(String),
    /// This leader has not read it yet, so nodes keep the value from its predecessor.
    Unknown,
}

impl<'a> Credentials<'a> {
    /// `now` is the Unix time in seconds.
    pub(crate) fn resolve(
        objects: &'a Objects<Credential>,
        secrets: &Objects<StoredSecret>,
        vault: Option<&VaultSnapshot>,
        now: u64,
    ) -> Self {
        let mut by_namespace: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for object in objects.values() {
            let (value, outage) = read(object, secrets, vault, now);
            let resolved = Resolved { object, name: object.name_any(), declaration: declare(object), value, outage };
            by_namespace.entry(object.spec.workloads.namespace.as_str()).or_default().push(resolved);
        }
        Self(by_namespace)
    }

    /// Returns the valid Credentials of a namespace, each with the name and text of its rules file.
    pub(crate) fn declarations(&self, namespace: &str) -> impl Iterator<Item = (&Arc<Credential>, (String, String))> {
        self.0.get(namespace).into_iter().flatten().filter_map(|Resolved { object, name, declaration, .. }| {
            Some((*object, (format!("credential/{name}"), declaration.clone().ok()?)))
        })
    }

    /// Checks that a rule verifies its destination as its Credential says. With another CA, the rule's author could
    /// pose as the host.
    pub(crate) fn check_ca(&self, namespace: &str, rule: &serde_json::Value) -> Result<(), String> {
        let Some(name) = rule["credential"].as_str() else { return Ok(()) };
        let credential = self.0.get(namespace).into_iter().flatten().find(|it| it.name == name);
        match credential.map(|it| &it.object.spec.ca).filter(|ca| json!(ca) != rule["to"]["ca"]) {
            Some(Some(ca)) => Err(format!("Credential {name} requires the CA {ca}; set to.ca to it")),
            Some(None) => {
                Err(format!("Credential {name} names no CA; remove to.ca, or ask an administrator to set it"))
            }
            None => Ok(()),
        }
    }

    /// Lists each pod's credentials in `spec`, and adds their values. A value that `live` has is not sealed again.
    pub(crate) fn fill(&self, node: &str, live: Option<&NodeConfig>, spec: &mut NodeConfigSpec) {
        let key = live.and_then(|live| live.status.as_ref()?.sealing_key.as_ref());
        for endpoint in spec.pods.values_mut().map(|pod| &mut pod.endpoint) {
            let candidates = self.0.get(endpoint.tenant.as_str()).into_iter().flatten();
            for credential in candidates.filter(|it| it.is_bound_to(&endpoint.workload_id)).take(MAX_CREDENTIALS) {
                let name = &credential.name;
                endpoint.credentials.push(name.clone());
                if let Some(key) = key.filter(|_| !spec.credentials.contains_key(name)) {
                    let sealed = credential.seal(node, key, live.and_then(|live| live.spec.credentials.get(name)));
                    spec.credentials.extend(sealed.map(|sealed| (name.clone(), sealed)));
                }
            }
        }
    }

    /// Returns the writes that bring the statuses up to date.
    pub(crate) fn status_updates(&self) -> impl Iterator<Item = Write> {
        self.0.values().flatten().filter_map(Resolved::status_update)
    }
}

impl Resolved<'_> {
    fn is_bound_to(&self, workload: &str) -> bool {
        let mut accounts = self.object.spec.workloads.service_accounts.iter();
        self.declaration.is_ok() && accounts.any(|account| workload_id(account) == workload)
    }

    fn seal(&self, node: &str, key: &ByteString, last: Option<&SealedCredential>) -> Option<SealedCredential> {
        let spec = &self.object.spec;
        let namespace = spec.workloads.namespace.as_str();
        let origin =
            hex::encode(Sha256::digest(json!([spec.source, spec.declaration.form, namespace, key]).to_string()));
        let last = last.filter(|last| last.origin == origin);

        match &self.value {
            Value::Present { version, .. } if last.is_some_and(|last| last.version == *version) => last.cloned(),
            Value::Present { version, data } => {
                let data = SealContext { node, namespace, name: &self.name }.seal(key, data)?;
                Some(SealedCredential { origin, version: version.clone(), data })
            }
            Value::Unknown => last.cloned(),
            Value::Missing(_) => None,
        }
    }

    fn status_update(&self) -> Option<Write> {
        let (is_ready, reason, message) = match (&self.declaration, &self.value, &self.outage) {
            (Err(error), ..) => (false, "Invalid", error.clone()),
            (_, Value::Missing(cause), _) => (false, "Missing", cause.clone()),
            (.., Some((_, cause))) => (false, "Stale", format!("nodes keep the last value, if any: {cause}")),
            (_, Value::Present { .. }, _) => (true, "Available", "the value is available".to_owned()),
            (_, Value::Unknown, _) => return None,
        };

        let previous = self.object.status.clone().unwrap_or_default();
        let ready = ready_condition(&self.object.metadata, &previous.conditions, is_ready, (reason, &message));
        let unreachable_since = self.outage.as_ref().map(|(since, _)| since.clone());
        let status = CredentialStatus { conditions: vec![ready.clone()], unreachable_since };
        (status != previous).then(|| Write::status(&**self.object, &status, &ready, &previous.conditions))
    }
}

fn declare(object: &Credential) -> Result<String, String> {
    let mut entry = json!(object.spec.declaration);
    entry["name"] = json!(object.name_any());
    entry["tenant"] = json!(object.spec.workloads.namespace);
    entry["owner"] = json!(object.spec.declaration.owner.as_deref().unwrap_or("admin"));

    let text = json!({"rules": [], "credentials": [entry]}).to_string();
    match nova_policy::rules::parse("", &text, false, &|_| Err(std::io::ErrorKind::NotFound.into())) {
        Ok(_) => Ok(text),
        Err(report) => Err(report
            .problems
            .iter()
            .map(|it| format!("{}; {}", it.message, it.remedy))
            .collect::<Vec<_>>()
            .join(". ")),
    }
}

/// Returns the value, and the outage that affects it.
fn read(
    object: &Credential,
    secrets: &Objects<StoredSecret>,
    vault: Option<&VaultSnapshot>,
    now: u64,
) -> (Value, Option<(Time, String)>) {
    let select = |location: &str, stored: &StoredSecret, key: &Option<String>| match stored
        .value(key.as_deref(), object.spec.declaration.form == "sigv4")
    {
        Ok(data) => Value::Present { version: stored.version.clone(), data },
        Err(error) => Value::Missing(format!("{location} {error}")),
    };

    let (path, key, vault) = match (&object.spec.source, vault) {
        (CredentialSource::Vault { path, key }, Some(vault)) => (path, key, vault),
        (CredentialSource::Vault { .. }, None) => {
            return (Value::Missing("Vault is not configured; set the chart's vault values".to_owned()), None);
        }
        (CredentialSource::Secret { name, key }, _) => {
            let stored = secrets.iter().find(|((_, own), _)| own == name);
            let missing = || format!("create the Secret {name} with type {CREDENTIAL_SECRET_TYPE} in nova's namespace");
            let value = stored.map(|(_, stored)| select(&format!("the Secret {name}"), stored, key));
            return (value.unwrap_or_else(|| Value::Missing(missing())), None);
        }
    };

    match vault.readings.get(path) {
        None => (Value::Unknown, None),
        Some(Reading::Found(stored)) => (select(path, stored, key), None),
        Some(Reading::Refused(cause)) => (Value::Missing(cause.clone()), None),
        Some(Reading::Unreachable { cause, since, last }) => {
            // The status carries the start of the outage across failovers.
            let recorded = object.status.as_ref().and_then(|status| status.unreachable_since.clone());
            let since = recorded.unwrap_or(Time(*since));
            let cause = format!("Vault is unavailable: {cause}");
            let value = match last {
                _ if now.saturating_sub(since.0.as_second().unsigned_abs()) >= vault.max_stale.as_secs() => {
                    Value::Missing(format!("the last value has expired: {cause}"))
                }
                Some(stored) => select(path, stored, key),
                None => Value::Unknown,
            };
            (value, Some((since, cause)))
        }
    }
}
