//! Serves credentials to a dedicated supervisor through the Vault KV v2 API, restricted to those that the workload's
//! pods list.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response, StatusCode};
use nova_daemon::files::{self, FileError};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::log_throttle::{LogThrottle, truncate_for_log};
use crate::table::EndpointTable;

/// Request path prefix, followed by `<tenant>/<workload>/<name>`.
const PREFIX: &str = "/v1/secret/data/nova/";
/// Maximum size of a credential, in bytes.
const MAX_CREDENTIAL_SIZE: u64 = 64 * 1024;

/// The credential API for one workload.
pub(super) struct CredentialService {
    workload: String,
    table: Arc<EndpointTable>,
    /// Directory of `<tenant>/<workload>/<name>` files.
    dir: Option<PathBuf>,
    log_throttle: LogThrottle,
}

impl CredentialService {
    pub(super) fn new(workload: String, table: Arc<EndpointTable>, dir: Option<PathBuf>) -> Self {
        Self { workload, table, dir, log_throttle: LogThrottle::default() }
    }

    pub(super) fn handle(&self, method: &Method, path: &str) -> Response<Body> {
        let result = match path.strip_prefix(PREFIX) {
            Some(path) if *method == Method::GET && self.may_read(path) => self.read(path),
            _ => {
                if self.log_throttle.should_log() {
                    let workload = &self.workload;
                    let path = truncate_for_log(path);
                    tracing::warn!(workload, %method, path, "denied a dedicated supervisor's request for a credential outside its workload");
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

    /// Returns whether a pod of the workload lists the credential. Listed names are plain file names, so this also
    /// rules out path traversal.
    fn may_read(&self, path: &str) -> bool {
        let [tenant, workload, name] = path.split('/').collect::<Vec<_>>()[..] else { return false };
        let identity = format!("/t/{tenant}/w/{workload}");
        let mut pods = self.table.endpoints_for(&self.workload).into_iter();
        pods.any(|pod| pod.spiffe_id.ends_with(&identity) && pod.credentials.iter().any(|listed| listed == name))
    }

    fn read(&self, path: &str) -> Result<Value, (StatusCode, &'static str)> {
        let dir = self.dir.as_ref().ok_or((StatusCode::NOT_FOUND, "start the agent with --credentials-dir"))?;
        let file = dir.join(path);

        match read_credential(&file) {
            Ok((text, version)) => Ok(json!({"data": {"data": {"value": text}, "metadata": {"version": version}}})),
            Err(error) => {
                if self.log_throttle.should_log() {
                    tracing::warn!(file = %file.display(), %error, "failed to read credential");
                }
                Err((StatusCode::NOT_FOUND, "the agent failed to read the credential file; see the agent's log"))
            }
        }
    }
}

/// Returns a credential and its version, which is the file's modification time in milliseconds.
fn read_credential(path: &Path) -> Result<(String, u64), FileError> {
    let file = files::open(path)?;
    let modified = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();

    let bytes = files::read_bounded(&file, MAX_CREDENTIAL_SIZE)?;
    let mut text = String::from_utf8(bytes).map_err(std::io::Error::other)?;
    if text.ends_with('\n') {
        text.pop();
    }

    Ok((text, u64::try_from(modified.as_millis()).unwrap_or(u64::MAX)))
}
