//! Serves one call while the daemon is stopped, or cannot start on a full disk.

use std::io::{self, BufRead, Write};

use nova_local::home::Home;
use nova_local::{offline, pid_file, records, trash, volume};
use nova_local_api::{Error, ErrorCode, MAX_REQUEST_LEN, Notes, Remove, Request, State};
use nova_local_repo::Workspace;
use nova_proto::admin::Response;
use serde_json::json;

use crate::storage;

/// Runs `nova node call`: reads one request from `input`, and writes its response to `output`.
///
/// # Errors
/// Fails only if a stream does, or if the request is malformed. The failure of a call is part of its response.
pub fn serve_one(home: &Home, input: impl BufRead, mut output: impl Write) -> io::Result<()> {
    let result = match serde_json::from_reader(input.take(MAX_REQUEST_LEN))? {
        Request::Remove(call) => remove(home, &call).map(|()| json!(Notes::new())),
        request => storage::serve(home, request),
    };

    serde_json::to_writer(&mut output, &Response::from(result))?;
    output.write_all(b"\n")
}

/// Marks a workload as removed and deletes its writable layer, which needs no free space. The next daemon finishes the
/// removal.
fn remove(home: &Home, request: &Remove) -> Result<(), Error> {
    let all = records::all(home)?;
    let Some(workload) = all.iter().find(|workload| workload.pod_uid == request.id) else { return Ok(()) };

    let may_be_running = matches!(offline::status(home, workload).state, State::Failed { .. });
    if may_be_running && !request.force {
        return Err(Error::new(
            ErrorCode::FailedPrecondition,
            format!("{} may be running: use --force", workload.name),
        ));
    }
    if pid_file::read(home.dir()).is_some() {
        return Err(Error::new(ErrorCode::Unavailable, "the node is not responding: run `nova doctor`"));
    }

    if !request.discard {
        nova_local_repo::check_fetched(home, workload)?;
    }

    storage::records::set_removed(home, workload, true)?;
    trash::remove_tree(Workspace::new(home, workload).dir())?;

    if request.volumes || workload.auto_remove {
        for path in volume::anonymous_paths(home, workload)? {
            trash::remove_tree(&path)?;
        }
    }

    Ok(trash::remove_tree(&home.container_dir(&workload.pod_uid))?)
}
