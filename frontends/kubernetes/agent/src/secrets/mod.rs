//! The node's trust anchors, SVIDs and credentials.
//!
//! They are kept on tmpfs, so they survive a restart of the agent but never reach a disk. The agent's thread
//! zeroes all memory that it frees.

mod layout;
mod spire;
mod svids;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use futures_util::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nova_daemon::files::unless_missing;
use nova_kube_api::names::{TRUST_CONFIG_MAP, TRUST_KEYS, TRUST_ROOTS};
use nova_kube_api::node_config::{NodeConfigSpec, NodePod};
use nova_kube_api::sealed::{SealContext, SealingKey};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::layout::{Holder, Layout};
use self::svids::Svids;
use crate::context::Options;
use crate::{files, paths};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

struct SecretsConfig {
    dir: PathBuf,
    node: String,
    namespace: String,
    supervisor_uid: u32,
    /// SPIRE's admin socket, if SPIRE issues the SVIDs.
    spire: Option<PathBuf>,
}

/// A handle to the node's secrets.
#[derive(Clone)]
pub(crate) struct Secrets {
    config: Arc<SecretsConfig>,
    sealing_key: Arc<SealingKey>,
    svids: Arc<Svids>,
}

impl Secrets {
    /// Starts to maintain the files, and waits for those that a supervisor needs at startup.
    pub(crate) async fn start(
        context: &crate::context::Context,
        tasks: &mut JoinSet<Infallible>,
    ) -> anyhow::Result<Self> {
        let Options { node, namespace, spire_socket, .. } = context.options.clone();
        let secrets = Self::open(SecretsConfig {
            dir: paths::SECRETS.into(),
            node,
            namespace,
            supervisor_uid: paths::SUPERVISOR_UID,
            spire: spire_socket,
        })?;

        context.status.send_modify(|status| status.sealing_key = Some(secrets.sealing_key.public_key()));
        tasks.spawn(secrets.clone().run(context.client.clone(), context.config.clone()));

        let mut written = secrets.svids.written.subscribe();
        while !secrets.svids.layout.keys().exists() {
            tracing::info!("waiting for nova-controller to publish the ConfigMap {TRUST_CONFIG_MAP}");
            written.changed().await?;
        }

        Ok(secrets)
    }

    /// Creates the directories, and loads or generates the sealing key.
    fn open(config: SecretsConfig) -> anyhow::Result<Self> {
        let dir = &config.dir;
        for (name, mode) in [("", 0o755), ("credentials", 0o755), ("private", 0o700), ("dedicated", 0o711)] {
            files::create_dir(&dir.join(name), mode, None)?;
        }

        let is_tmpfs = statfs(dir)?.filesystem_type() == TMPFS_MAGIC;
        anyhow::ensure!(is_tmpfs, "{} would store keys on disk; mount a tmpfs on the node's /run", dir.display());

        let path = dir.join("private/sealing.key");
        let stored = unless_missing(fs::read(&path))?.and_then(|bytes| SealingKey::from_bytes(bytes.into()));
        let key = match stored {
            Some(key) => key,
            None => SealingKey::generate()?,
        };
        files::write(&path, key.secret_bytes(), 0o600, None)?;

        let svids = Svids {
            layout: Layout { dir: dir.clone(), supervisor_uid: config.supervisor_uid },
            holders: watch::Sender::default(),
            errors: watch::Sender::default(),
            written: watch::Sender::default(),
        };
        Ok(Self { config: config.into(), sealing_key: key.into(), svids: svids.into() })
    }

