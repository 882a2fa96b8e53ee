//! Issues the webhook's certificate, and puts it into the `caBundle` of the chart's webhooks.
//!
//! The chart cannot do that: its output must be the same every time, and must not contain a private key. All replicas
//! run this, because each serves the webhook. The first to create the Secret wins.

use std::convert::Infallible;
use std::fmt::Debug;
use std::time::Duration;

use anyhow::Context;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use k8s_openapi::api::core::v1::{Secret, Service};
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource};
use nova_kube_api::guard::Guarded;
use rcgen::{ExtendedKeyUsagePurpose, KeyPair, SanType};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::certificate::{CertificateResolver, certified_key};
use crate::cache::{Cache, Watches};
use crate::keys::{self, MANAGER};
use crate::writes::owned_by;

/// Name of the webhook's Service, and of the Secret with its certificate.
const NAME: &str = "nova-webhook";
const LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The objects that the issuer keeps in step.
struct Issuer<'a> {
    client: Client,
    namespace: String,
    resolver: &'a CertificateResolver,
    secret: Cache<StoredCertificate>,
    mutating: ConfigurationWatch<MutatingWebhookConfiguration>,
    validating: [ConfigurationWatch<ValidatingWebhookConfiguration>; 2],
}

/// The entries of the Secret, which has the layout of cert-manager's. A missing one is empty.
#[derive(PartialEq)]
struct StoredCertificate {
    ca: ByteString,
    chain: Vec<u8>,
    key: Zeroizing<Vec<u8>>,
}

/// One webhook configuration, which need not exist.
struct ConfigurationWatch<K> {
    name: &'static str,
    api: Api<Guarded<K>>,
    cache: Cache<Configuration>,
}

#[derive(PartialEq)]
struct Configuration {
    resource_version: Option<String>,
    webhooks: Vec<WebhookTrust>,
}

#[derive(PartialEq)]
struct WebhookTrust {
    name: String,
    ca_bundle: Option<ByteString>,
}

/// Keeps `resolver` and the webhook configurations equal to the Secret, which it creates whenever it is missing.
pub(super) async fn run(client: Client, namespace: String, resolver: &CertificateResolver) -> Infallible {
    let mut watches = Watches::default();
    let issuer = Issuer {
        secret: watches.add(Api::namespaced(client.clone(), &namespace), named(NAME), trim_secret),
        mutating: ConfigurationWatch::start(&client, "nova", trim_mutating, &mut watches),
        validating: ["nova", "nova-resources"]
            .map(|name| ConfigurationWatch::start(&client, name, trim_validating, &mut watches)),
        client,
        namespace,
        resolver,
    };

    let changed = watches.changed();
    loop {
        let result = timeout(REQUEST_TIMEOUT, issuer.reconcile()).await.context("the API server did not respond");
        if let Err(error) = result.flatten() {
            tracing::warn!("{error:#}");
            let _elapsed = timeout(RETRY_INTERVAL, changed.notified()).await;
        } else {
            changed.notified().await;
        }
    }
}

