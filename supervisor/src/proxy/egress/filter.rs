//! Enforces a permit's limits on what a request may carry: the rule options `get_body` and `app_credentials`.

use http::Method;
use nova_audit::{DetailCode, Reason};
use nova_engine::data::{AppCredentials, CredentialForm, EgressTarget};
use nova_engine::input::FilteredContent;

use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::body::InboundBody;
use crate::credentials::{CredentialFilter, CredentialLocation};
use crate::protocol::message::RequestParts;

const GET_BODY_MESSAGE: &str = "a GET or HEAD request to this host cannot have a body; for nova run, grant the request \
    with --allow instead of a preset; otherwise remove `get_body: deny` from the rule";
const APP_CREDENTIAL_REMEDY: &str = "send only the secret's placeholder; to accept other credentials, append \
    ,app_credentials=allow to --secret, or set `app_credentials: allow` in the rule";

/// The reason why a rule does not apply to a request that it matches.
pub(super) enum Refusal {
    GetBody,
    AppCredential(CredentialLocation),
}

/// Checks a request against the filters of the rule that has granted `permit`.
pub(super) fn check(permit: &Permit, head: &impl RequestParts, body: &InboundBody) -> Result<(), Refusal> {
    if denies_get_body(permit) && matches!(*head.method(), Method::GET | Method::HEAD) && !body.is_end_stream() {
        return Err(Refusal::GetBody);
    }

    if permit.app_credentials() != AppCredentials::Deny {
        return Ok(());
    }

    let declared = declared_forms(permit);
    match credential_filter(permit, &declared).find(&head.to_parts()) {
        Some(location) => Err(Refusal::AppCredential(location)),
        None => Ok(()),
    }
}

/// Removes what must not be forwarded from a final request head, before injection.
pub(super) fn remove(permit: &Permit, head: &mut impl RequestParts, record: &mut Record) -> Result<(), Reason> {
    if permit.app_credentials().is_allow() {
        return Ok(());
    }

    let declared = declared_forms(permit);
    let filter = credential_filter(permit, &declared);

    let has_credential = permit.app_credentials() == AppCredentials::Remove && filter.find(&head.to_parts()).is_some();
    if head.edit_parts(|head| filter.remove(head)).map_err(|_| Reason::BadPath)? {
        record.set_detail(if has_credential { DetailCode::AppCredentialsRemoved } else { DetailCode::CookiesRemoved });
    }

    Ok(())
}

impl Refusal {
    pub(super) fn content(&self) -> FilteredContent {
        match self {
            Self::GetBody => FilteredContent::GetBody,
            Self::AppCredential(_) => FilteredContent::AppCredential,
        }
    }

    pub(super) fn reason(&self) -> Reason {
        match self {
            Self::GetBody => Reason::GetBody,
            Self::AppCredential(_) => Reason::AppCredential,
        }
    }

    /// Tells the client what to change, once no other rule has allowed the request.
    pub(super) fn write_to(&self, record: &mut Record) {
        let Self::AppCredential(location) = self else { return record.set_fault(GET_BODY_MESSAGE.to_owned()) };

        if *location == CredentialLocation::BasicUser {
            record.set_detail(DetailCode::BasicUser);
        }
        record.set_fault(format!("the request has the app's own credential in {location}; {APP_CREDENTIAL_REMEDY}"));
    }
}

fn denies_get_body(permit: &Permit) -> bool {
    matches!(permit.target(), Some(EgressTarget::External { deny_get_body: true, .. }))
}

fn credential_filter<'a>(permit: &'a Permit, declared: &'a [&'a CredentialForm]) -> CredentialFilter<'a> {
    CredentialFilter { declared, injected: permit.injected_form() }
}

/// Returns the forms of the granting rule's own credentials. They show where the host reads one.
fn declared_forms(permit: &Permit) -> Vec<&CredentialForm> {
    let stored = permit.credentials().iter().map(|granted| &granted.form);
    stored.chain(permit.token().map(|token| &token.form)).collect()
}