    /// Keeps all files up to date.
    async fn run(self, client: Client, mut config: watch::Receiver<Arc<NodeConfigSpec>>) -> Infallible {
        let requests = Api::all(client.clone());
        let follow = async {
            loop {
                self.apply(&config.borrow_and_update());
                if config.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        };

        // One task, so that pruning never sees a temporary file.
        tokio::select! {
            never = follow => never,
            never = self.watch_trust(Api::namespaced(client, &self.config.namespace)) => never,
            never = self.svids.run(&requests) => never,
            never = self.forward_to_spire() => never,
        }
    }

    /// Writes the credentials of the node's pods, starts to obtain their SVIDs, and removes all others.
    fn apply(&self, spec: &NodeConfigSpec) {
        let mut credentials = BTreeSet::new();
        let mut holders = BTreeSet::new();
        for pod in spec.pods.values() {
            let Some(holder) = Holder::new(pod) else { continue };
            for name in pod.endpoint.credentials.iter().filter(|name| nova_model::is_plain_name(name)) {
                credentials.insert((holder.clone(), name.as_str()));
            }
            if self.config.spire.is_none() {
                holders.insert(holder);
            }
        }

        // A dedicated supervisor starts as soon as it has a bundle.
        let reserved = spec.dedicated_bundles.keys().filter_map(|key| key.parse().ok());
        let placed = holders.iter().filter(|holder| holder.is_dedicated).map(|holder| holder.workload.clone());
        if let Err(error) = self.svids.layout.copy_roots(reserved.chain(placed)) {
            tracing::error!("failed to store the roots for dedicated supervisors: {error:#}");
        }

        self.write_credentials(spec, &credentials);

        self.svids.holders.send_if_modified(|current| {
            let previous = current.replace(holders);
            previous != *current
        });
    }

    /// Writes the named credential of each holder, and removes all others.
    fn write_credentials(&self, spec: &NodeConfigSpec, credentials: &BTreeSet<(Holder, &str)>) {
        let layout = &self.svids.layout;

        let mut keep = BTreeSet::new();
        for (holder, name) in credentials {
            let Some(sealed) = spec.credentials.get(*name) else { continue };
            let context = SealContext { node: &self.config.node, namespace: holder.workload.tenant.as_str(), name };
            let path = layout.credential(holder, name);

            let written = match context.open(&self.sealing_key, &sealed.data) {
                Some(value) => layout.write_secret(holder, &path, &value),
                None => Err(anyhow::anyhow!("it is sealed to another key, as after a reboot")),
            };
            match written {
                Ok(()) => {
                    keep.insert(path);
                }
                Err(error) => tracing::warn!("failed to store credential {name}: {error:#}"),
            }
        }

        layout.prune_credentials(&keep);
    }

    /// Returns the reason why a pod cannot start yet, if any.
    pub(crate) fn check(&self, pod: &NodePod) -> Result<(), String> {
        let holder = Holder::new(pod).ok_or("the pod's workload has an invalid name")?;

        let has_svid = || self.svids.validity(&holder).is_some_and(|validity| validity.not_after > SystemTime::now());
        if self.config.spire.is_none() && !has_svid() {
            let pending = "its CertificateSigningRequest is pending; check that nova-controller is running";
            let errors = self.svids.errors.borrow();
            let cause = errors.get(&holder).map_or(pending, String::as_str);
            return Err(format!("{} has no SVID: {cause}", holder.workload));
        }

        let mut stored = pod.endpoint.credentials.iter().filter(|name| !pod.identity_credentials.contains(name));
        match stored.find(|name| !self.svids.layout.credential(&holder, name).exists()) {
            Some(name) => Err(format!("credential {name} has no value; see `kubectl describe credential {name}`")),
            None => Ok(()),
        }
    }

    /// Copies the ConfigMap to disk. The files stay if it is deleted.
    async fn watch_trust(&self, api: Api<ConfigMap>) -> Infallible {
        loop {
            let mut updates = pin!(watcher::watch_object(api.clone(), TRUST_CONFIG_MAP).default_backoff());
            while let Some(update) = updates.next().await {
                match update {
                    Ok(Some(trust)) => {
                        if let Err(error) = self.write_trust(&trust) {
                            tracing::error!("failed to store the ConfigMap {TRUST_CONFIG_MAP}: {error:#}");
                            break;
                        }
                    }
                    Ok(None) => {}
                    Err(error) => tracing::warn!(%error, "failed to watch the ConfigMap {TRUST_CONFIG_MAP}"),
                }
            }

            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn write_trust(&self, trust: &ConfigMap) -> anyhow::Result<()> {
        // The keys come last, because they mark the files as complete.
        for (key, path) in [(TRUST_ROOTS, self.svids.layout.roots()), (TRUST_KEYS, self.svids.layout.keys())] {
            let text = trust.data.as_ref().and_then(|data| data.get(key));
            let text = text.with_context(|| format!("it has no {key}"))?;
            files::write(&path, text.as_bytes(), 0o644, None)?;
        }

        self.svids.layout.copy_roots([])?;
        self.svids.written.send_replace(());
        Ok(())
    }

    /// Forwards the Delegated Identity API, if SPIRE issues the SVIDs.
    async fn forward_to_spire(&self) -> Infallible {
        let SecretsConfig { dir, supervisor_uid, spire, .. } = &*self.config;
        let Some(spire) = spire else { return std::future::pending().await };

        loop {
            let listener = nova_agent::host::sockets::listen(&dir.join("identity.sock"), 0o660, Some(*supervisor_uid));
            match listener {
                Ok(listener) => spire::forward(listener, spire, *supervisor_uid).await,
                Err(error) => tracing::error!(%error, "failed to serve SVIDs; retrying"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