impl Issuer<'_> {
    async fn reconcile(&self) -> anyhow::Result<()> {
        let Some(secrets) = self.secret.get() else { return Ok(()) };
        let Some(stored) = secrets.values().next() else {
            return self.create_secret().await.with_context(|| format!("failed to create the Secret {NAME}"));
        };

        let certificate = certified_key(&stored.chain, &stored.key).filter(|_| !stored.ca.0.is_empty());
        let certificate = certificate.with_context(|| {
            format!("the Secret {NAME} needs ca.crt, and tls.crt with a matching tls.key; correct or delete it")
        })?;

        // The replica becomes ready with its certificate, and API servers should trust it by then.
        let is_synced = self.mutating.is_synced() && self.validating.iter().all(ConfigurationWatch::is_synced);
        if !is_synced {
            return Ok(());
        }

        let mut result = self.mutating.set_ca_bundle(&stored.ca).await;
        for configuration in &self.validating {
            result = result.and(configuration.set_ca_bundle(&stored.ca).await);
        }

        self.resolver.set(certificate);
        result
    }

    /// Creates a self-signed certificate, so that there is no CA key to keep. It is deleted with the Service.
    async fn create_secret(&self) -> anyhow::Result<()> {
        let services = Api::<Service>::namespaced(self.client.clone(), &self.namespace);
        let service = services.get(NAME).await?;

        let host = format!("{NAME}.{}.svc", self.namespace);
        let mut params = keys::params(NAME, LIFETIME);
        params.subject_alt_names = vec![SanType::DnsName(host.try_into()?)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        let entries = [("ca.crt", certificate.clone()), ("tls.crt", certificate), ("tls.key", key.serialize_pem())];

        let secret = Secret {
            metadata: owned_by("Service", &service.metadata, None),
            type_: Some("kubernetes.io/tls".to_owned()),
            data: Some(entries.map(|(name, text)| (name.to_owned(), ByteString(text.into_bytes()))).into()),
            ..Secret::default()
        };

        let secrets = Api::<Secret>::namespaced(self.client.clone(), &self.namespace);
        match secrets.create(&PostParams::default(), &secret).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
            created => Ok(created.map(drop)?),
        }
    }
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static> ConfigurationWatch<K> {
    fn start(client: &Client, name: &'static str, trim: fn(K) -> Option<Configuration>, watches: &mut Watches) -> Self {
        let api = Api::all(client.clone());
        Self { name, cache: watches.add(api.clone(), named(name), trim), api }
    }

    fn is_synced(&self) -> bool {
        self.cache.get().is_some()
    }

    async fn set_ca_bundle(&self, ca: &ByteString) -> anyhow::Result<()> {
        let objects = self.cache.get().unwrap_or_default();
        let Some(live) = objects.values().next() else { return Ok(()) };
        if live.webhooks.iter().all(|webhook| webhook.ca_bundle.as_ref() == Some(ca)) {
            return Ok(());
        }

        // Without the version, this could bring back a webhook that an upgrade has just removed.
        let entry = |webhook: &WebhookTrust| json!({"name": webhook.name, "clientConfig": {"caBundle": ca}});
        let webhooks: Vec<_> = live.webhooks.iter().map(entry).collect();
        let patch = json!({"metadata": {"resourceVersion": live.resource_version}, "webhooks": webhooks});

        let params = PatchParams { field_manager: Some(MANAGER.to_owned()), ..PatchParams::default() };
        match self.api.patch(self.name, &params, &Patch::Strategic(patch)).await {
            // The watch is about to report the change.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            patched => {
                patched.map(drop).with_context(|| format!("failed to set caBundle in {} {}", K::kind(&()), self.name))
            }
        }
    }
}

/// Selects one object, as a Role with `resourceNames` requires.
fn named(name: &str) -> Config {
    Config::default().fields(&format!("metadata.name={name}"))
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of a cache's trim function")]
fn trim_secret(secret: Secret) -> Option<StoredCertificate> {
    let mut data = secret.data.unwrap_or_default();
    let mut take = |name| data.remove(name).unwrap_or_default();
    Some(StoredCertificate { ca: take("ca.crt"), chain: take("tls.crt").0, key: take("tls.key").0.into() })
}

fn trim_mutating(
    MutatingWebhookConfiguration { metadata, webhooks }: MutatingWebhookConfiguration,
) -> Option<Configuration> {
    let webhooks =
        webhooks?.into_iter().map(|it| WebhookTrust { name: it.name, ca_bundle: it.client_config.ca_bundle });
    Some(Configuration::new(metadata, webhooks))
}

fn trim_validating(
    ValidatingWebhookConfiguration { metadata, webhooks }: ValidatingWebhookConfiguration,
) -> Option<Configuration> {
    let webhooks =
        webhooks?.into_iter().map(|it| WebhookTrust { name: it.name, ca_bundle: it.client_config.ca_bundle });
    Some(Configuration::new(metadata, webhooks))
}

impl Configuration {
    fn new(metadata: ObjectMeta, webhooks: impl Iterator<Item = WebhookTrust>) -> Self {
        Self { resource_version: metadata.resource_version, webhooks: webhooks.collect() }
    }
}
