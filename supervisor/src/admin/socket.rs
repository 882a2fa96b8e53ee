//! What is known of the socket of a pod's app, and whether it answers now.

use std::path::Path;
use std::time::Duration;

use nova_daemon::admin::{Code, Failure};
use nova_model::Backend;
use nova_proto::broker::Refusal;
use nova_proto::uds::{Reason, SocketFile};
use tokio::runtime::Handle;

use super::AdminHandles;
use super::protocol::SocketView;
use crate::control::delivery::is_mismatched;
use crate::endpoint::EndpointSpec;

const MISMATCH: &str = "the pod runs in a guest, whose sockets nobody on the node can reach; its ports must name the socket with target_unix";

/// Looks at the socket of a pod, and dials it. May block, and must run on a thread of the runtime that may.
pub(super) fn explain(handles: &AdminHandles, pod: &str) -> Result<SocketView, Failure> {
    let endpoints = handles.endpoints.load();
    let Some(endpoint) = endpoints.iter().find(|endpoint| endpoint.spec().pod_uid.as_str() == pod) else {
        return refused(handles, pod);
    };
    let spec = endpoint.spec();
    let view = match &spec.guest.backend {
        Backend::Uds { file } => look(handles, &spec, file),
        Backend::Vsock { .. } | Backend::Hybrid { .. } if is_mismatched(&spec) => {
            let reason = Reason::RuntimeMismatch.to_string();
            return Ok(SocketView { reason, message: MISMATCH.to_owned(), ..known(&spec) });
        }
        Backend::Vsock { .. } | Backend::Hybrid { .. } => {
            let remedy = "ask about a pod whose backend is uds; `endpoints` lists them";
            return Err(Failure::new(
                Code::BadInput,
                format!("pod {pod} has a guest, and no socket on the node"),
                remedy,
            ));
        }
    };
    let Some(status) = endpoint.status.load_full() else { return Ok(view) };
    let (phase, reason) = (status.phase.to_owned(), status.reason.to_owned());
    Ok(SocketView { phase, reason, message: status.message.clone(), ..view })
}

fn known(spec: &EndpointSpec) -> SocketView {
    SocketView {
        pod_uid: spec.pod_uid.to_string(),
        workload: spec.workload.id.to_string(),
        delivery: spec.delivery.as_ref().map(ToString::to_string).unwrap_or_default(),
        ..SocketView::default()
    }
}

fn look(handles: &AdminHandles, spec: &EndpointSpec, file: &SocketFile) -> SocketView {
    let known = known(spec);
    let Ok(path) = handles.sockets.path(&spec.pod_uid, file) else { return known };
    let refusal = Handle::current().block_on(handles.sockets.connect(&spec.pod_uid, file, Duration::ZERO)).err();
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mount = path.parent().and_then(|folder| mounted(&table, folder));
    SocketView {
        path: path.display().to_string(),
        mount: mount.unwrap_or_else(|| "nothing is mounted there, as this supervisor sees it".to_owned()),
        dial: refusal.map_or("connected", Refusal::as_str).to_owned(),
        remedy: refusal.map_or("", Refusal::remedy).to_owned(),
        ..known
    }
}

/// An endpoint that was refused has no socket, but a reason.
fn refused(handles: &AdminHandles, pod: &str) -> Result<SocketView, Failure> {
    let rows = handles.endpoints.refusals().rows();
    let Some(refusal) = rows.into_iter().find(|refusal| refusal.pod == pod) else {
        let remedy = "write the pod's uid; `endpoints` lists those of this node";
        return Err(Failure::new(Code::NotFound, format!("this node has no pod {pod}"), remedy));
    };
    Ok(SocketView {
        pod_uid: refusal.pod,
        phase: refusal.phase.to_owned(),
        reason: refusal.reason.to_owned(),
        message: refusal.message,
        ..SocketView::default()
    })
}

/// Kind and flags of what is mounted at `folder`, on top if there is more than one. `table` is that of proc(5).
fn mounted(table: &str, folder: &Path) -> Option<String> {
    let folder = folder.to_str()?;
    let row = table.lines().rfind(|row| row.split(' ').nth(4) == Some(folder))?;
    let (mount, system) = row.split_once(" - ")?;
    let (flags, mut system) = (mount.split(' ').nth(5)?, system.split(' '));
    let (kind, options) = (system.next()?, system.nth(1)?);
    Some(format!("{kind} {flags} ({options})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_of_a_folder_is_shown_with_its_flags() {
        let table = "\
30 1 0:25 / /run rw,nosuid shared:5 - tmpfs tmpfs rw,size=1k
90 30 0:50 / /run/u/pod rw,relatime - tmpfs tmpfs rw
91 90 0:51 / /run/u/pod rw,nosuid,nodev,noexec,nosymfollow shared:9 - tmpfs tmpfs rw,size=1024k,mode=2770
";
        let found = mounted(table, Path::new("/run/u/pod"));
        assert_eq!(found.as_deref(), Some("tmpfs rw,nosuid,nodev,noexec,nosymfollow (rw,size=1024k,mode=2770)"));
        assert_eq!(mounted(table, Path::new("/run/u")), None);
    }
}
