//! The SPIRE identity source: SVIDs of this node's workloads and the roots of their trust domain, pushed by SPIRE's agent.
//!
//! ```text
//! SPIRE's agent, admin socket --- one connection ---> bundles   roots and token keys of our trust domain, roots of others
//!                                                 \-> svids     one stream for each endpoint, as long as it is followed
//! ```
//! Everything runs on a thread whose memory is wiped when it is freed: keys come through the buffers of the gRPC library. While the agent
//! is away, what it said last stays in force: SVIDs and roots until their own end.

mod agent;
mod bundles;
mod selectors;
mod svids;
mod token;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::config::value::{InvalidValueError, ParseResult, text};
use nova_daemon::config::{Section, value};
use nova_daemon::secrets;
use nova_proto::ids::SpiffeId;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use toml::de::DeValue;
use zeroize::Zeroizing;

use self::agent::AgentClient;
use self::bundles::BundleStore;
pub use self::selectors::Template as SelectorTemplate;
use super::read_trust_domain;
use crate::identity::{
    IdentityError, IdentityRequest, IdentitySource, Subscription, SvidState, TokenKeys, TrustBundles, TrustDomain,
};

/// Where SPIRE's agent is, and how it knows our workloads.
#[derive(Debug, Clone)]
pub struct SpireConfig {
    /// The agent's admin socket.
    pub socket: PathBuf,
    /// The user that must serve it, unless it is root.
    pub agent_uid: u32,
    /// The trust domain of the node's workloads.
    pub trust_domain: String,
    /// By which selectors the agent knows a workload.
    pub selectors: Vec<SelectorTemplate>,
    /// The ID that the supervisor itself must have to get a token; `None`: any that is no workload's.
    pub supervisor_id: Option<SpiffeId>,
}

/// Time spans of the source; the defaults are what operators get.
#[derive(Debug, Clone, Copy)]
pub struct SpireTiming {
    /// First pause after a call that failed.
    pub min_backoff: Duration,
    /// Longest pause.
    pub max_backoff: Duration,
    /// How long an agent may have no SVID for a workload that has one before it is believed: it may have started a moment ago, or be
    /// signing the next one.
    pub withdrawal_grace: Duration,
    /// How often bundles are asked for anew: a stream goes on naming trust domains that are gone.
    pub reopen_interval: Duration,
    /// How long the agent may take for a first answer before the next call begins.
    pub permit_hold: Duration,
    /// How long it may say nothing at all before it is asked anew. Signing an SVID takes one question to its server.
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

/// SPIRE's agent as identity source.
pub struct SpireSource {
    config: Arc<SpireConfig>,
    timing: SpireTiming,
    bundles: Arc<BundleStore>,
    /// Whose SVIDs to follow from now on.
    command_tx: mpsc::UnboundedSender<Command>,
    command_rx: Mutex<Option<mpsc::UnboundedReceiver<Command>>>,
}

/// Something that the thread of the source is asked to do.
enum Command {
    Svid(IdentityRequest, watch::Sender<SvidState>),
    Token(String, oneshot::Sender<Result<Zeroizing<String>, String>>),
}

impl SpireConfig {
    pub(super) fn read(section: &mut Section<'_>) -> Option<Self> {
        let remedy = "write the agent's admin_socket_path, such as \"/run/spire/agent/private/admin.sock\"";
        let socket = section.file("socket", remedy).and_then(|path| section.check_socket_path("socket", path));
        let agent_uid = section.optional("agent_uid", value::id(0..=u32::MAX - 1)).unwrap_or(0);
        let trust_domain = read_trust_domain(section);
        let mut selectors = section.list("selectors", SelectorTemplate::parse);
        if selectors.is_empty() {
            selectors.push(SelectorTemplate::default());
        }
        let supervisor_id = section.optional("supervisor_id", parse_spiffe_id);
        Some(Self { socket: socket?, agent_uid, trust_domain: trust_domain?, selectors, supervisor_id })
    }
}

impl SpireSource {
    /// A source that asks the agent once it is followed, so that the node starts without it too.
    ///
    /// # Errors
    /// When the trust domain is none.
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
        // Fails only when the source is not followed any more, as at the end of the process.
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
            let (config, timing, bundles) = (Arc::clone(&self.config), self.timing, Arc::clone(&self.bundles));
            let work = move || serve(config, timing, bundles, command_rx);
            if let Err(error) = secrets::run("spire", work).await {
                tracing::error!(%error, "the identity source has ended: SVIDs are not renewed; restart the supervisor");
            }
        };
        task.boxed()
    }

    fn warnings(&self) -> Vec<String> {
        self.bundles.warnings()
    }

    fn readiness_error(&self) -> Option<String> {
        self.bundles.readiness_error()
    }

    fn roots_age(&self) -> Duration {
        self.bundles.age()
    }

    fn token_keys(&self) -> Option<TokenKeys> {
        Some(TokenKeys::Pushed(self.bundles.token_keys()))
    }

    fn fetch_own_token(&self, audience: &str) -> BoxFuture<'_, Result<Zeroizing<String>, String>> {
        let (reply_tx, token_rx) = oneshot::channel();
        let _closed = self.command_tx.send(Command::Token(audience.to_owned(), reply_tx));
        async {
            token_rx.await.unwrap_or_else(|_| Err("the identity source has ended; restart the supervisor".to_owned()))
        }
        .boxed()
    }
}

fn parse_spiffe_id(value: &DeValue<'_>) -> ParseResult<SpiffeId> {
    let remedy = "write the ID of the supervisor's own entry, such as \"spiffe://prod.example/nova/supervisor\"";
    SpiffeId::new(text(value)?).map_err(|error| InvalidValueError::new(error.to_string(), remedy))
}

/// The work of the source's thread, for ever.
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
                Some(Command::Token(audience, reply_tx)) => {
                    let (agent, config) = (Arc::clone(&agent), Arc::clone(&config));
                    tasks.spawn(async move { drop(reply_tx.send(token::fetch(&agent, &config, &audience).await)) });
                }
                None => return,
            },
            // Most ended with their endpoint.
            Some(result) = tasks.join_next() => if let Err(error) = result {
                tracing::error!(%error, "SVIDs or roots are not renewed any more; restart the supervisor");
            },
        }
    }
}
