//! The stages from the files of a project to services that are ready to start.

use nova_build::BuildOutput;
use nova_images::store::Image;
use nova_local::home::Home;
use nova_local::rules::{self, peers};
use nova_local::{compat, names, records, secret, volume};
use nova_local_api::{Workload, WorkloadSpec};
use nova_local_client::{LocalNode, check_tools, create_host_paths, emulation, limits};
use sha2::{Digest, Sha256};

use crate::approval::{NewAccess, PendingApproval};
use crate::error::ComposeError;
use crate::event::{Event, Observer};
use crate::ownership::{self, ProjectLock};
use crate::project::{PlanOptions, PlannedService, Project};
use crate::selector::{ProjectSelector, SelectedProject};
use crate::service::{Condition, naming};
use crate::{images, ports};

/// The workloads that a project would get. Nothing has been pulled, built or changed yet.
pub struct Plan<'a> {
    /// Not available to the caller until [`Self::approve`].
    contents: ApprovedPlan<'a>,
    approval: PendingApproval,
}

/// A plan whose access the user has approved.
pub struct ApprovedPlan<'a> {
    node: &'a LocalNode,
    observer: &'a dyn Observer,
    options: PlanOptions,
    project: Project,
    services: Vec<PlannedService>,
}

/// A project that has its images and has passed all checks. It is locked until a [`Runner`](crate::Runner) has
/// started it.
pub struct ReadyProject {
    pub(crate) services: Vec<PlannedService>,
    /// The keys of the services that have a health check.
    pub(crate) with_healthcheck: Vec<String>,
    pub(crate) lock: ProjectLock,
}

impl<'a> Plan<'a> {
    /// Reads and validates a project.
    ///
    /// # Errors
    /// Fails with all problems of the selected services.
    pub fn new(
        node: &'a LocalNode,
        observer: &'a dyn Observer,
        selector: &ProjectSelector,
        options: PlanOptions,
    ) -> Result<Self, ComposeError> {
        let SelectedProject { project, file } = selector.open(node.home())?;
        let mut services = project.plan(node, &options).map_err(ComposeError::in_project(&file))?;
        ports::avoid_privileged(&mut services, observer);

        let approval = PendingApproval::new(node.home(), &project, &services)?;
        Ok(Self { contents: ApprovedPlan { node, observer, options, project, services }, approval })
    }

    /// Returns the access that the user must agree to before [`Self::approve`], if there is any.
    #[must_use]
    pub fn new_access(&self) -> Option<NewAccess> {
        self.approval.new_access()
    }

    /// Records that the user has agreed to the plan's access.
    pub fn approve(self) -> Result<ApprovedPlan<'a>, ComposeError> {
        let plan = self.contents;
        self.approval.record(plan.node.home(), &plan.project, &plan.services)?;
        Ok(plan)
    }
}

impl ApprovedPlan<'_> {
    /// Pulls and builds the images, checks the host, and stops the outdated services whose ports are needed.
    pub fn prepare(mut self, build_output: &mut BuildOutput<'_>) -> Result<ReadyProject, ComposeError> {
        let home = self.node.home();
        for warning in warnings(&self.project, &self.services, records::list(home)?) {
            self.observer.report(Event::Warning(&warning));
        }
        self.complete_drafts();

        let Self { node, observer, options, project, mut services } = self;
        let lock = ProjectLock::acquire(home, &project, observer)?;
        check_before_pull(node, &project, &services)?;

        let images = images::obtain(node, observer, build_output, &project.name, &mut services, options.rebuilds)?;
        let with_healthcheck = apply_images(node, &mut services, &images)?;

        // Services with a restart policy start with the node.
        node.client().ensure_running()?;

        let existing = records::list(home)?;
        let blocking = ports::check(node, &services, &existing)?;
        check_before_stop(node, &project, &services, &existing)?;

        ownership::claim_name(node, &project)?;
        for workload in &blocking {
            node.stop(workload)?;
        }

        Ok(ReadyProject { services, with_healthcheck, lock })
    }

    fn complete_drafts(&mut self) {
        for planned in &mut self.services {
            self.node.forward(compat::warnings(&planned.draft.workload));
            planned.draft.ownership = Some(self.project.ownership());

            planned.draft.set_emulation(self.options.allows_emulation);
            if let Some(build) = &mut planned.build {
                build.builder.set_emulation(self.options.allows_emulation);
            }
        }
    }
}

