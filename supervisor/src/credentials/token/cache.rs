//! Holds one token for each workload and credential, which all threads share.
//!
//! ```text
//! received            half of its lifetime                          shortly before its expiry
//!    |------ used ------|-- used, and a request starts the renewal --|-- requests wait for a new token -->
//! ```
//!
//! A token that the API rejects is renewed earlier. The next request starts that renewal too, so that every fetch has
//! a current permit.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nova_engine::data::TokenSource;
use nova_engine::engine::CaCertificates;
use nova_model::Ceiling;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::ids::SpiffeId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Token, TokenError};
use crate::credentials::Credential;
use crate::endpoint::EndpointSpec;
use crate::endpoint::table::EndpointTable;
use crate::policy::active::PolicyCell;
use crate::sync::lock;

/// Bounds of the delay after a failed fetch. A workload cannot make the supervisor try more often.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The minimum time from one fetch to another that a rejection causes. A workload can provoke rejections at will.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// How long requests wait for the replacement of a rejected token, so that an app's retry succeeds. It is short because
/// the old token may still be good for other requests.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(2);
/// A token is not sent in the last tenth of its lifetime, up to this long, so that it does not expire in transit.
const MAX_EXPIRY_MARGIN: Duration = Duration::from_secs(30);
/// How long a failure is reported if no request causes another attempt.
const FAILURE_RETENTION: Duration = Duration::from_mins(10);
const EVICTION_INTERVAL: Duration = Duration::from_secs(5);

/// The tokens of a node's workloads.
#[derive(Default)]
pub(crate) struct TokenCache(Mutex<BTreeMap<CacheKey, Arc<TokenEntry>>>);

/// Everything in a bundle that determines how a token is obtained. A token is used only under the same terms.
#[derive(Clone, PartialEq)]
pub(crate) struct TokenTerms {
    pub(crate) source: Arc<TokenSource>,
    /// The certificates of the endpoint's `ca`.
    pub(crate) ca: Option<CaCertificates>,
    pub(crate) ceilings: Option<Arc<[Ceiling]>>,
}

/// One credential of one workload.
pub(crate) struct TokenEntry {
    key: CacheKey,
    terms: TokenTerms,
    state: watch::Sender<EntryState>,
}

/// The only fetch in progress for an entry. Dropping it wakes the requests that wait.
pub(crate) struct PendingFetch {
    entry: Arc<TokenEntry>,
    result: Option<Result<Token, TokenError>>,
}

/// A reference to the token in a request, with which its rejection is reported.
pub(crate) struct SentToken {
    entry: Arc<TokenEntry>,
    version: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    workload: SpiffeId,
    name: String,
}

struct EntryState {
    token: Option<Arc<Credential>>,
    usable_until: Instant,
    /// The result of the last fetch, if it failed.
    error: Option<TokenError>,
    /// Whether the API has rejected the token since the last fetch.
    is_rejected: bool,
    is_fetching: bool,
    /// The start of the fetch in progress, or else the end of the last one.
    last_fetch: Instant,
    next_fetch: Instant,
    retry_delay: Duration,
}

impl TokenCache {
    /// Returns the entry for the credential `name` of `workload`, replacing one with other terms.
    pub(crate) fn entry(&self, workload: &SpiffeId, name: &str, terms: &TokenTerms) -> Arc<TokenEntry> {
        let key = CacheKey { workload: workload.clone(), name: name.to_owned() };
        let mut entries = lock(&self.0);
        if let Some(entry) = entries.get(&key)
            && entry.terms == *terms
        {
            return Arc::clone(entry);
        }

        let state = watch::Sender::new(EntryState::new(Instant::now()));
        let entry = Arc::new(TokenEntry { key: key.clone(), terms: terms.clone(), state });
        entries.insert(key, Arc::clone(&entry));
        entry
    }

    /// Returns all tokens in memory.
    pub(crate) fn cached(&self) -> Vec<Arc<Credential>> {
        lock(&self.0).values().filter_map(|entry| entry.state.borrow().token.clone()).collect()
    }

    /// Returns a warning for each entry whose last fetch failed.
    pub(crate) fn warnings(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (CacheKey { workload, name }, entry) in lock(&self.0).iter() {
            if let Some(error) = &entry.state.borrow().error {
                let error = error.operator_message();
                let message = format!("credential {name} of {workload}: failed to get a token: {error}");
                problems.push(Problem::new(ProblemCode::CredentialInvalid, message));
            }
        }
        problems
    }

    /// Erases the tokens that have expired, or that no endpoint can use any more. Runs until dropped.
    pub(crate) async fn run_eviction(&self, endpoints: &EndpointTable, policy: &PolicyCell) {
        loop {
            tokio::time::sleep(EVICTION_INTERVAL).await;
            if lock(&self.0).is_empty() {
                continue;
            }

            let now = Instant::now();
            let pods: Vec<_> = endpoints.load().iter().map(|endpoint| endpoint.spec()).collect();
            lock(&self.0).retain(|key, entry| {
                let is_listed = pods.iter().any(|pod| key.is_listed_by(pod));
                is_listed && entry.is_declared_by(policy) && !entry.state.borrow().is_obsolete(now)
            });
        }
    }
}

