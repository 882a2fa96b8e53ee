//! The commands `nova up` and `nova down`.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use nova_local::home::Home;
use nova_local::{names, records, rules, volume};
use nova_proto::local::Workload;
use nova_proto::spec::Runtime;
use sha2::{Digest, Sha256};

use super::project::{PlannedService, Project, find_file};
use super::runner::Runner;
use super::service::{Condition, Volumes};
use super::sources::Sources;
use super::{approval, ownership, ports};
use crate::image::{self, PullPolicy};
use crate::{emulation, lifecycle, limits, node, output, run};

#[derive(clap::Args)]
struct ProjectArgs {
    /// The Compose file [default: compose.yaml]
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Name of the project [default: the file's directory]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Run in the background
    #[arg(short, long)]
    detach: bool,
    /// Run in the background, and wait until health checks pass
    #[arg(long)]
    wait: bool,
    /// Approve the access that the project asks for
    #[arg(short, long)]
    yes: bool,
    /// Without KVM, emulate microVMs, which is not a security boundary [env: NOVA_ALLOW_EMULATION=1]
    #[arg(long)]
    allow_emulation: bool,
    /// Start only these services and their dependencies
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct DownArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Also delete the project's volumes, except external ones
    #[arg(short, long)]
    volumes: bool,
    /// Do not ask if the project was started from another file
    #[arg(short, long)]
    yes: bool,
}

impl ProjectArgs {
    /// Opens the project and passes it to `read`. Errors name the file.
    fn read<T>(&self, home: &Home, read: impl FnOnce(Project) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let file = match &self.file {
            Some(file) => file.clone(),
            None => find_file()?,
        };

        let sources = Sources::enter(home, &file, self.file.is_none());
        let project = sources.and_then(|sources| Project::open(home, sources, self.project_name.as_deref()));
        let context = || format!("cannot use {}", file.display());
        let project = project.with_context(context)?;

        ownership::check_name(home, &project)?;
        read(project).with_context(context)
    }
}

pub(crate) fn up(home: &Home, args: &UpArgs) -> anyhow::Result<()> {
    let (mut plan, project) = args.project.read(home, |project| {
        let plan = project.plan(home, &args.services)?;
        Ok((plan, project))
    })?;

    approval::obtain(home, &project, &plan, args.yes)?;
    check_volumes(home, &project)?;

    let mut with_healthcheck = Vec::new();
    for planned in &mut plan {
        planned.draft.ownership = Some(project.ownership());
        planned.draft.set_emulation(args.allow_emulation);
        if resolve_image(home, planned)? {
            with_healthcheck.push(planned.service.key.clone());
        }
    }

    for (key, condition) in plan.iter().flat_map(|planned| &planned.service.depends_on) {
        ensure!(
            *condition != Condition::Healthy || with_healthcheck.contains(key),
            "cannot wait for {key} to be healthy: add a `healthcheck` to it, or use `service_started`"
        );
    }

    for warning in warnings(&project, &plan, records::list(home)?, args.services.is_empty()) {
        output::note(&format!("nova: warning: {warning}"));
    }

    // Services with a restart policy start with the node.
    node::client(home).ensure_running()?;

    // These checks come before any service is stopped to be recreated.
    let existing = records::list(home)?;
    let blocking = ports::check(home, &plan, &existing)?;
    let mut created = plan.iter().filter(|planned| !existing.iter().any(|workload| planned.can_reuse(workload)));
    if let Some(planned) = created.find(|planned| planned.draft.workload.runtime() != Runtime::Container) {
        emulation::check(home, &planned.draft.workload)?;
    }
    for planned in &plan {
        limits::check(home, &planned.draft.workload)?;
    }

    ownership::claim_name(home, &project)?;
    for workload in &blocking {
        lifecycle::stop_one(home, workload)?;
    }

    if !args.detach && !args.wait {
        return Runner::run_in_foreground(home, plan);
    }

    let mut runner = Runner::detached(home);
    runner.start(plan)?;
    if args.wait {
        runner.wait_until_ready(&with_healthcheck)?;
    }

    Ok(())
}

pub(crate) fn down(home: &Home, args: &DownArgs) -> anyhow::Result<()> {
    // The file may be gone, or may have problems that do not matter here.
    let (name, volumes) = match &args.project.project_name {
        Some(name) if !args.volumes => (name.clone(), Default::default()),
        _ => args.project.read(home, |project| {
            let volumes = if args.volumes { project.volumes() } else { Default::default() };
            project.document.check()?;

            if !args.yes && !project.is_named_by_user {
                confirm_removal(home, &project, &volumes)?;
            }
            Ok((project.name, volumes))
        })?,
    };

    let mut workloads = records::list(home)?;
    workloads.retain(|workload| workload.project.as_ref() == Some(&name));

    // Dependencies were created first, unless they have been recreated.
    for workload in workloads.iter().rev() {
        lifecycle::stop_one(home, workload)?;
        lifecycle::remove(home, workload, false)?;
        output::note(&format!("{}: removed", workload.short_name()));
    }

    if args.volumes {
        ownership::remove_volumes(home, &name, &volumes, &workloads)?;
    }

    for volume in volume::release(home, &name, None)? {
        output::note(&format!("volume {volume}: kept, but the next `nova up` gets a new one"));
    }

    Ok(())
}

/// Asks before a file removes a project that it has not started. A service may have changed the name in the file.
fn confirm_removal(home: &Home, project: &Project, volumes: &Volumes) -> anyhow::Result<()> {
    if approval::approved(home, project)?.is_some() {
        return Ok(());
    }

    let name = &project.name;
    let mut exists = records::list(home)?.iter().any(|workload| workload.project.as_ref() == Some(name));
    for volume in volumes.values().filter(|volume| !volume.is_external) {
        exists |= volume::exists(home, &volume.name)?;
    }

    if exists {
        output::note(&format!("nova: project {name} was started from another file, or with -p"));
        output::confirm("Remove it?")?;
    }

    Ok(())
}

/// Checks that external volumes exist, and that no other belongs to another project.
fn check_volumes(home: &Home, project: &Project) -> anyhow::Result<()> {
    for volume in project.volumes().values() {
        let name = &volume.name;
        if volume.is_external {
            ensure!(volume::exists(home, name)?, "the external volume {name} does not exist: see `nova volume ls`");
        } else {
            project.volume_owners.check(name, &project.name)?;
        }
    }

    Ok(())
}

/// Pulls the service's image and sets its hash. Returns whether it has a health check.
fn resolve_image(home: &Home, PlannedService { service, draft, .. }: &mut PlannedService) -> anyhow::Result<bool> {
    let image = image::ensure(home, &draft.shared, &service.image, PullPolicy::Missing)?;
    run::apply_image(&mut draft.workload, &image)?;

    let host_paths: Vec<_> = draft.workload.guest.mounts.iter().map(|mount| &mount.host_path).collect();
    let settings = (service.workload(), &service.rules, host_paths, image.id.as_str());
    let mut hash = Sha256::new_with_prefix(serde_json::to_vec(&settings)?);
    let Workload { name, service: names, grants, guest, .. } = &draft.workload;
    hash.update(serde_json::to_vec(&(name, names, grants, &guest.options.hostnames))?);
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

/// Returns the differences from Docker that are likely to surprise. `is_complete` says that `plan` has all services.
pub(super) fn warnings(
    project: &Project,
    plan: &[PlannedService],
    mut all: Vec<Workload>,
    is_complete: bool,
) -> Vec<String> {
    let missing = project.document.variables.missing.borrow();
    let mut warnings: Vec<_> = missing.iter().map(|name| format!("{name} is not set, so it is empty")).collect();
    warnings.extend(project.document.warnings.take());

    all.retain(|workload| {
        plan.iter().all(|planned| planned.draft.workload.qualified_name() != workload.qualified_name())
    });
    if is_complete {
        for Workload { name, .. } in all.iter().filter(|workload| workload.project.as_ref() == Some(&project.name)) {
            warnings.push(format!("{name} is no longer in the file: run `nova rm -f {name}`"));
        }
    }
    all.extend(plan.iter().map(|planned| planned.draft.workload.clone()));

    for PlannedService { service, draft, .. } in plan {
        let key = &service.key;
        let grants = &draft.workload.grants;

        // A job that has completed cannot be called.
        let is_callee = |other: &&PlannedService| {
            service.depends_on.get(&other.service.key).is_some_and(|condition| *condition != Condition::Completed)
        };
        for callee in plan.iter().filter(is_callee).map(|callee| &callee.draft.workload) {
            if !grants.iter().any(|grant| names::is_grant_to(grant, &draft.workload, callee)) {
                let name = callee.short_name();
                warnings.push(format!("{key} depends on {name} but cannot call it: add {name} to its `x-nova.allow`"));
            }
        }

        for grant in grants {
            if let Some(cause) = rules::inactive_cause(grant, &draft.workload, &all) {
                warnings.push(format!("`{grant}` in the `x-nova.allow` of {key} has no effect yet: {cause}"));
            }
        }
    }

    warnings
}
