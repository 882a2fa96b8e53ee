//! `nova-controller run`: every replica serves the webhook and keeps its caches warm, and the leader writes.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;
use clap::Args;
use futures_util::FutureExt;
use kube::{Api, Client};
use nova_bundle::VerifyKeys;
use nova_daemon::backoff::Backoff;
use nova_daemon::component::ComponentRegistry;
use nova_daemon::config::MetricsConfig;
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::metrics_server::MetricsServer;
use nova_policy::publish::EngineKind;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::admission::{self, WebhookOptions};
use crate::cache::Watches;
use crate::cluster::Caches;
use crate::credentials::{Vault, VaultOptions};
use crate::election::{Election, unique_id};
use crate::keys::{Keys, KeysError};
use crate::metrics::Metrics;
use crate::reconcile::{Reconciler, Settings};
use crate::signer::{self, SignerConfig};
use crate::writes::{Write, Writer};

/// Time for which changes are collected before a reconciliation.
const COALESCE_INTERVAL: Duration = Duration::from_millis(25);
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between two reconciliations, which renew the bundles that are due.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Range of SVID lifetimes in seconds. A shorter one could expire before a renewal has reached the supervisors.
const SVID_LIFETIMES: std::ops::RangeInclusive<u64> = 30..=365 * 24 * 3600;

/// Options of `nova-controller run`.
#[derive(Args)]
pub struct RunOptions {
    /// Trust domain of the workloads' SPIFFE IDs
    #[arg(long, value_name = "DOMAIN", value_parser = nova_model::parse_trust_domain)]
    trust_domain: String,
    /// Namespace of the Lease and the keys [default: the pod's own]
    #[arg(long)]
    namespace: Option<String>,
    /// Hold risky changes until one of these keys approves: {kid: [algorithm, PEM]}
    #[arg(long, value_name = "FILE")]
    approvers: Option<PathBuf>,
    /// JSON list of the external CAs that rules can name
    #[arg(long, value_name = "FILE")]
    external_cas: Option<PathBuf>,
    /// Engine that evaluates the bundles
    #[arg(long, value_enum, default_value = "rego")]
    engine: EngineKind,
    /// Serve /metrics to any client on this address
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// Lifetime of the SVIDs that the controller issues
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_lifetime)]
    svid_lifetime: Duration,
    /// Issue no SVIDs, because SPIRE does
    #[arg(long)]
    spire: bool,
    /// Apply EndpointPolicies, whose CRD must be installed
    #[arg(long)]
    endpoint_policies: bool,
    #[command(flatten)]
    vault: VaultOptions,
    #[command(flatten)]
    webhook: WebhookOptions,
}

/// The state of a replica that outlives its leadership terms.
struct Replica {
    client: Client,
    namespace: String,
    /// The keys at startup, unless the API server was unavailable.
    initial_keys: Option<Arc<Keys>>,
    settings: Arc<Settings>,
    metrics: Arc<Metrics>,
    caches: Caches,
    vault: Option<Vault>,
    changed: Arc<Notify>,
}

impl RunOptions {
    /// Returns the files that the controller reads, apart from its cluster configuration.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let webhook = [&self.webhook.certificate, &self.webhook.key].into_iter();
        webhook.chain(&self.approvers).chain(&self.external_cas).chain(self.vault.files())
    }

    fn settings(&self) -> anyhow::Result<Settings> {
        let approvers = match &self.approvers {
            Some(path) => {
                let json = read_file(path)?;
                Some(VerifyKeys::from_json(&json).context("invalid --approvers")?)
            }
            None => None,
        };

        let external_cas = match &self.external_cas {
            Some(path) => read_file(path)?,
            None => "[]".to_owned(),
        };

        Ok(Settings::new(self.trust_domain.clone(), approvers, self.engine, &external_cas)?)
    }
}

/// Runs until `shutdown` resolves, then releases the Lease and drains the webhook.
///
/// # Errors
/// Fails if the configuration or the keys are invalid. An unreachable API server is retried.
pub async fn run(options: RunOptions, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
    let settings = Arc::new(options.settings()?);
    let metrics = Arc::new(Metrics::default());
    let client = Client::try_default().await.context("failed to load the cluster configuration")?;

    if let Some(listen) = options.metrics {
        let config = MetricsConfig { listen, allow_from: vec!["0.0.0.0/0".parse()?, "::/0".parse()?] };
        let server = MetricsServer::new(config, |_| false, || async { true });
        tokio::spawn(server.run(ComponentRegistry::new(vec![Arc::clone(&metrics) as _])));
    }

    let namespace = options.namespace.clone().unwrap_or_else(|| client.default_namespace().to_owned());
    // Invalid keys must halt a rollout, since a leader without keys could not revoke anything.
    let initial_keys = match timeout(KEYS_TIMEOUT, Keys::load_or_create(&client, &namespace)).await {
        Ok(Ok(keys)) => Some(Arc::new(keys)),
        Ok(Err(error @ KeysError::Invalid(..))) => return Err(error.into()),
        Ok(Err(_)) | Err(_) => None,
    };

    let mut watches = Watches::default();
    let caches = Caches::start(&client, &namespace, options.endpoint_policies, &mut watches);
    let vault = Vault::new(options.vault.clone()).context("failed to configure the Vault client")?;
    let replica =
        Replica { client, namespace, initial_keys, settings, metrics, caches, vault, changed: watches.changed() };

    let shutdown = shutdown.shared();
    let webhook = admission::serve(options.webhook.clone(), shutdown.clone());
    let replica = replica.run(&options, shutdown).map(Ok);
    tokio::try_join!(Box::pin(webhook), Box::pin(replica))?;
    Ok(())
}

