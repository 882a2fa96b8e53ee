//! The changes to records, images, profiles and volumes. All of these functions block.

mod images;
mod lock;
pub(crate) mod profiles;
pub(crate) mod records;
pub(crate) mod shares;
mod volumes;

use nova_local::home::Home;
use nova_local_api::{Error, ErrorCode, Request};
use serde_json::{Value, json};

pub(crate) use self::lock::StateLock;

/// Serves a call that [needs no daemon](Request::needs_daemon), whether or not one is running.
pub(crate) fn serve(home: &Home, request: Request) -> Result<Value, Error> {
    match request {
        Request::RemoveImage(call) => Ok(json!(images::remove(home, call)?)),
        Request::PruneImages(call) => Ok(json!(images::prune(home, call)?)),
        Request::ApproveProfile(call) => Ok(json!(profiles::approve(home, call)?)),
        Request::RemoveProfile(call) => Ok(json!(profiles::remove(home, call)?)),
        Request::RemoveRecordings(call) => Ok(json!(profiles::remove_recordings(home, call)?)),
        Request::CreateVolume(call) => Ok(json!(volumes::create(home, call)?)),
        Request::RemoveVolume(call) => Ok(json!(volumes::remove(home, call)?)),
        Request::DistrustPath(call) => Ok(json!(shares::distrust(home, call)?)),
        _ => Err(Error::new(ErrorCode::Unavailable, "the node is not running")),
    }
}