impl ReadyProject {
    /// Returns the names that the services have in events.
    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(|planned| planned.draft.workload.short_name())
    }
}

/// Makes the checks of the host that need no image.
fn check_before_pull(node: &LocalNode, project: &Project, plan: &[PlannedService]) -> Result<(), ComposeError> {
    check_volumes(node.home(), project, plan)?;

    let existing = records::list(node.home())?;
    if existing.iter().any(|workload| workload.project.as_ref() == Some(&project.name)) {
        node.client().ensure_running()?;
    }
    ports::check(node, plan, &existing)?;

    let unaffected = existing.iter().filter(|it| !plan.iter().any(|planned| planned.owns(it)));
    let mut others: Vec<_> = unaffected.map(|workload| &workload.spec).collect();
    for workload in plan.iter().map(|planned| &planned.draft.workload) {
        limits::check(node, workload)?;
        volume::check_sharing(node.home(), workload)?;
        secret::check_files(workload, &others)?;
        others.push(workload);
    }

    // Whether the other services will be recreated depends on their images.
    for planned in plan {
        let workload = &planned.draft.workload;
        let may_be_reused = existing.iter().any(|it| planned.owns(it) && it.image_name == workload.image_name);
        if !may_be_reused {
            emulation::check(node, workload)?;
        }
    }

    Ok(())
}

/// Makes the remaining checks of the services that will be created, while their predecessors still run.
fn check_before_stop(
    node: &LocalNode,
    project: &Project,
    plan: &[PlannedService],
    existing: &[Workload],
) -> Result<(), ComposeError> {
    let workloads: Vec<_> = plan.iter().map(|planned| Workload::from(planned.draft.workload.clone())).collect();
    if let Some(first) = workloads.first() {
        peers::check_rule_count(first, &Vec::from_iter(&workloads))?;
    }

    for planned in plan.iter().filter(|planned| !existing.iter().any(|workload| planned.can_reuse(workload))) {
        let mut workload = planned.draft.workload.clone();
        volume::inherit(node.home(), &project.volume_owners, &mut workload)?;
        volume::check_sharing(node.home(), &workload)?;

        check_tools(&workload)?;
        emulation::check(node, &workload)?;
        create_host_paths(&workload.guest.mounts)?;
    }
    Ok(())
}

/// Checks that the external volumes in use exist, and that no other belongs to another project.
fn check_volumes(home: &Home, project: &Project, plan: &[PlannedService]) -> Result<(), ComposeError> {
    let mut missing = Vec::new();
    for volume in project.volumes().values() {
        let name = &volume.name;
        let is_used = plan.iter().flat_map(|planned| planned.service.volume_names()).any(|used| used == name);

        if !volume.is_external {
            project.volume_owners.check(name, &project.name)?;
        } else if is_used && !volume::exists(home, name)? {
            missing.push(name.clone());
        }
    }

    if !missing.is_empty() {
        return Err(ComposeError::MissingVolumes { missing });
    }
    Ok(())
}

/// Returns the keys of the services that have a health check.
fn apply_images(
    node: &LocalNode,
    plan: &mut [PlannedService],
    images: &images::Images,
) -> Result<Vec<String>, ComposeError> {
    let mut with_healthcheck = Vec::new();
    for planned in &mut *plan {
        let image = &images[&planned.draft.workload.image_name];
        if apply_image(node, planned, image)? {
            with_healthcheck.push(planned.service.key.clone());
        }
    }

    for (key, dependency) in plan.iter().flat_map(|planned| &planned.service.depends_on) {
        if dependency.condition == Condition::Healthy && !with_healthcheck.contains(key) {
            return Err(ComposeError::NoHealthcheck { key: key.clone() });
        }
    }
    Ok(with_healthcheck)
}

