//! The user's approval of a project's access.
//!
//! The author of a Compose file, or a service that can write to it, is not the user. The access is taken from the
//! drafts that are then created, so edits after the prompt have no effect.

use std::fs::File;
use std::path::PathBuf;
use std::time::SystemTime;

use nova_daemon::terminal::escape;
use nova_local::home::{Home, StateError, write_private};
use nova_local_api::{Destination, Grant, Scope, WorkloadSpec};
use nova_local_client::secret;
use nova_proto::spec::Runtime;
use nova_registry::NameError;
use serde::{Deserialize, Serialize};

use crate::access::{Access, AccessSet, ServiceAccess};
use crate::error::ComposeError;
use crate::project::{PlannedService, Project};
use crate::service::build::PlannedBuild;
use crate::service::mounts::Volumes;

const RECORD: &str = "approvals.json";

/// The access that a project asks for, and that the user has not approved yet.
pub struct NewAccess {
    /// The name of the project.
    pub project: String,
    /// Its first Compose file.
    pub file: PathBuf,
    /// Whether the user has approved other access for it.
    pub is_additional: bool,
    /// The number of items.
    pub count: usize,
    /// The items by service, each on an escaped line.
    pub description: String,
}

/// The access of a plan, beside the access that the user has approved so far.
pub(crate) struct PendingApproval {
    key: ApprovalKey,
    requested: AccessSet,
    approved: AccessSet,
}

/// The project that an approval is for.
#[derive(PartialEq, Serialize, Deserialize)]
struct ApprovalKey {
    file: PathBuf,
    /// Distinguishes a new clone at the same path, if the file system records it.
    dir_created_at: Option<SystemTime>,
    name: String,
    /// Whether the name is from `-p`. A file must not inherit that project by taking its name.
    is_named_by_user: bool,
}

#[derive(Serialize, Deserialize)]
struct Approval {
    project: ApprovalKey,
    access: AccessSet,
}

impl PendingApproval {
    pub(crate) fn new(home: &Home, project: &Project, plan: &[PlannedService]) -> Result<Self, ComposeError> {
        let key = ApprovalKey::new(project);
        let requested = requested(project, plan)?;
        let approved = approved(home, project)?.unwrap_or_default();
        Ok(Self { key, requested, approved })
    }

    pub(crate) fn new_access(&self) -> Option<NewAccess> {
        let added = growth(&self.approved, &self.requested);
        if added.is_empty() {
            return None;
        }

        Some(NewAccess {
            project: self.key.name.clone(),
            file: self.key.file.clone(),
            is_additional: !self.approved.is_empty(),
            count: added.len(),
            description: describe(&added),
        })
    }

    /// Records that the user has approved the requested access.
    pub(crate) fn record(self, home: &Home, project: &Project, plan: &[PlannedService]) -> Result<(), ComposeError> {
        let mut access = self.approved;

        // Access that has left the file is forgotten, so that a service cannot put it back.
        let services = project.document.root().get("services").value;
        access.retain(|item| is_omitted(item, plan) && item.service.iter().any(|key| services.get(key).is_some()));
        access.extend(self.requested);

        save(home, Approval { project: self.key, access })
    }
}

impl ApprovalKey {
    fn new(project: &Project) -> Self {
        let sources = &project.document.sources;
        let dir_created_at = sources.dir().metadata().and_then(|dir| dir.created()).ok();
        Self {
            file: sources.file.clone(),
            dir_created_at,
            name: project.name.clone(),
            is_named_by_user: project.is_named_by_user,
        }
    }
}

/// Returns the access that the user has approved for the project, if any.
pub(crate) fn approved(home: &Home, project: &Project) -> Result<Option<AccessSet>, ComposeError> {
    let key = ApprovalKey::new(project);
    let approvals: Vec<Approval> = home.read_json(RECORD)?;
    Ok(approvals.into_iter().find(|approval| approval.project == key).map(|approval| approval.access))
}

/// Returns all access of the planned services.
pub(crate) fn requested(project: &Project, plan: &[PlannedService]) -> Result<AccessSet, NameError> {
    let volumes = project.volumes();
    project.document.enter(None);

    let mut requested = project.document.inputs.borrow().clone();
    let origins: Vec<_> = plan.iter().flat_map(|planned| planned.service.origins()).collect();
    requested.retain(|item| item.service.as_deref().is_none_or(|key| origins.contains(&key)));

    for planned in plan {
        for access in workload_access(planned, &volumes)? {
            requested.insert(ServiceAccess { service: Some(planned.service.key.clone()), access });
        }
    }

    Ok(requested)
}

/// Returns the part of `requested` that `approved` does not cover.
pub(crate) fn growth<'a>(approved: &AccessSet, requested: &'a AccessSet) -> Vec<&'a ServiceAccess> {
    requested.iter().filter(|item| !approved.iter().any(|known| known.covers(item))).collect()
}

