//! The messages of AWS STS's [`AssumeRoleWithWebIdentity`], which MinIO and Ceph also implement.
//!
//! [`AssumeRoleWithWebIdentity`]: https://docs.aws.amazon.com/STS/latest/APIReference/API_AssumeRoleWithWebIdentity.html

use std::time::SystemTime;

use http::StatusCode;
use nova_proto::ids::WorkloadKey;
use roxmltree::{Document, Node, ParsingOptions};

use super::{ErrorResponse, Token, TokenError};
use crate::credentials::{CredentialValue, Redactor};

/// The API's limit for `RoleSessionName`.
const MAX_SESSION_NAME_LEN: usize = 64;
/// A response has about 60 nodes. The parser is recursive, so this also bounds its use of the stack.
const MAX_NODES: u32 = 256;
/// A bound on attributes, each of which has an `=`. The parser compares every pair of them.
const MAX_EQUALS_SIGNS: usize = 256;

/// The error codes of the action, and the common ones that apply to it.
const ERROR_CODES: [&str; 13] = [
    "AccessDenied",
    "ExpiredToken",
    "ExpiredTokenException",
    "IDPCommunicationError",
    "IDPRejectedClaim",
    "InternalFailure",
    "InvalidIdentityToken",
    "InvalidParameterValue",
    "MissingParameter",
    "RegionDisabledException",
    "ServiceUnavailable",
    "Throttling",
    "ValidationError",
];

/// Parses the response to `AssumeRoleWithWebIdentity`, which arrived at `now`.
///
/// # Errors
/// Fails unless the status is 2xx and `body` has unexpired keys with a session token.
pub fn parse_sts_response(
    status: StatusCode,
    body: &[u8],
    redactor: Redactor<'_>,
    now: SystemTime,
) -> Result<Token, TokenError> {
    let document = parse_xml(body);
    if !status.is_success() {
        let response = document.as_ref().and_then(parse_error).unwrap_or_default();
        return Err(TokenError::from_response(status, &response, &ERROR_CODES, redactor));
    }

    let document = document.ok_or(TokenError::MalformedKeys)?;
    let credentials = find(document.root(), "Credentials").ok_or(TokenError::MalformedKeys)?;
    let field = |name| text_of(credentials, name).ok_or(TokenError::MalformedKeys);

    let expiration = humantime::parse_rfc3339(field("Expiration")?).map_err(|_| TokenError::MalformedKeys)?;
    let keys = CredentialValue::from_session(field("AccessKeyId")?, field("SecretAccessKey")?, field("SessionToken")?);

    let keys = keys.map_err(|_| TokenError::MalformedKeys)?;
    Token::from_value(keys, expiration.duration_since(now).unwrap_or_default())
}

/// Returns the `RoleSessionName`, by which AWS's logs show the caller. A name is a DNS label, so it needs no escaping.
pub(super) fn session_name(workload: &WorkloadKey) -> String {
    let mut name = format!("{}.{}", workload.name, workload.tenant);
    name.truncate(MAX_SESSION_NAME_LEN);
    name
}

/// Parses a document that has no DTD, and so cannot expand entities. Discards the error, which may quote the input.
fn parse_xml(body: &[u8]) -> Option<Document<'_>> {
    if memchr::memchr_iter(b'=', body).count() > MAX_EQUALS_SIGNS {
        return None;
    }

    let options = ParsingOptions { allow_dtd: false, nodes_limit: MAX_NODES, ..ParsingOptions::default() };
    Document::parse_with_options(str::from_utf8(body).ok()?, options).ok()
}

fn parse_error(document: &Document<'_>) -> Option<ErrorResponse> {
    let error = find(document.root(), "Error")?;
    let field = |name| text_of(error, name).unwrap_or_default().to_owned();
    Some(ErrorResponse { code: field("Code"), description: field("Message") })
}

/// Returns the first element called `name` below `parent`, in any namespace.
fn find<'a, 'input>(parent: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    parent.descendants().find(|node| node.tag_name().name() == name)
}

/// Returns the text of the element `name`, unless it has other content that would split the text.
fn text_of<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let element = find(parent, name).filter(|element| element.children().count() == 1)?;
    element.text().map(str::trim)
}
