//! Resolves Credentials into declarations for the compiler, and into sealed values for the nodes of their workloads.

mod servers;
mod value;
mod vault;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use nova_engine::data::CredentialEntry;
use nova_kube_api::credential::{Credential, CredentialSource, CredentialStatus, Declaration};
use nova_kube_api::names::{CREDENTIAL_SECRET_TYPE, workload_id};
use nova_kube_api::node_config::{NodeConfig, NodeConfigSpec};
use nova_kube_api::sealed::{SealContext, SealedCredential};
use nova_model::MAX_CREDENTIALS;
use nova_policy::spec::{CredentialSpec, RulesSpec};
use nova_proto::ids::SpiffeId;
use serde_json::json;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

pub(crate) use self::servers::RequiredServers;
pub(crate) use self::value::StoredSecret;
use self::vault::Reading;
pub(crate) use self::vault::{Vault, VaultOptions, VaultSnapshot};
use crate::cache::Objects;
use crate::writes::{Write, ready_condition};

const NEEDS_SPIRE: &str =
    "tokens need SPIRE, so calls that use this one are denied; set the chart's identity.spire.enabled";

/// The Credentials of one snapshot, by the namespace that they are bound to.
#[derive(Default)]
pub(crate) struct Credentials(BTreeMap<String, Vec<Resolved>>);

#[derive(PartialEq)]
struct Resolved {
    object: Arc<Credential>,
    name: String,
    /// A rules file with only this declaration, or the reason why it is invalid.
    declaration: Result<RulesSpec, String>,
    value: Value,
    outage: Option<Outage>,
}

/// A period during which Vault is unreachable.
#[derive(PartialEq)]
struct Outage {
    since: Time,
    cause: String,
}

#[derive(PartialEq)]
enum Value {
    Present {
        version: String,
        data: Zeroizing<Vec<u8>>,
    },
    /// Nodes must drop the value, for this reason.
    Missing(String),
    /// This leader has not read it yet, so nodes keep the value from its predecessor.
    Unknown,
    /// Supervisors derive it from the workload's identity.
    FromIdentity,
    /// It is a token, but the controller's own CA issues no JWT-SVIDs.
    NeedsSpire,
}

impl Credentials {
    /// `now` is the Unix time in seconds.
    pub(crate) fn resolve(
        objects: &Objects<Credential>,
        secrets: &Objects<StoredSecret>,
        vault: Option<&VaultSnapshot>,
        uses_spire: bool,
        now: u64,
    ) -> Self {
        let mut by_namespace: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for object in objects.values() {
            let (value, outage) = read(object, secrets, vault, uses_spire, now);
            let resolved = Resolved {
                object: Arc::clone(object),
                name: object.name_any(),
                declaration: declare(object),
                value,
                outage,
            };
            by_namespace.entry(object.spec.workloads.namespace.clone()).or_default().push(resolved);
        }
        Self(by_namespace)
    }

    /// Returns the namespaces whose Credentials or values differ from those in `last`.
    pub(crate) fn changed_namespaces(&self, last: &Self) -> Vec<String> {
        self.0.keys().chain(last.0.keys()).filter(|name| self.0.get(*name) != last.0.get(*name)).cloned().collect()
    }

    /// Returns, for each Credential of a namespace, an opaque form of the settings that say where it may be sent.
    pub(crate) fn terms(&self, namespace: &str) -> BTreeSet<String> {
        self.0.get(namespace).into_iter().flatten().map(Resolved::terms).collect()
    }

