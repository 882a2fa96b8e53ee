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

use crate::refusals::{self, Refusals};
use crate::table::Table;

/// Where a vault has them: `<tenant>/<workload>/<name>` follows.
const PREFIX: &str = "/v1/secret/data/nova/";
/// Longest value in bytes.
const LONGEST: u64 = 64 * 1024;

/// The credentials of one workload.
pub(super) struct Credentials {
    workload: String,
    table: Arc<Table>,
    /// Files `<tenant>/<workload>/<name>`.
    folder: Option<PathBuf>,
    refusals: Refusals,
}

impl Credentials {
    pub(super) fn new(workload: String, table: Arc<Table>, folder: Option<PathBuf>) -> Self {
        Self { workload, table, folder, refusals: Refusals::default() }
    }

    pub(super) fn answer(&self, method: &Method, path: &str) -> Response<Body> {
        let found = match path.strip_prefix(PREFIX).filter(|path| *method == Method::GET && self.may_read(path)) {
            Some(path) => self.read(path),
            None => {
                if self.refusals.is_told() {
                    let (workload, path) = (&self.workload, refusals::start_of(path));
                    tracing::warn!(workload, %method, path, "refused a credential: the dedicated supervisor asked for more than its own");
                }
                Err((StatusCode::FORBIDDEN, "permission denied: no pod of this workload lists it"))
            }
        };
        let (status, body) = match found {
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
        let mut own = self.table.endpoints_of(&self.workload).into_iter();
        own.any(|pod| pod.spiffe_id.ends_with(&identity) && pod.credentials.iter().any(|listed| listed == name))
    }

    fn read(&self, path: &str) -> Result<Value, (StatusCode, &'static str)> {
        let file =
            self.folder.as_ref().ok_or((StatusCode::NOT_FOUND, "start the agent with --credentials-dir"))?.join(path);
        let (text, version) = content(&file).map_err(|error| {
            if self.refusals.is_told() {
                tracing::warn!(file = %file.display(), %error, "a credential cannot be handed over");
            }
            (StatusCode::NOT_FOUND, "the agent cannot read its file; the agent's log says why")
        })?;
        Ok(json!({"data": {"data": {"value": text}, "metadata": {"version": version}}}))
    }
}

/// A value, and a number that grows when it is written again.
fn content(path: &Path) -> Result<(String, u64), FileError> {
    let file = files::open(path)?;
    let written = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut text = String::from_utf8(files::bounded(&file, LONGEST)?).map_err(std::io::Error::other)?;
    if text.ends_with('\n') {
        text.pop();
    }
    Ok((text, u64::try_from(written.as_millis()).unwrap_or(u64::MAX)))
}
