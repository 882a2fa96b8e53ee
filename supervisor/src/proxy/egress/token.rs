//! Fetches the tokens that permits grant.
//!
//! ```text
//! cache --due--> JWT-SVID from SPIRE --> dial the endpoint with a derived permit --> POST --> cache
//! ```

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_alloc::with_wipe_on_free;
use nova_audit::{Direction, Reason, RecordKind};
use nova_engine::data::{GrantType, TokenEndpoint, TokenSource};
use nova_identity::{IdentityRequest, IdentitySource};

use crate::audit::{AuditSink, Record};
use crate::authz::{GrantedToken, Permit};
use crate::cause::log_cause;
use crate::credentials::{
    Credential, Credentials, PendingFetch, Redactor, Token, TokenEntry, TokenError, parse_sts_response,
    parse_token_response, token_request,
};
use crate::dial::Dialer;
use crate::endpoint::Endpoint;
use crate::limits::memory::uncharged;
use crate::net::http_client::{FetchError, FetchLimits, FetchResponse, exchange};
use crate::net::stream::Stream;

/// The body has room for an access token, an ID token and a refresh token.
const LIMITS: FetchLimits = FetchLimits {
    connect_timeout: Duration::from_secs(10),
    response_timeout: Duration::from_secs(10),
    max_body_bytes: 64 * 1024,
};

/// The token client of one data-plane thread.
#[derive(Clone)]
pub(crate) struct TokenClient {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) identity: Arc<dyn IdentitySource>,
    pub(crate) dialer: Rc<Dialer>,
    pub(crate) audit: Arc<AuditSink>,
}

/// One attempt to obtain a token.
struct Fetch {
    client: TokenClient,
    caller: Arc<Endpoint>,
    /// The permit of the call that needs the token.
    permit: Permit,
    /// The name of the credential.
    name: String,
    source: Arc<TokenSource>,
}

impl TokenClient {
    /// Returns the cache entry of the token that `permit` has `granted` to `caller`, and starts a fetch if one is due.
    ///
    /// `permit` must have just been issued. An old one could fetch under terms that the policy has since withdrawn.
    pub(super) fn entry(&self, permit: &Permit, granted: &GrantedToken, caller: &Arc<Endpoint>) -> Arc<TokenEntry> {
        let GrantedToken { name, terms, .. } = granted;
        let entry = uncharged(|| self.credentials.tokens().entry(&caller.spec().workload.spiffe_id, name, terms));

        if let Some(pending) = entry.start_fetch() {
            let fetch = Fetch {
                client: self.clone(),
                caller: Arc::clone(caller),
                permit: permit.clone(),
                name: name.clone(),
                source: Arc::clone(&terms.source),
            };

            // Other requests wait for it too, so it must outlive this one.
            tokio::task::spawn_local(fetch.complete(pending));
        }

        entry
    }
}

impl Fetch {
    async fn complete(self, pending: PendingFetch) {
        let current = pending.current_token();

        // The buffers of hyper, rustls and the parsers hold the JWT-SVID and the token.
        let mut fetching = Box::pin(self.run(current.as_deref()));
        let result = poll_fn(|cx| with_wipe_on_free(|| fetching.as_mut().poll(cx))).await;

        pending.finish(result);
    }

    async fn run(&self, current: Option<&Credential>) -> Result<Token, TokenError> {
        let pod = IdentityRequest::for_endpoint(&self.caller.spec());
        let svid = self.client.identity.fetch_workload_token(pod, &self.source.audience).await?;
        let Some(endpoint) = &self.source.endpoint else { return Token::from_svid(&svid, SystemTime::now()) };

        let record = self.open_record(endpoint);
        let decision_id = record.decision_id().to_owned();
        let response = self.post(endpoint, &svid.token, record).await;

        let response = response.map_err(|reason| TokenError::Endpoint { reason, decision_id })?;
        let redactor = Redactor { assertion: &svid.token, current };
        match endpoint.grant {
            GrantType::WebIdentity => parse_sts_response(response.status, &response.body, redactor, SystemTime::now()),
            _ => parse_token_response(response.status, &response.body, redactor),
        }
    }

    fn open_record(&self, endpoint: &TokenEndpoint) -> Record {
        let mut record = Record::open(&self.client.audit, RecordKind::Request, Direction::Egress, &self.caller.spec());
        record.set_dest(endpoint.host.as_str(), endpoint.port);
        record.set_request("POST", &endpoint.path);
        record.set_token_request(&self.name);
        record
    }

    async fn post(
        &self,
        endpoint: &TokenEndpoint,
        assertion: &str,
        mut record: Record,
    ) -> Result<FetchResponse, Reason> {
        let Ok(request) = token_request(endpoint, &self.caller.spec().workload.key(), assertion) else {
            record.deny(Reason::BadPath);
            return Err(Reason::BadPath);
        };

        let stream = self.connect(&mut record).await.inspect_err(|reason| record.fail(*reason))?;
        let mut record = record.into_sent();
        record.mark_injected(&self.name);

        let response = exchange(stream, request, LIMITS).await.map_err(failure_reason);
        let response = response.inspect_err(|reason| record.fail(*reason))?;

        record.set_status(response.status.as_u16());
        record.set_close_reason(Reason::Done);
        Ok(response)
    }

    async fn connect(&self, record: &mut Record) -> Result<Stream, Reason> {
        let permit = self.permit.for_token_endpoint().ok_or(Reason::NoGrant)?;
        let connecting = self.client.dialer.connect_upstream(&permit, &self.caller, record);
        tokio::time::timeout(LIMITS.connect_timeout, connecting).await.unwrap_or(Err(Reason::UpstreamTimeout))
    }
}

fn failure_reason(error: FetchError) -> Reason {
    log_cause!(&error, "token request failed");
    match error {
        FetchError::TimedOut => Reason::UpstreamTimeout,
        FetchError::TooLarge(_) => Reason::UpstreamMalformed,
        FetchError::Unreachable(_) | FetchError::Ca(_) | FetchError::ClientCertificate(_) => Reason::UpstreamClosed,
    }
}