    /// Returns the valid Credentials of a namespace, each with the name and contents of its rules file.
    pub(crate) fn declarations(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = (&Arc<Credential>, (String, RulesSpec))> {
        self.0.get(namespace).into_iter().flatten().filter_map(|Resolved { object, name, declaration, .. }| {
            let spec = declaration.clone().ok()?;
            Some((object, (format!("credential/{name}"), spec)))
        })
    }

    /// Returns how the servers of a namespace's Credentials must be verified.
    pub(crate) fn required_servers(&self, namespace: &str) -> RequiredServers {
        RequiredServers::new(self.0.get(namespace).into_iter().flatten().map(|credential| &*credential.object))
    }

    /// Lists the credentials of a namespace's pods in `spec`, and adds their values. A value that `live` has is not
    /// sealed again. `terms` are the [`Self::terms`] of the rules in `spec`.
    pub(crate) fn fill(
        &self,
        namespace: &str,
        terms: &BTreeSet<String>,
        node: &str,
        live: Option<&NodeConfig>,
        spec: &mut NodeConfigSpec,
    ) {
        let key = live.and_then(|live| live.status.as_ref()?.sealing_key.as_ref());
        for pod in spec.pods.values_mut().filter(|pod| pod.endpoint.tenant == namespace) {
            let endpoint = &mut pod.endpoint;
            let candidates = self.0.get(namespace).into_iter().flatten();
            for credential in candidates.filter(|it| it.is_bound_to(&endpoint.workload_id)).take(MAX_CREDENTIALS) {
                let name = &credential.name;
                endpoint.credentials.push(name.clone());
                if credential.object.spec.source.is_none() {
                    pod.identity_credentials.push(name.clone());
                }

                let Some(key) = key else { continue };
                if spec.credentials.contains_key(name) {
                    continue;
                }

                let last = live.and_then(|live| live.spec.credentials.get(name));
                if let Some(sealed) = credential.seal(node, key, last, terms) {
                    spec.credentials.insert(name.clone(), sealed);
                }
            }
        }
    }

    /// Returns the writes that bring the statuses of a namespace's Credentials up to date.
    pub(crate) fn status_updates(&self, namespace: &str) -> impl Iterator<Item = Write> {
        self.0.get(namespace).into_iter().flatten().filter_map(Resolved::status_update)
    }
}

impl Resolved {
    fn is_bound_to(&self, workload: &str) -> bool {
        let mut accounts = self.object.spec.workloads.service_accounts.iter();
        self.declaration.is_ok() && accounts.any(|account| workload_id(account) == workload)
    }

    fn terms(&self) -> String {
        json!([self.name, self.object.spec.declaration, self.object.spec.ca, self.object.spec.spiffe_id]).to_string()
    }

    fn seal(
        &self,
        node: &str,
        key: &ByteString,
        last: Option<&SealedCredential>,
        terms: &BTreeSet<String>,
    ) -> Option<SealedCredential> {
        let spec = &self.object.spec;
        let namespace = spec.workloads.namespace.as_str();
        let origin = json!([spec.source, spec.declaration.form, namespace, key]).to_string();
        let origin = hex::encode(Sha256::digest(origin));
        let last = last.filter(|last| last.origin == origin);

        match &self.value {
            Value::Present { version, .. } if last.is_some_and(|last| last.version == *version) => last.cloned(),
            // The rules lag behind the Credential, and could send a new value to its previous hosts.
            Value::Present { .. } if !terms.contains(&self.terms()) => last.cloned(),
            Value::Present { version, data } => {
                let data = SealContext { node, namespace, name: &self.name }.seal(key, data)?;
                Some(SealedCredential { origin, version: version.clone(), data })
            }
            Value::Unknown => last.cloned(),
            Value::Missing(_) | Value::FromIdentity | Value::NeedsSpire => None,
        }
    }

