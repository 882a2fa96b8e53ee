//! `nova-controller run`: every replica serves the webhook and keeps its caches warm, and the leader writes.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;
use clap::Args;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kube::{Api, Client};
use nova_bundle::VerifyKeys;
use nova_daemon::backoff::Backoff;
use nova_daemon::component::ComponentRegistry;
use nova_daemon::config::MetricsConfig;
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::metrics_server::MetricsServer;
use nova_policy::publish::EngineKind;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::admission::{self, PodDirectory, WebhookOptions};
use crate::cache::Watches;
use crate::cluster::{Caches, Cluster};
use crate::credentials::{Vault, VaultOptions};
use crate::election::{Election, unique_id};
use crate::ingress::IngressControllers;
use crate::keys::{Keys, KeysError};
use crate::metrics::Metrics;
use crate::reconcile::{Job, Reconciler, Settings};
use crate::signer::{self, SignerConfig};
use crate::writes::{WriteOutcome, Writer};

/// Time for which changes are collected before a reconciliation.
const COALESCE_INTERVAL: Duration = Duration::from_millis(25);
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which everything is reconciled, which renews the bundles that are due.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Range of SVID lifetimes in seconds. A shorter one could expire before a renewal has reached the supervisors.
const SVID_LIFETIMES: std::ops::RangeInclusive<u64> = 30..=365 * 24 * 3600;

