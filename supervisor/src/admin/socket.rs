//! Diagnoses the Unix socket of a pod's app.

use std::path::Path;
use std::time::Duration;

use nova_model::Backend;
use nova_proto::admin::supervisor::SocketView;
use nova_proto::admin::{AdminError, ErrorCode};
use nova_proto::broker::BrokerError;
use nova_proto::phase::PhaseReason;
use nova_proto::uds::{SocketFile, UdsRejectReason};
use tokio::runtime::Handle;

use super::AdminState;
use crate::control::delivery::is_mismatched;
use crate::endpoint::EndpointSpec;

const RUNTIME_MISMATCH_MESSAGE: &str = "the pod runs in a guest, whose sockets are unreachable from the node; its ports must name the socket \
     with target_unix";

/// Inspects a pod's socket and tries to connect to it. Must run on one of the runtime's blocking threads.
pub(super) fn explain(state: &AdminState, pod: &str) -> Result<SocketView, AdminError> {
    let endpoints = state.endpoints.load();
    let Some(endpoint) = endpoints.iter().find(|endpoint| endpoint.spec().pod_uid.as_str() == pod) else {
        return explain_rejected(state, pod);
    };

    let spec = endpoint.spec();
    let view = match &spec.guest.backend {
        Backend::Uds { file } => probe(state, &spec, file),
        Backend::Vsock { .. } | Backend::Hybrid { .. } | Backend::Direct { .. } if is_mismatched(&spec) => {
            let reason = PhaseReason::Socket(UdsRejectReason::RuntimeMismatch);
            return Ok(SocketView { reason, message: RUNTIME_MISMATCH_MESSAGE.to_owned(), ..base_view(&spec) });
        }
        Backend::Vsock { .. } | Backend::Hybrid { .. } | Backend::Direct { .. } => {
            let remedy = "choose a pod whose backend is uds; `endpoints` lists them";
            let message = format!("pod {pod} runs in a guest and has no socket on the node");
            return Err(AdminError::new(ErrorCode::BadInput, message, remedy));
        }
    };

    let Some(status) = endpoint.status.load_full() else { return Ok(view) };
    Ok(SocketView { phase: status.phase, reason: status.reason, message: status.message.clone(), ..view })
}

fn base_view(spec: &EndpointSpec) -> SocketView {
    SocketView {
        pod_uid: spec.pod_uid.to_string(),
        workload: spec.workload.id.to_string(),
        delivery: spec.delivery.as_ref().map(ToString::to_string).unwrap_or_default(),
        ..SocketView::default()
    }
}

fn probe(state: &AdminState, spec: &EndpointSpec, file: &SocketFile) -> SocketView {
    let base = base_view(spec);
    let Ok(path) = state.sockets.path(&spec.pod_uid, file) else { return base };
    let error = Handle::current().block_on(state.sockets.connect(&spec.pod_uid, file, Duration::ZERO)).err();

    let mountinfo = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mount = path.parent().and_then(|dir| describe_mount(&mountinfo, dir));
    SocketView {
        path: path.display().to_string(),
        mount: mount.unwrap_or_else(|| "nothing is mounted there in the supervisor's mount namespace".to_owned()),
        dial: error.map_or("connected", BrokerError::as_str).to_owned(),
        remedy: error.map_or("", BrokerError::remedy).to_owned(),
        ..base
    }
}

/// Reports the rejection reason for a pod whose endpoint was rejected.
fn explain_rejected(state: &AdminState, pod: &str) -> Result<SocketView, AdminError> {
    let rows = state.endpoints.rejections().list();
    let Some(rejection) = rows.into_iter().find(|rejection| rejection.pod == pod) else {
        let remedy = "specify the pod's uid; `endpoints` lists the pods on this node";
        return Err(AdminError::new(ErrorCode::NotFound, format!("this node has no pod {pod}"), remedy));
    };

    Ok(SocketView {
        pod_uid: rejection.pod,
        phase: rejection.phase,
        reason: rejection.reason,
        message: rejection.message,
        ..SocketView::default()
    })
}

/// Returns the file system type and flags of the topmost mount at `dir`. `mountinfo` is in the format of proc(5).
fn describe_mount(mountinfo: &str, dir: &Path) -> Option<String> {
    let dir = dir.to_str()?;
    let row = mountinfo.lines().rfind(|row| row.split(' ').nth(4) == Some(dir))?;
    let (mount, fs_fields) = row.split_once(" - ")?;
    let flags = mount.split(' ').nth(5)?;
    let mut fs_fields = fs_fields.split(' ');
    let fs_type = fs_fields.next()?;
    let options = fs_fields.nth(1)?;
    Some(format!("{fs_type} {flags} ({options})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_topmost_mount() {
        let mountinfo = "\
30 1 0:25 / /run rw,nosuid shared:5 - tmpfs tmpfs rw,size=1k
90 30 0:50 / /run/u/pod rw,relatime - tmpfs tmpfs rw
91 90 0:51 / /run/u/pod rw,nosuid,nodev,noexec,nosymfollow shared:9 - tmpfs tmpfs rw,size=1024k,mode=2770
";

        let found = describe_mount(mountinfo, Path::new("/run/u/pod"));
        assert_eq!(found.as_deref(), Some("tmpfs rw,nosuid,nodev,noexec,nosymfollow (rw,size=1024k,mode=2770)"));
        assert_eq!(describe_mount(mountinfo, Path::new("/run/u")), None);
    }
}