    fn status_update(&self) -> Option<Write> {
        let (is_ready, reason, message) = match (&self.declaration, &self.value, &self.outage) {
            (Err(error), ..) => (false, "Invalid", error.clone()),
            (_, Value::Missing(cause), _) => (false, "Missing", cause.clone()),
            (.., Some(outage)) => (false, "Stale", format!("nodes keep the last value, if any: {}", outage.cause)),
            (_, Value::Present { .. }, _) => (true, "Available", "the value is available".to_owned()),
            (_, Value::FromIdentity, _) => (true, "Available", "it comes from each workload's identity".to_owned()),
            (_, Value::NeedsSpire, _) => (false, "NeedsSpire", NEEDS_SPIRE.to_owned()),
            (_, Value::Unknown, _) => return None,
        };

        let previous = self.object.status.clone().unwrap_or_default();
        let ready = ready_condition(&self.object.metadata, &previous.conditions, is_ready, reason, &message);
        let unreachable_since = self.outage.as_ref().map(|outage| outage.since.clone());
        let status = CredentialStatus { conditions: vec![ready.clone()], unreachable_since };

        if status == previous {
            return None;
        }
        Some(Write::status(&*self.object, &status, &ready, &previous.conditions))
    }
}

/// Returns a rules file with only the declaration of `object`, or the reason why it is invalid.
pub(crate) fn declare(object: &Credential) -> Result<RulesSpec, String> {
    let Declaration { form, hosts, header, parameter, body, region, service, token, owner } =
        object.spec.declaration.clone();
    let credential = CredentialSpec {
        name: Some(object.name_any()),
        tenant: Some(object.spec.workloads.namespace.clone()),
        owner: Some(owner.unwrap_or_else(|| "admin".to_owned())),
        form: Some(form),
        hosts: Some(hosts),
        header,
        parameter,
        body,
        placeholder: None,
        region,
        service,
        token,
    };

    let spec = RulesSpec { credentials: vec![credential], ..RulesSpec::default() };
    let declared = nova_policy::rules::validate("", &spec).map_err(|report| {
        let problems: Vec<_> = report.problems.iter().map(|it| format!("{}; {}", it.message, it.remedy)).collect();
        problems.join(". ")
    })?;

    if let Some(id) = &object.spec.spiffe_id {
        SpiffeId::new(id.as_str()).map_err(|error| format!("spiffe_id: {error}; use the hosts' exact ID"))?;
    }

    let is_stored = declared.credentials.values().any(CredentialEntry::is_stored);
    match (is_stored, &object.spec.source) {
        (true, None) => Err("spec.source is missing; name the Secret or Vault path that holds the value".to_owned()),
        (false, Some(_)) => Err("an SVID or a token has no stored value; remove spec.source".to_owned()),
        _ => Ok(spec),
    }
}

/// Returns the value, and the outage that affects it.
fn read(
    object: &Credential,
    secrets: &Objects<StoredSecret>,
    vault: Option<&VaultSnapshot>,
    uses_spire: bool,
    now: u64,
) -> (Value, Option<Outage>) {
    let Some(source) = &object.spec.source else {
        let needs_spire = object.spec.declaration.token.is_some() && !uses_spire;
        let value = if needs_spire { Value::NeedsSpire } else { Value::FromIdentity };
        return (value, None);
    };

    match source {
        CredentialSource::Secret { name, key } => (read_secret(object, secrets, name, key.as_deref()), None),
        CredentialSource::Vault { path, key } => match vault {
            Some(vault) => read_vault(object, vault, path, key.as_deref(), now),
            None => (Value::Missing("Vault is not configured; set the chart's vault values".to_owned()), None),
        },
    }
}

fn read_secret(object: &Credential, secrets: &Objects<StoredSecret>, name: &str, key: Option<&str>) -> Value {
    match secrets.iter().find(|((_, own), _)| own == name) {
        Some((_, stored)) => select_value(object, &format!("the Secret {name}"), stored, key),
        None => {
            Value::Missing(format!("create the Secret {name} with type {CREDENTIAL_SECRET_TYPE} in nova's namespace"))
        }
    }
}

fn read_vault(
    object: &Credential,
    vault: &VaultSnapshot,
    path: &str,
    key: Option<&str>,
    now: u64,
) -> (Value, Option<Outage>) {
    match vault.readings.get(path) {
        None => (Value::Unknown, None),
        Some(Reading::Found(stored)) => (select_value(object, path, stored, key), None),
        Some(Reading::Refused(cause)) => (Value::Missing(cause.clone()), None),
        Some(Reading::Unreachable { cause, since, last }) => {
            // The status carries the start of the outage across failovers.
            let recorded = object.status.as_ref().and_then(|status| status.unreachable_since.clone());
            let since = recorded.unwrap_or(Time(*since));
            let cause = format!("Vault is unavailable: {cause}");

            let outage_seconds = now.saturating_sub(since.0.as_second().unsigned_abs());
            let value = if outage_seconds >= vault.max_stale.as_secs() {
                Value::Missing(format!("the last value has expired: {cause}"))
            } else if let Some(stored) = last {
                select_value(object, path, stored, key)
            } else {
                Value::Unknown
            };
            (value, Some(Outage { since, cause }))
        }
    }
}

/// Takes the Credential's value from `stored`. Error messages start with `location`.
fn select_value(object: &Credential, location: &str, stored: &StoredSecret, key: Option<&str>) -> Value {
    match stored.value(key, &object.spec.declaration.form) {
        Ok(data) => Value::Present { version: stored.version.clone(), data },
        Err(error) => Value::Missing(format!("{location} {error}")),
    }
}
