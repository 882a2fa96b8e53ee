//! Requests for delivery to a Unix socket. The webhook and the reconciler validate them alike.
//! See `docs/reference/sockets.md`.

pub mod policy;

use std::path::Path;

use nova_proto::ids::PodUid;
use nova_proto::uds::{self, UdsRejectReason, Volume};

use crate::rejection::ValidationError;

/// Returns the file name in `request`, if a pod with these volumes can serve on it. Errors name `field` as the source of
/// the request, and suggest the CSI driver `driver`.
pub(crate) fn socket_file(
    field: &str,
    request: &str,
    volumes: &[Volume],
    driver: &str,
) -> Result<String, ValidationError> {
    // Only the length of the UID matters.
    let uid = PodUid::new("0".repeat(uds::UID_LEN)).ok();
    uds::resolve(Path::new(uds::ROOT), uid.as_ref(), volumes, request)
        .and_then(|_| parse_file(request))
        .map_err(|reason| ValidationError::for_request(field, request, reason, driver))
}

/// Returns the file name in `request`, if it is also valid as the `target_unix` of a port.
fn parse_file(request: &str) -> Result<String, UdsRejectReason> {
    let request = uds::check_request(request)?;
    nova_model::parse_socket_file(request.file.as_str()).map_err(|_| UdsRejectReason::BadFile)
}
