//! The user's approval of a project's access.
//!
//! The author of a Compose file, or a service that can write to it, is not the user. The access is taken from the
//! drafts that are then created, so edits after the prompt have no effect.

use std::path::PathBuf;
use std::time::SystemTime;

use nova_local::home::Home;
use nova_local_api::{Destination, Grant, Scope, Workload};
use nova_proto::spec::Runtime;
use serde::{Deserialize, Serialize};

use super::access::{Access, AccessSet, ServiceAccess};
use super::build::PlannedBuild;
use super::mounts::Volumes;
use super::project::{PlannedService, Project};
use crate::{image, output, secret};

const RECORD: &str = "approvals.json";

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
pub(super) fn approved(home: &Home, project: &Project) -> anyhow::Result<Option<AccessSet>> {
    let key = ApprovalKey::new(project);
    let approvals: Vec<Approval> = home.read_json(RECORD)?;
    Ok(approvals.into_iter().find(|approval| approval.project == key).map(|approval| approval.access))
}

/// Shows the access of `plan` that is not approved yet, asks unless `yes`, and records the result.
pub(super) fn obtain(home: &Home, project: &Project, plan: &[PlannedService], yes: bool) -> anyhow::Result<()> {
    let key = ApprovalKey::new(project);
    let requested = requested(project, plan)?;
    let mut access = approved(home, project)?.unwrap_or_default();

    let added = growth(&access, &requested);
    if !added.is_empty() {
        let amount = if access.is_empty() { "this" } else { "more" };
        let file = output::escape(&key.file.to_string_lossy());
        output::note(&format!("Project {} ({file}) asks for {amount} access:\n{}", key.name, describe(&added)));

        if !yes {
            // The count reveals a list that was padded to scroll its start away.
            let subject = if added.len() == 1 { "it".to_owned() } else { format!("all {}", added.len()) };
            output::confirm(&format!("Allow {subject}?"))?;
        }
    }

    // Access that has left the file is forgotten, so that a service cannot put it back.
    let services = project.document.root().get("services").value;
    access.retain(|item| is_omitted(item, plan) && item.service.iter().any(|key| services.get(key).is_some()));
    access.extend(requested);

    save(home, Approval { project: key, access })
}

/// Returns all access of the planned services.
pub(super) fn requested(project: &Project, plan: &[PlannedService]) -> anyhow::Result<AccessSet> {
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
pub(super) fn growth<'a>(approved: &AccessSet, requested: &'a AccessSet) -> Vec<&'a ServiceAccess> {
    requested.iter().filter(|item| !approved.iter().any(|known| known.covers(item))).collect()
}

/// Lists access by service, with one escaped line for each item.
pub(super) fn describe(items: &[&ServiceAccess]) -> String {
    let mut lines = Vec::new();
    for group in items.chunk_by(|a, b| a.service == b.service) {
        lines.push(format!("  {}:", group[0].service.as_deref().unwrap_or("all services")));
        lines.extend(group.iter().map(|item| format!("    {}", item.access)));
    }

    lines.iter().map(|line| output::escape(line) + "\n").collect()
}

/// Returns whether the item belongs to a service that is not in `plan`.
fn is_omitted(item: &ServiceAccess, plan: &[PlannedService]) -> bool {
    item.service.as_ref().is_some_and(|key| plan.iter().all(|planned| planned.service.key != *key))
}

fn workload_access(planned: &PlannedService, volumes: &Volumes) -> anyhow::Result<Vec<Access>> {
    let workload = &planned.draft.workload;
    let mut access = match &planned.build {
        Some(build) => build_access(build)?,
        None => vec![Access::Image(image::source(&workload.image_name, &planned.draft.shared)?)],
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

fn build_access(PlannedBuild { build, builder, context, dockerfile }: &PlannedBuild) -> anyhow::Result<Vec<Access>> {
    let mut steps = Vec::new();
    for name in build.base_images() {
        let name = image::parse_name(name)?;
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

fn grant_access(grant: &Grant, workload: &Workload) -> Access {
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

fn save(home: &Home, approval: Approval) -> anyhow::Result<()> {
    let lock = home.lock()?;
    let mut approvals: Vec<Approval> = home.read_json(RECORD)?;
    approvals.retain(|other| other.project != approval.project);
    approvals.push(approval);

    home.write_json(&lock, RECORD, &approvals)
}