/// Lists access by service, with one escaped line for each item.
pub(crate) fn describe(items: &[&ServiceAccess]) -> String {
    let mut lines = Vec::new();
    for group in items.chunk_by(|a, b| a.service == b.service) {
        lines.push(format!("  {}:", group[0].service.as_deref().unwrap_or("all services")));
        lines.extend(group.iter().map(|item| format!("    {}", item.access)));
    }

    lines.iter().map(|line| escape(line) + "\n").collect()
}

/// Returns whether the item belongs to a service that is not in `plan`.
fn is_omitted(item: &ServiceAccess, plan: &[PlannedService]) -> bool {
    item.service.as_ref().is_some_and(|key| plan.iter().all(|planned| planned.service.key != *key))
}

fn workload_access(planned: &PlannedService, volumes: &Volumes) -> Result<Vec<Access>, NameError> {
    let workload = &planned.draft.workload;
    let mut access = match &planned.build {
        Some(build) => build_access(build)?,
        None => vec![Access::Image(nova_registry::source(&workload.image_name, &planned.draft.shared)?)],
    };

    for (name, peers) in &planned.peers {
        let may_call = !workload.networks[name].is_inbound_only;
        access.push(Access::Network { name: name.clone(), may_call, peers: peers.clone() });
    }
    for source in &planned.service.volumes_from {
        access.push(Access::VolumesFrom { service: source.service.clone(), is_writable: !source.read_only });
    }

    access.extend(workload.grants.iter().map(|grant| grant_access(grant, workload)));
    access.extend(workload.published.iter().map(|port| Access::Listen(port.listen)));
    access.extend(workload.secrets.iter().map(|secret| Access::Secret(secret::describe(secret))));
    if workload.runtime() == Runtime::Container {
        access.push(Access::HostKernel);
    }

    for mount in &workload.guest.mounts {
        let is_writable = !mount.read_only;
        if let Some(path) = &mount.host_path {
            access.push(Access::Mount { path: path.into(), is_writable });
        }

        // Anonymous volumes are not declared, and belong to the service alone.
        for volume in volumes.values().filter(|volume| mount.volume.as_ref() == Some(&volume.name)) {
            access.push(Access::Volume { name: volume.name.clone(), is_external: volume.is_external, is_writable });
        }
    }

    Ok(access)
}

fn build_access(PlannedBuild { build, builder, context, dockerfile }: &PlannedBuild) -> Result<Vec<Access>, NameError> {
    let mut steps = Vec::new();
    for name in build.base_images() {
        let name = nova_registry::parse_name(name)?;
        steps.push(Access::Image(format!("{}/{}", name.registry(), name.repository())));
    }
    if let Some(path) = dockerfile.clone().filter(|path| !path.starts_with(context)) {
        steps.push(Access::Mount { path, is_writable: false });
    }

    // The builder is in no project.
    for grant in &builder.workload.grants {
        let is_workload = matches!(grant.to, Destination::Workload(_));
        steps.push(if is_workload {
            Access::CallOtherWorkload(grant.to_string())
        } else {
            grant_access(grant, &builder.workload)
        });
    }
    steps.extend(builder.workload.secrets.iter().map(|secret| Access::Secret(secret::describe(secret))));

    let mut access = vec![Access::Build(context.clone())];
    access.extend(steps.into_iter().map(|step| Access::DuringBuild(Box::new(step))));
    Ok(access)
}

fn grant_access(grant: &Grant, workload: &WorkloadSpec) -> Access {
    // A secret keeps the app's own credentials out of a grant, so deleting it makes that another grant.
    let has_secret = workload.secrets.iter().any(|secret| secret.is_for(&grant.to) && !secret.allows_app_credentials);
    let note = if has_secret { " (has a secret)" } else { "" };

    match &grant.to {
        Destination::Workload(callee) if callee.scope != Scope::Own => Access::CallOtherWorkload(grant.to_string()),
        to if to.is_any_host() => Access::Call(format!("{grant}, which is every public host")),
        to if to.is_host_alias() => Access::Call(format!("{grant}, a server on this machine{note}")),
        _ => Access::Call(format!("{grant}{note}")),
    }
}

fn save(home: &Home, approval: Approval) -> Result<(), ComposeError> {
    // Only `nova up` uses this file, so it has a lock of its own.
    let path = home.join("node/approvals.lock");
    let lock = File::create(&path).map_err(StateError::file("lock", &path))?;
    lock.lock().map_err(StateError::file("lock", &path))?;

    let mut approvals: Vec<Approval> = home.read_json(RECORD)?;
    approvals.retain(|other| other.project != approval.project);
    approvals.push(approval);

    write_private(&home.join(RECORD), &serde_json::to_vec_pretty(&approvals)?)?;
    Ok(())
}
