//! Follows the SVID of one endpoint.
//!
//! Each message of the agent holds every SVID that the endpoint's selectors give; none: nobody has registered the workload yet, or not any
//! more, or its next SVID is not signed yet. The one whose ID the endpoint declares counts, and no other ever does.

use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::causes;
use nova_proto::delegated_identity::{Selector, SubscribeToX509sviDsResponse, X509SvidWithKey};
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;
use zeroize::Zeroizing;

use super::SpireConfig;
use super::agent::{Agent, Svids, explain};
use super::bundles::{Bundles, Federation};
use super::selectors::shown;
use crate::identity::{IdentityError, IdentityRequest, RootSet, Svid, SvidState, TrustBundles};

/// How many of the IDs that are registered for an endpoint's selectors a message names.
const NAMED: usize = 3;

/// What follows the SVID of one endpoint.
pub(super) struct Follower {
    agent: Arc<Agent>,
    config: Arc<SpireConfig>,
    who: IdentityRequest,
    selectors: Vec<Selector>,
    trusted: watch::Receiver<Arc<TrustBundles>>,
    federation: Federation,
    state: watch::Sender<SvidState>,
    /// Whether there was a good SVID: to have none after it means that somebody took it back.
    had_one: bool,
    withdrawal: Option<Withdrawal>,
}

/// A message without the current SVID. It takes effect at its deadline unless a usable SVID arrives first, whatever
/// happens to the connection in the meantime.
struct Withdrawal {
    message: SubscribeToX509sviDsResponse,
    deadline: Instant,
}

/// Why a stream of messages is over.
enum Over {
    /// The agent ended it, or is gone.
    Lost(Status),
    /// The SVID could not be used with these bundles. It may be good later: when our own roots change, or its time comes.
    Refused(Arc<TrustBundles>),
}

impl Follower {
    pub(super) fn new(
        agent: &Arc<Agent>,
        config: &Arc<SpireConfig>,
        bundles: &Arc<Bundles>,
        who: IdentityRequest,
        state: watch::Sender<SvidState>,
    ) -> Self {
        Self {
            agent: Arc::clone(agent),
            config: Arc::clone(config),
            selectors: config.selectors.iter().map(|template| template.of(&who)).collect(),
            who,
            trusted: bundles.trusted(),
            federation: bundles.federation(),
            state,
            had_one: false,
            withdrawal: None,
        }
    }

    /// Runs until nobody follows the SVID any more.
    pub(super) async fn run(mut self) {
        let state = self.state.clone();
        tokio::select! {
            () = state.closed() => {}
            () = self.follow() => {}
        }
    }

    async fn follow(&mut self) {
        let (agent, selectors, mut trusted) = (Arc::clone(&self.agent), self.selectors.clone(), self.trusted.clone());
        let mut backoff = agent.backoff();
        loop {
            // Without roots no SVID can be checked.
            if !self.wait(async { trusted.wait_for(|trusted| !trusted.own().is_empty()).await.is_ok() }).await {
                return;
            }
            let over = match self.wait(agent.svids(&selectors)).await {
                Ok(messages) => self.take_all(messages).await,
                Err(status) => Over::Lost(status),
            };
            if let Over::Lost(status) = &over {
                self.tell_loss(status);
            }
            let pause = async {
                match over {
                    Over::Lost(_) => backoff.pause().await,
                    Over::Refused(before) => tokio::select! {
                        () = backoff.pause() => {}
                        () = other_roots(&mut trusted, &before) => {}
                    },
                }
            };
            self.wait(pause).await;
        }
    }

    /// Applies the messages of a stream. A withdrawal waits for `settle`, or until a second call confirms it.
    ///
    /// The agent omits an SVID while it signs a replacement, as when a CA is tainted or an entry is recreated. A new call
    /// then blocks until signing is done, whereas it returns at once if there is no entry.
    async fn take_all(&mut self, mut messages: Svids) -> Over {
        let (agent, selectors) = (Arc::clone(&self.agent), self.selectors.clone());
        // An agent that has just started may not know all of its entries yet, so it cannot confirm anything.
        let mut is_synced = false;
        loop {
            let needs_confirmation = is_synced && self.withdrawal.is_some();
            let next = async {
                tokio::select! {
                    // If the stream has ended, the second call may have reached a restarted agent.
                    biased;
                    message = messages.next() => Ok((message?, false)),
                    Ok(second) = agent.svids(&selectors), if needs_confirmation => {
                        messages = second;
                        Ok((messages.next().await?, true))
                    }
                }
            };
            let (message, is_confirmed) = match self.wait(next).await {
                Ok(next) => next,
                Err(status) => return Over::Lost(status),
            };
            if self.is_taken_back(&message) && !is_confirmed {
                let deadline = self.withdrawal.take().map(|earlier| earlier.deadline);
                let deadline = deadline.unwrap_or_else(|| Instant::now() + agent.timing.settle);
                self.withdrawal = Some(Withdrawal { message, deadline });
            } else if let Some(trusted) = self.apply(message) {
                return Over::Refused(trusted);
            } else {
                is_synced = true;
            }
            // An agent that changes its mind all the time must not keep this thread and the log busy.
            self.wait(sleep(agent.timing.turn)).await;
        }
    }