impl TokenEntry {
    /// Starts a fetch if one is due and none is in progress. The caller must perform it.
    pub(crate) fn start_fetch(self: &Arc<Self>) -> Option<PendingFetch> {
        let is_due = self.state.send_if_modified(|state| {
            let is_due = !state.is_fetching && Instant::now() >= state.next_fetch;
            if is_due {
                state.is_fetching = true;
                state.last_fetch = Instant::now();
            }
            is_due
        });

        is_due.then(|| PendingFetch { entry: Arc::clone(self), result: None })
    }

    /// Returns the token. Waits for the fetch in progress if there is no usable one, and briefly if it was rejected.
    pub(crate) async fn token(&self) -> Result<Arc<Credential>, TokenError> {
        let mut state = self.state.subscribe();

        let deadline = state.borrow().replacement_deadline();
        if let Some(deadline) = deadline {
            let _timed_out = tokio::time::timeout_at(deadline, state.wait_for(|state| !state.is_fetching)).await;
        }

        loop {
            if let Some(result) = state.borrow_and_update().result(Instant::now()) {
                return result;
            }
            state.changed().await.map_err(|_| TokenError::Cancelled)?;
        }
    }

    fn is_declared_by(&self, policy: &PolicyCell) -> bool {
        let Some(policy) = policy.load() else { return false };
        let declaration = policy.data().credentials.get(&self.key.name);
        declaration.is_some_and(|declaration| declaration.token.as_ref() == Some(&self.terms.source))
    }
}

impl PendingFetch {
    /// Returns the token that this fetch is to replace.
    pub(crate) fn current_token(&self) -> Option<Arc<Credential>> {
        self.entry.state.borrow().token.clone()
    }

    pub(crate) fn finish(mut self, result: Result<Token, TokenError>) {
        self.result = Some(result);
    }
}

impl Drop for PendingFetch {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or(Err(TokenError::Cancelled));
        self.entry.state.send_modify(|state| state.update(&self.entry.key, result, Instant::now()));
    }
}

impl SentToken {
    pub(crate) fn new(entry: Arc<TokenEntry>, token: &Credential) -> Self {
        Self { entry, version: token.version() }
    }

    /// Brings the token's renewal forward, unless it has been replaced. It stays in use until then.
    pub(crate) fn report_rejection(&self) {
        self.entry.state.send_modify(|state| state.mark_rejected(self.version));
    }
}

impl CacheKey {
    fn is_listed_by(&self, pod: &EndpointSpec) -> bool {
        pod.workload.spiffe_id == self.workload && pod.credentials.contains(&self.name)
    }
}

impl EntryState {
    fn new(now: Instant) -> Self {
        Self {
            token: None,
            usable_until: now,
            error: None,
            is_rejected: false,
            is_fetching: false,
            last_fetch: now,
            next_fetch: now,
            retry_delay: MIN_RETRY_DELAY,
        }
    }

    /// Returns the outcome for a request, or `None` if it must wait.
    fn result(&self, now: Instant) -> Option<Result<Arc<Credential>, TokenError>> {
        match &self.token {
            Some(token) if now < self.usable_until => Some(Ok(Arc::clone(token))),
            _ if self.is_fetching => None,
            _ => Some(Err(self.error.clone().unwrap_or(TokenError::Expired))),
        }
    }

    /// Returns the time until which a request waits for the replacement of a rejected token.
    fn replacement_deadline(&self) -> Option<Instant> {
        (self.is_rejected && self.is_fetching).then(|| self.last_fetch + REPLACEMENT_WAIT)
    }

    fn mark_rejected(&mut self, version: u64) {
        if self.token.as_ref().is_none_or(|token| token.version() != version) {
            return;
        }

        self.is_rejected = true;

        let renewal = self.last_fetch + MIN_RENEWAL_INTERVAL;
        if renewal < self.next_fetch {
            self.next_fetch = renewal;
            self.retry_delay = MIN_RENEWAL_INTERVAL;
        }
    }

    fn update(&mut self, key: &CacheKey, result: Result<Token, TokenError>, now: Instant) {
        match result {
            Ok(Token { value, lifetime }) => {
                let margin = (lifetime / 10).min(MAX_EXPIRY_MARGIN);
                *self = Self {
                    token: Some(Arc::new(Credential::new(&key.name, value, None))),
                    usable_until: now + lifetime - margin,
                    next_fetch: now + lifetime / 2,
                    ..Self::new(now)
                };
            }
            Err(error) => {
                if !self.error.as_ref().is_some_and(|previous| previous.has_same_cause(&error)) {
                    let error = error.operator_message();
                    tracing::warn!(credential = key.name, workload = %key.workload, error, "failed to get a token");
                }

                self.error = Some(error);
                self.is_rejected = false;
                self.is_fetching = false;
                self.last_fetch = now;
                self.next_fetch = now + self.retry_delay;
                self.retry_delay = (self.retry_delay * 2).min(MAX_RETRY_DELAY);
            }
        }
    }

    fn is_obsolete(&self, now: Instant) -> bool {
        let has_recent_error = self.error.is_some() && now < self.next_fetch + FAILURE_RETENTION;
        !self.is_fetching && !has_recent_error && now >= self.usable_until
    }
}
