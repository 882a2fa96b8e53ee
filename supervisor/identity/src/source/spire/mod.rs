//! The SPIRE identity source. The SPIRE agent pushes workload SVIDs and trust bundles over its Delegated Identity API.
//!
//! ```text
//! agent's admin socket --- one connection ---> bundles   local roots and JWT keys, federated roots
//!                                          \-> svids     one stream per subscribed endpoint
//! ```
//!
//! Private keys pass through tonic's buffers, so all of this runs on a thread whose memory is wiped when freed. While
//! the agent is unavailable, the last SVIDs and roots stay in use until they expire.

mod agent;
mod bundles;
mod selectors;
mod svids;
mod token;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::secrets;
use nova_proto::admin::Problem;
use nova_supervisor_config::SpireConfig;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use zeroize::Zeroizing;

use self::agent::AgentClient;
use self::bundles::BundleStore;
use crate::{
    IdentityError, IdentityRequest, IdentitySource, JwtSvid, JwtSvidError, Subscription, SvidState, TokenKeys,
    TrustBundles, TrustDomain,
};

/// Timeouts and intervals of the SPIRE source. Production uses the defaults.
#[derive(Debug, Clone, Copy)]
pub struct SpireTiming {
    /// Bounds of the backoff after a failed call.
    pub min_backoff: Duration,
    pub max_backoff: Duration,
    /// How long to keep an SVID that the agent no longer reports. The agent may have just started, or may be signing
    /// the next one.
    pub withdrawal_grace: Duration,
    /// Interval for reopening the bundle streams, since an open stream keeps reporting removed trust domains.
    pub reopen_interval: Duration,
    /// How long a new SVID call holds its concurrency permit while waiting for the first response.
    pub permit_hold: Duration,
    /// Timeout for the first response, after which the call is retried. Signing an SVID takes one round trip to the
    /// SPIRE server.
    pub response_timeout: Duration,
}

impl Default for SpireTiming {
    fn default() -> Self {
        Self {
            min_backoff: Duration::from_millis(250),
            max_backoff: Duration::from_secs(15),
            withdrawal_grace: Duration::from_secs(10),
            reopen_interval: Duration::from_secs(20),
            permit_hold: Duration::from_millis(100),
            response_timeout: Duration::from_secs(60),
        }
    }
}

/// An identity source backed by the SPIRE agent.
pub struct SpireSource {
    config: Arc<SpireConfig>,
    timing: SpireTiming,
    bundles: Arc<BundleStore>,
    /// Sends commands to the source's thread.
    command_tx: mpsc::UnboundedSender<Command>,
    command_rx: Mutex<Option<mpsc::UnboundedReceiver<Command>>>,
}

/// A command for the source's thread.
enum Command {
    Svid(IdentityRequest, watch::Sender<SvidState>),
    OwnToken(String, oneshot::Sender<Result<Zeroizing<String>, JwtSvidError>>),
    WorkloadToken {
        request: IdentityRequest,
        audience: String,
        reply_tx: oneshot::Sender<Result<JwtSvid, JwtSvidError>>,
    },
}

impl SpireSource {
    /// Creates the source. It does not contact the agent until it is run, so the node can start without one.
    ///
    /// # Errors
    /// Fails if the trust domain is invalid.
    pub fn new(config: SpireConfig, timing: SpireTiming) -> Result<Self, IdentityError> {
        let (command_tx, command_rx) = mpsc::unbounded_channel();
        let bundles = Arc::new(BundleStore::new(TrustDomain::new(&config.trust_domain)?));
        Ok(Self { config: Arc::new(config), timing, bundles, command_tx, command_rx: Mutex::new(Some(command_rx)) })
    }
}

impl IdentitySource for SpireSource {
    fn subscribe(&self, request: IdentityRequest) -> Subscription {
        let local_domain = &self.config.trust_domain;
        if request.spiffe_id.trust_domain() != local_domain {
            let error = IdentityError::ForeignDomain { requested: request.spiffe_id, local: local_domain.clone() };
            return watch::Sender::new(SvidState::Pending(error.to_string())).subscribe();
        }

        let (state, subscription) = watch::channel(SvidState::Requested);
        // Fails only if the source has stopped, as during shutdown.
        let _closed = self.command_tx.send(Command::Svid(request, state));
        subscription
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.bundles.trust_bundles()
    }

    fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        let task = async move {
            let command_rx = self.command_rx.lock().unwrap_or_else(PoisonError::into_inner).take();
            let Some(command_rx) = command_rx else { return };
            let config = Arc::clone(&self.config);
            let timing = self.timing;

            let bundles = Arc::clone(&self.bundles);
            let work = move || serve(config, timing, bundles, command_rx);
            if let Err(error) = secrets::run("spire", work).await {
                tracing::error!(%error, "the identity source has stopped, so SVIDs will not be renewed; restart the supervisor");
            }
        };
        task.boxed()
    }

    fn warnings(&self) -> Vec<Problem> {
        self.bundles.warnings()
    }

    fn readiness_error(&self) -> Option<Problem> {
        self.bundles.readiness_error()
    }

    fn roots_age(&self) -> Duration {
        self.bundles.age()
    }

    fn token_keys(&self) -> Option<TokenKeys> {
        Some(TokenKeys::Pushed(self.bundles.token_keys()))
    }

    fn fetch_own_token(&self, audience: &str) -> BoxFuture<'_, Result<Zeroizing<String>, JwtSvidError>> {
        let (reply_tx, token_rx) = oneshot::channel();
        let _closed = self.command_tx.send(Command::OwnToken(audience.to_owned(), reply_tx));
        async { token_rx.await.unwrap_or(Err(JwtSvidError::Stopped)) }.boxed()
    }

    fn fetch_workload_token(
        &self,
        request: IdentityRequest,
        audience: &str,
    ) -> BoxFuture<'_, Result<JwtSvid, JwtSvidError>> {
        let (reply_tx, token_rx) = oneshot::channel();
        let _closed = self.command_tx.send(Command::WorkloadToken { request, audience: audience.to_owned(), reply_tx });
        async { token_rx.await.unwrap_or(Err(JwtSvidError::Stopped)) }.boxed()
    }
}

/// The main loop of the source's thread.
async fn serve(
    config: Arc<SpireConfig>,
    timing: SpireTiming,
    bundles: Arc<BundleStore>,
    mut command_rx: mpsc::UnboundedReceiver<Command>,
) {
    let agent = Arc::new(AgentClient::new(&config, timing));
    let mut tasks = JoinSet::new();
    tasks.spawn(bundles::watch_x509_bundles(Arc::clone(&agent), Arc::clone(&config), Arc::clone(&bundles)));
    tasks.spawn(bundles::watch_jwt_bundles(Arc::clone(&agent), Arc::clone(&bundles)));

    loop {
        tokio::select! {
            command = command_rx.recv() => match command {
                Some(Command::Svid(request, state)) => {
                    let watcher = svids::SvidWatcher::new(&agent, &config, &bundles, request, state);
                    tasks.spawn(watcher.run());
                }
                Some(Command::OwnToken(audience, reply_tx)) => {
                    let agent = Arc::clone(&agent);
                    let config = Arc::clone(&config);
                    tasks.spawn(async move { drop(reply_tx.send(token::fetch_own(&agent, &config, &audience).await)) });
                }
                Some(Command::WorkloadToken { request, audience, reply_tx }) => {
                    let agent = Arc::clone(&agent);
                    let config = Arc::clone(&config);
                    tasks.spawn(async move {
                        let result = token::fetch_for_workload(&agent, &config, &request, &audience).await;
                        drop(reply_tx.send(result));
                    });
                }
                None => return,
            },
            // Tasks normally finish when their endpoint is removed.
            Some(result) = tasks.join_next() => if let Err(error) = result {
                tracing::error!(%error, "a SPIRE task failed, so SVIDs or roots are no longer renewed; restart the supervisor");
            },
        }
    }
}
