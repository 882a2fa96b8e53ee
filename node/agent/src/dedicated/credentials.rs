//! Credentials for the supervisor of one workload, in the way of a vault's KV store, version 2. It reads what pods of its workload
//! list, and nothing else.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response, StatusCode};
use nova_daemon::files::{self, FileError};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::refusals::{self, LogThrottle};
use crate::table::EndpointTable;

/// Where a vault has them: `<tenant>/<workload>/<name>` follows.
const PREFIX: &str = "/v1/secret/data/nova/";
/// Longest value in bytes.
const MAX_CREDENTIAL_SIZE: u64 = 64 * 1024;

/// The credentials of one workload.
pub(super) struct CredentialService {
    workload: String,
    table: Arc<EndpointTable>,
    /// Files `<tenant>/<workload>/<name>`.
    dir: Option<PathBuf>,
    log_throttle: LogThrottle,
}

impl CredentialService {
    pub(super) fn new(workload: String, table: Arc<EndpointTable>, dir: Option<PathBuf>) -> Self {
        Self { workload, table, dir, log_throttle: LogThrottle::default() }
    }

    pub(super) fn handle(&self, method: &Method, path: &str) -> Response<Body> {
        let result = match path.strip_prefix(PREFIX).filter(|path| *method == Method::GET && self.may_read(path)) {
            Some(path) => self.read(path),
            None => {
                if self.log_throttle.should_log() {
                    let (workload, path) = (&self.workload, refusals::truncate_for_log(path));
                    tracing::warn!(workload, %method, path, "refused a credential: the dedicated supervisor asked for more than its own");
                }
                Err((StatusCode::FORBIDDEN, "permission denied: no pod of this workload lists it"))
            }
        };
        let (status, body) = match result {
            Ok(body) => (StatusCode::OK, body),
            Err((status, text)) => (status, json!({"errors": [text]})),
        };
        let mut response = Response::new(Body::new(body.to_string()));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }

    /// Whether a pod of the workload lists the credential. What is listed is a plain name, so the path stays in its folder.
    fn may_read(&self, path: &str) -> bool {
        let [tenant, workload, name] = path.split('/').collect::<Vec<_>>()[..] else { return false };
        let identity = format!("/t/{tenant}/w/{workload}");
        let mut pods = self.table.endpoints_for(&self.workload).into_iter();
        pods.any(|pod| pod.spiffe_id.ends_with(&identity) && pod.credentials.iter().any(|listed| listed == name))
    }

    fn read(&self, path: &str) -> Result<Value, (StatusCode, &'static str)> {
        let file =
            self.dir.as_ref().ok_or((StatusCode::NOT_FOUND, "start the agent with --credentials-dir"))?.join(path);
        let (text, version) = read_credential(&file).map_err(|error| {
            if self.log_throttle.should_log() {
                tracing::warn!(file = %file.display(), %error, "a credential cannot be handed over");
            }
            (StatusCode::NOT_FOUND, "the agent cannot read its file; the agent's log says why")
        })?;
        Ok(json!({"data": {"data": {"value": text}, "metadata": {"version": version}}}))
    }
}

/// A value, and a number that grows when it is written again.
fn read_credential(path: &Path) -> Result<(String, u64), FileError> {
    let file = files::open(path)?;
    let modified = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut text = String::from_utf8(files::read_bounded(&file, MAX_CREDENTIAL_SIZE)?).map_err(std::io::Error::other)?;
    if text.ends_with('\n') {
        text.pop();
    }
    Ok((text, u64::try_from(modified.as_millis()).unwrap_or(u64::MAX)))
}