impl Replica {
    async fn run(&self, options: &RunOptions, shutdown: impl Future<Output = ()>) {
        let identity = format!("{}_{}", std::env::var("POD_NAME").unwrap_or_default(), unique_id());
        let mut election = Election::new(Api::namespaced(self.client.clone(), &self.namespace), identity);
        let terms = async {
            loop {
                election.run_term(Box::pin(self.lead(options))).await;
                self.metrics.reset_gauges();
            }
        };

        tokio::select! {
            () = terms => {}
            () = shutdown => {}
        }

        election.release().await;
    }

    async fn load_keys(&self) -> Arc<Keys> {
        let mut backoff = Backoff::new(RETRY_INTERVAL, 5 * RETRY_INTERVAL);
        loop {
            match Keys::load_or_create(&self.client, &self.namespace).await {
                Ok(keys) => return Arc::new(keys),
                Err(error @ KeysError::Invalid(..)) if let Some(keys) = &self.initial_keys => {
                    tracing::error!("{error}; using the keys from startup");
                    return Arc::clone(keys);
                }
                Err(error) => tracing::warn!("{}", format_error_chain(&error)),
            }
            backoff.wait().await;
        }
    }

    /// Does all the writing. It is dropped when the term ends.
    async fn lead(&self, options: &RunOptions) -> Infallible {
        // In each term, so that a standby does not undo a rotation.
        let keys = &self.load_keys().await;
        self.metrics.leader.store(1, Ordering::Relaxed);
        self.caches.refresh_rules().await;

        let writer = Writer { client: &self.client, metrics: &self.metrics };
        let (statuses, pending) = watch::channel(Arc::default());
        let svids = SignerConfig {
            namespace: self.namespace.clone(),
            trust_domain: options.trust_domain.clone(),
            lifetime: if options.spire { None } else { Some(options.svid_lifetime) },
        };

        if let Some(vault) = &self.vault {
            vault.clear();
        }

        tokio::select! {
            never = self.poll_vault() => never,
            never = signer::run(self.client.clone(), Arc::clone(keys), svids) => never,
            never = self.reconcile(keys, &writer, statuses) => never,
            never = self.write_statuses(&writer, pending) => never,
        }
    }

    async fn poll_vault(&self) -> Infallible {
        match &self.vault {
            Some(vault) => vault.run(&self.changed).await,
            None => std::future::pending().await,
        }
    }

    async fn reconcile(
        &self,
        keys: &Arc<Keys>,
        writer: &Writer<'_>,
        statuses: watch::Sender<Arc<Vec<Write>>>,
    ) -> Infallible {
        let mut reconciler = Reconciler::new(Arc::clone(&self.settings), Arc::clone(keys), Arc::clone(&self.metrics));
        let mut delay = Duration::ZERO;
        loop {
            let _ = timeout(delay, self.changed.notified()).await;
            sleep(COALESCE_INTERVAL).await;

            // The snapshot includes the changes of the last interval.
            self.changed.notified().now_or_never();
            let cluster = self.caches.snapshot();
            let start = Instant::now();
            self.metrics.synced.store(cluster.is_some().into(), Ordering::Relaxed);
            delay = RESYNC_INTERVAL;

            let Some(mut cluster) = cluster else { continue };
            cluster.vault = self.vault.as_ref().map(|vault| vault.snapshot(&cluster.credentials));

            let task = tokio::task::spawn_blocking(move || {
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                let plan = reconciler.reconcile(&cluster, milliseconds(now));
                (plan, reconciler)
            });
            let (plan, returned) = match task.await {
                Ok(output) => output,
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            };
            reconciler = returned;

            self.metrics.reconciles.fetch_add(1, Ordering::Relaxed);
            self.metrics.reconcile_ms.fetch_add(milliseconds(start.elapsed()), Ordering::Relaxed);

            // A gate that cannot be stored must not block revocations.
            let wrote_gates = writer.write_all(&plan.gates).await;
            let wrote_nodes = writer.write_all(&plan.nodes).await;
            if !wrote_gates || !wrote_nodes {
                delay = RETRY_INTERVAL;
            }

            statuses.send_replace(Arc::new(plan.statuses));
        }
    }

    /// Writes the latest statuses beside the reconciliations, so that thousands of them do not delay a revocation.
    async fn write_statuses(&self, writer: &Writer<'_>, mut pending: watch::Receiver<Arc<Vec<Write>>>) -> Infallible {
        loop {
            let _ = pending.changed().await;
            let writes = Arc::clone(&pending.borrow_and_update());
            if !writer.write_all(&writes).await {
                sleep(RETRY_INTERVAL / 4).await;
                self.changed.notify_one();
            }
        }
    }
}

fn read_file(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("failed to read {path:?}"))
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(lifetime) if SVID_LIFETIMES.contains(&lifetime.as_secs()) => Ok(lifetime),
        _ => Err("expected a duration from 30s to 365days".to_owned()),
    }
}

fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}
