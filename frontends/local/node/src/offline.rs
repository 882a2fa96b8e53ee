//! The changes that must work while the daemon cannot start on a full disk.

use nova_local::home::Home;
use nova_local::{pid_file, records, trash, volume};
use nova_local_api::{Error, ErrorCode, Remove, Workload};
use nova_local_repo::Workspace;

/// Marks a workload as removed and deletes its writable layer, which needs no free space. The next daemon finishes the
/// removal.
pub fn remove(home: &Home, workload: &Workload, request: &Remove) -> Result<(), Error> {
    if pid_file::read(home.dir()).is_some() {
        return Err(Error::new(ErrorCode::Unavailable, "the node is not responding: run `nova doctor`"));
    }

    if !request.discard {
        nova_local_repo::check_fetched(home, workload)?;
    }

    records::set_removed(home, workload, true)?;
    trash::remove_tree(Workspace::new(home, workload).dir())?;

    if request.volumes || workload.auto_remove {
        for path in volume::anonymous_paths(home, workload)? {
            trash::remove_tree(&path)?;
        }
    }

    Ok(trash::remove_tree(&home.container_dir(&workload.pod_uid))?)
}