    /// Awaits `future`, and applies a pending withdrawal if its deadline passes first.
    async fn wait<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        if let Some(Withdrawal { deadline, .. }) = self.withdrawal {
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {}
                output = &mut future => return output,
            }
        }
        if let Some(Withdrawal { message, .. }) = self.withdrawal.take() {
            self.apply(message);
        }
        future.await
    }

    /// Publishes the state that `message` implies. If its SVID is unusable, returns the bundles that rejected it.
    fn apply(&mut self, message: SubscribeToX509sviDsResponse) -> Option<Arc<TrustBundles>> {
        self.federation.set(&message.federates_with);
        let trusted = Arc::clone(&self.trusted.borrow());
        let now = judge(&self.who, &self.selectors, message, trusted.own());
        let is_refused = matches!(now, Judged::Refused(_));
        if !is_refused {
            self.withdrawal = None;
        }
        self.tell(now);
        is_refused.then_some(trusted)
    }

    /// Whether there is an SVID, and none in this message.
    fn is_taken_back(&self, message: &SubscribeToX509sviDsResponse) -> bool {
        let has_one = matches!(*self.state.borrow(), SvidState::Ready { .. });
        has_one && !message.x509_svids.iter().any(|svid| is_for(&self.who, svid))
    }

    fn tell(&mut self, now: Judged) {
        let before = self.state.borrow().clone();
        let now = match (now, &before) {
            (Judged::Good(svid), _) => SvidState::Ready { svid, refused: None },
            (Judged::None(why), _) if self.had_one => SvidState::Revoked(why),
            (Judged::None(why), _) => SvidState::Pending(why),
            (Judged::Refused(why), SvidState::Ready { svid, .. }) if !svid.is_expired(SystemTime::now()) => {
                SvidState::Ready { svid: svid.clone(), refused: Some(why) }
            }
            (Judged::Refused(why), _) => SvidState::Pending(why),
        };
        self.had_one |= matches!(now, SvidState::Ready { .. });
        if now.is_news_after(&before) {
            self.state.send_replace(now);
        }
    }

    /// A good SVID serves on while the agent is away, and nobody has to be told.
    fn tell_loss(&self, status: &Status) {
        let now = SvidState::Pending(explain(status, &self.config));
        self.state.send_if_modified(|state| {
            let is_news = matches!(state, SvidState::Asked | SvidState::Pending(_)) && now.is_news_after(state);
            if is_news {
                *state = now;
            }
            is_news
        });
    }
}

/// Resolves when the roots of our own trust domain are others than `before`.
async fn other_roots(trusted: &mut watch::Receiver<Arc<TrustBundles>>, before: &TrustBundles) {
    let is_other = |now: &Arc<TrustBundles>| now.own().fingerprint() != before.own().fingerprint();
    // Fails only when the source has ended, and the next wait for roots with it.
    let _ended = trusted.wait_for(is_other).await.is_err();
}

/// What a message means for one workload.
#[derive(Debug)]
enum Judged {
    Good(Svid),
    /// It has no SVID.
    None(String),
    /// It has one that cannot be used.
    Refused(String),
}

fn judge(
    who: &IdentityRequest,
    selectors: &[Selector],
    message: SubscribeToX509sviDsResponse,
    own: &RootSet,
) -> Judged {
    // Whatever is not used is wiped with the thread's memory.
    let (mut mine, others): (Vec<_>, Vec<_>) = message.x509_svids.into_iter().partition(|svid| is_for(who, svid));
    if mine.is_empty() {
        let registered: Vec<String> = others.iter().filter_map(id).collect();
        return Judged::None(missing(who, selectors, &registered));
    }
    // An ID may be registered twice. The one that lasts longest is tried first.
    mine.sort_by_key(|svid| std::cmp::Reverse(svid.x509_svid.as_ref().map(|svid| svid.expires_at)));
    let mut problem = None;
    for svid in mine {
        match load(who, svid, own) {
            Ok(svid) => return Judged::Good(svid),
            Err(error) => drop(problem.get_or_insert(error)),
        }
    }
    Judged::Refused(problem.map(|error| causes::on_one_line(&error)).unwrap_or_default())
}

fn missing(who: &IdentityRequest, selectors: &[Selector], registered: &[String]) -> String {
    let (id, selectors) = (&who.spiffe_id, shown(selectors));
    if registered.is_empty() {
        return format!("SPIRE has no entry for {selectors} on this node; create one with the SPIFFE ID {id}");
    }
    let more = match registered.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = registered.iter().take(NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    format!("SPIRE's entries for {selectors} are for {named}{more}; create one for {id}, or correct the endpoint")
}

fn load(who: &IdentityRequest, svid: X509SvidWithKey, own: &RootSet) -> Result<Svid, IdentityError> {
    let key = Zeroizing::new(svid.x509_svid_key);
    let chain = svid.x509_svid.map(|svid| svid.cert_chain).unwrap_or_default();
    let chain = chain.into_iter().map(CertificateDer::from).collect();
    Svid::load("the SVID from SPIRE", chain, &key, &who.spiffe_id, own)
}

/// Whether the agent says that it is this workload's.
fn is_for(who: &IdentityRequest, svid: &X509SvidWithKey) -> bool {
    id(svid).as_deref() == Some(who.spiffe_id.as_str())
}

fn id(svid: &X509SvidWithKey) -> Option<String> {
    let id = svid.x509_svid.as_ref()?.id.as_ref()?;
    Some(format!("spiffe://{}{}", id.trust_domain, id.path))
}