/// Completes the service's workload and sets its hash. Returns whether it has a health check.
fn apply_image(
    node: &LocalNode,
    PlannedService { service, draft, .. }: &mut PlannedService,
    image: &Image,
) -> Result<bool, ComposeError> {
    nova_local_client::apply_image(node, &mut draft.workload, image)?;
    for mount in &mut draft.workload.guest.mounts {
        mount.shared |= service.lends_volumes && mount.volume.as_deref().is_some_and(volume::is_anonymous);
    }

    let host_paths: Vec<_> = draft.workload.guest.mounts.iter().map(|mount| &mount.host_path).collect();
    let settings = (service.workload(), &service.rules, host_paths, image.id.as_str());
    let mut hash = Sha256::new_with_prefix(serde_json::to_vec(&settings)?);
    let WorkloadSpec { name, service: names, grants, networks, guest, published, .. } = &draft.workload;
    hash.update(serde_json::to_vec(&(name, names, grants, networks, &guest.options.hostnames))?);
    hash.update(serde_json::to_vec(&(&service.volumes_from, service.lends_volumes, published))?);
    for (secret, (_, value)) in draft.workload.secrets.iter().zip(&draft.secrets) {
        // A new value in a file reaches the running service.
        if secret.watched.is_none() {
            hash.update(Sha256::digest(value));
        }
    }
    draft.workload.service_hash = Some(hex::encode(hash.finalize()));

    let inherited = image.config.healthcheck.as_ref().and_then(|check| check.test.first());
    Ok(service.healthcheck.test.first().or(inherited).is_some_and(|kind| kind != "NONE"))
}

/// Returns the differences from Docker that are likely to surprise.
pub(crate) fn warnings(project: &Project, plan: &[PlannedService], mut all: Vec<Workload>) -> Vec<String> {
    let missing = project.document.variables.missing.borrow();
    let mut warnings: Vec<_> = missing.iter().map(|name| format!("{name} is not set, so it is empty")).collect();
    warnings.extend(project.document.warnings());

    all.retain(|workload| {
        plan.iter().all(|planned| planned.draft.workload.qualified_name() != workload.qualified_name())
    });

    let services = project.document.root().get("services").entries();
    let declared: Vec<_> = services.iter().map(|(key, _)| naming::service_name(key)).collect();
    for workload in all.iter().filter(|workload| workload.project.as_ref() == Some(&project.name)) {
        if !declared.iter().any(|name| name == workload.short_name()) {
            warnings.push(format!("{0} is no longer in the file: delete it with `nova rm -f {0}`", workload.name));
        }
    }
    all.extend(plan.iter().map(|planned| planned.draft.workload.clone().into()));

    for PlannedService { service, draft, .. } in plan {
        let key = &service.key;
        let grants = &draft.workload.grants;

        // A job that has completed cannot be called.
        let is_callee = |other: &&PlannedService| {
            service.condition(&other.service.key).is_some_and(|condition| condition != Condition::Completed)
        };
        for callee in plan.iter().filter(is_callee).map(|callee| &callee.draft.workload) {
            if draft.workload.shares_network(callee) && !names::calls(&draft.workload, callee) {
                let name = callee.short_name();
                warnings.push(format!("{key} depends on {name} but cannot call it: add {name} to its `x-nova.allow`"));
            }
        }

        // The ports of an image are not known yet.
        for grant in grants {
            let is_planned = plan.iter().any(|it| names::is_grant_to(grant, &draft.workload, &it.draft.workload));
            if (grant.is_inspected() || !is_planned)
                && let Some(cause) = rules::inactive_cause(grant, &draft.workload, &all)
            {
                warnings.push(format!("`{grant}` in the `x-nova.allow` of {key} has no effect yet: {cause}"));
            }
        }
    }

    warnings
}