/// Options of `nova-controller run`.
#[derive(Args)]
pub struct RunOptions {
    /// Trust domain of the workloads' SPIFFE IDs
    #[arg(long, value_name = "DOMAIN", value_parser = nova_model::parse_trust_domain)]
    trust_domain: String,
    /// Hold risky changes until one of these keys approves: {kid: [algorithm, PEM]}
    #[arg(long, value_name = "FILE")]
    approvers: Option<PathBuf>,
    /// The keys that approve the risks of syscall profiles, in the same format
    #[arg(long, value_name = "FILE", requires = "approvers")]
    security_approvers: Option<PathBuf>,
    /// JSON list of the external CAs that rules can name
    #[arg(long, value_name = "FILE")]
    external_cas: Option<PathBuf>,
    /// JSON list of the pods whose forwarding headers all ports trust
    #[arg(long, value_name = "FILE")]
    ingress_controllers: Option<PathBuf>,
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
        let approvers = self.approvers.iter().chain(&self.security_approvers);
        let lists = self.external_cas.iter().chain(&self.ingress_controllers);
        self.webhook.files().chain(approvers).chain(lists).chain(self.vault.files())
    }

    fn settings(&self) -> anyhow::Result<Settings> {
        let approvers = read_keys(self.approvers.as_deref()).context("invalid --approvers")?;
        let security = read_keys(self.security_approvers.as_deref()).context("invalid --security-approvers")?;

        let external_cas = match &self.external_cas {
            Some(path) => serde_json::from_str(&read_file(path)?).context("invalid --external-cas")?,
            None => Vec::new(),
        };

        let mut settings = Settings::new(self.trust_domain.clone(), approvers, self.engine, external_cas)?;
        settings.security_approvers = security.unwrap_or_default();
        settings.uses_spire = self.spire;

        if let Some(path) = &self.ingress_controllers {
            settings.ingress = IngressControllers::parse(&read_file(path)?).context("invalid --ingress-controllers")?;
        }
        Ok(settings)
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

    let namespace = options.webhook.namespace(&client);
    // Invalid keys must halt a rollout, since a leader without keys could not revoke anything.
    let initial_keys = match timeout(KEYS_TIMEOUT, Keys::load_or_create(&client, &namespace)).await {
        Ok(Ok(keys)) => Some(Arc::new(keys)),
        Ok(Err(error @ KeysError::Invalid(..))) => return Err(error.into()),
        Ok(Err(_)) | Err(_) => None,
    };

    let mut watches = Watches::default();
    let caches = Caches::start(&client, &namespace, options.endpoint_policies, &mut watches);
    let pods = PodDirectory::start(&client, caches.pods.clone(), &mut watches);
    let vault = Vault::new(options.vault.clone()).context("failed to configure the Vault client")?;
    let replica =
        Replica { client, namespace, initial_keys, settings, metrics, caches, vault, changed: watches.changed() };

    let shutdown = shutdown.shared();
    let webhook = admission::serve(options.webhook.clone(), Some(pods), shutdown.clone());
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
            never = Box::pin(crate::inventory::run(&self.caches.nodes, self.settings.ingress.clone(), &writer)) => never,
            never = signer::run(self.client.clone(), Arc::clone(keys), svids) => never,
            never = self.reconcile(keys, &writer) => never,
        }
    }

    async fn poll_vault(&self) -> Infallible {
        match &self.vault {
            Some(vault) => vault.run(&self.changed).await,
            None => std::future::pending().await,
        }
    }

    /// Runs the reconciler's jobs. They are futures of this one, so that none writes after the term has ended.
    async fn reconcile(&self, keys: &Arc<Keys>, writer: &Writer<'_>) -> Infallible {
        let mut reconciler = self.start_reconciler(keys, writer).await;
        let mut jobs = FuturesUnordered::new();
        let mut snapshot = Box::pin(self.next_snapshot());
        let mut retry = Box::pin(sleep(RETRY_INTERVAL));
        let mut resync = Box::pin(sleep(RESYNC_INTERVAL));

        loop {
            let is_synced = self.caches.snapshot().is_some();
            self.metrics.synced.store(is_synced.into(), Ordering::Relaxed);
            while is_synced && let Some(job) = reconciler.next_job() {
                jobs.push(self.run_job(job, writer));
            }

            tokio::select! {
                Some((job, outcome)) = jobs.next() => reconciler.finish(job, outcome),
                cluster = &mut snapshot => {
                    reconciler = compute(move || {
                        reconciler.update(cluster, now_ms());
                        reconciler
                    })
                    .await;
                    snapshot.set(self.next_snapshot());
                }
                () = &mut retry => {
                    reconciler.retry();
                    retry.set(sleep(RETRY_INTERVAL));
                }
                () = &mut resync => {
                    reconciler.resync();
                    // Values from Vault expire without a change.
                    self.changed.notify_one();
                    resync.set(sleep(RESYNC_INTERVAL));
                }
            }
        }
    }

    async fn start_reconciler(&self, keys: &Arc<Keys>, writer: &Writer<'_>) -> Reconciler {
        self.changed.notify_one();
        let cluster = self.next_snapshot().await;
        self.metrics.synced.store(1, Ordering::Relaxed);

        let mut reconciler = Reconciler::new(Arc::clone(&self.settings), Arc::clone(keys), Arc::clone(&self.metrics));
        let (gates, reconciler) = compute(move || (reconciler.start(cluster, now_ms()), reconciler)).await;

        // The first job of each namespace repeats a write that fails here.
        writer.write_all(&gates).await;
        reconciler
    }

    /// Waits for a change, and for the caches to be synced.
    async fn next_snapshot(&self) -> Cluster {
        loop {
            self.changed.notified().await;
            sleep(COALESCE_INTERVAL).await;

            // The snapshot includes the changes of the last interval.
            self.changed.notified().now_or_never();
            if let Some(mut cluster) = self.caches.snapshot() {
                cluster.vault = self.vault.as_ref().map(|vault| vault.snapshot(&cluster.credentials));
                return cluster;
            }
        }
    }

    /// Returns the job, and the worst outcome of its writes.
    async fn run_job(&self, mut job: Job, writer: &Writer<'_>) -> (Job, WriteOutcome) {
        let start = Instant::now();
        let (writes, job) = compute(move || (job.run(now_ms()), job)).await;
        self.metrics.reconciles.fetch_add(1, Ordering::Relaxed);
        self.metrics.reconcile_ms.fetch_add(milliseconds(start.elapsed()), Ordering::Relaxed);

        let outcome = writer.write_all(&writes).await;
        (job, outcome)
    }
}

/// Runs `work` on a thread of its own, so that the Lease is renewed meanwhile.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(output) => output,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

fn now_ms() -> u64 {
    milliseconds(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

fn read_keys(path: Option<&Path>) -> anyhow::Result<Option<VerifyKeys>> {
    let Some(path) = path else { return Ok(None) };
    Ok(Some(VerifyKeys::from_json(&read_file(path)?)?))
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
