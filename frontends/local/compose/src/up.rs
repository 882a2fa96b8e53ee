//! The commands `nova up` and `nova down`.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use nova_images::store::Image;
use nova_local::home::Home;
use nova_local::rules::{self, peers};
use nova_local::{compat, names, records, secret, volume};
use nova_local_api::Workload;
use nova_proto::spec::Runtime;
use sha2::{Digest, Sha256};

use super::mounts::Volumes;
use super::project::{self, PlanOptions, PlannedService, Project};
use super::runner::Runner;
use super::service::Condition;
use super::sources::Sources;
use super::{approval, discovery, images, naming, ownership, ports};
use crate::rules::RuleArgs;
use crate::{build, emulation, lifecycle, limits, node, output, run};

#[derive(clap::Args)]
struct ProjectArgs {
    /// A Compose file; later ones override it [default: compose.yaml] [env: COMPOSE_FILE]
    #[arg(short, long)]
    file: Vec<PathBuf>,
    /// Read the project's variables from this file instead of .env
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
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
    /// Also start the services of this profile [env: COMPOSE_PROFILES]
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// The default for `x-nova.isolation`; `container` shares the host's kernel, and is weaker
    #[arg(long, value_name = "KIND", value_parser = run::args::isolation_parser())]
    isolation: Option<Runtime>,

    /// Build images even if they have been built before
    #[arg(long, help_heading = "Build")]
    build: bool,
    /// Allow calls from RUN steps, as with `nova run --allow`
    #[arg(long, value_name = "GRANT", help_heading = "Build")]
    build_allow: Vec<String>,
    /// Allow RUN steps a package registry, such as apt, npm or pypi
    #[arg(long, value_name = "NAME", value_delimiter = ',', help_heading = "Build")]
    build_preset: Vec<String>,
    /// Add a secret to the requests of RUN steps, as with `nova run --secret`
    #[arg(long, value_name = "NAME@HOST", help_heading = "Build")]
    build_secret: Vec<String>,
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
        let files = discovery::find(home, &self.file, &self.env_file)?;
        let sources = Sources::enter(home, &files);
        let project = sources.and_then(|sources| Project::open(home, sources, self.project_name.as_deref()));
        let context = || format!("cannot use {}", files.compose[0].display());
        let project = project.with_context(context)?;

        ownership::check_name(home, &project)?;
        read(project).with_context(context)
    }
}

impl UpArgs {
    fn plan_options(&self) -> PlanOptions {
        let build_rules = RuleArgs {
            allow: self.build_allow.clone(),
            preset: self.build_preset.clone(),
            secret: self.build_secret.clone(),
            ..RuleArgs::default()
        };

        PlanOptions {
            services: self.services.clone(),
            profiles: self.profile.clone(),
            isolation: self.isolation,
            rebuilds: self.build,
            build_rules,
        }
    }
}

pub(crate) fn up(home: &Home, args: &UpArgs) -> anyhow::Result<()> {
    let (mut plan, project) = args.project.read(home, |project| {
        let plan = project.plan(home, &args.plan_options())?;
        Ok((plan, project))
    })?;

    ports::avoid_privileged(&mut plan);
    approval::obtain(home, &project, &plan, args.yes)?;
    for warning in warnings(&project, &plan, records::list(home)?) {
        output::note(&format!("nova: warning: {warning}"));
    }

    for planned in &mut plan {
        node::print_notes(compat::warnings(&planned.draft.workload));
        planned.draft.ownership = Some(project.ownership());
        planned.draft.set_emulation(args.allow_emulation);
        if let Some(build) = &mut planned.build {
            build.builder.set_emulation(args.allow_emulation);
        }
    }

    let lock = ownership::ProjectLock::acquire(home, &project)?;
    check_before_pull(home, &project, &plan)?;
    let images = images::obtain(home, &project.name, &mut plan, args.build)?;
    let with_healthcheck = apply_images(&mut plan, &images)?;

    // Services with a restart policy start with the node.
    node::client(home).ensure_running()?;

    let existing = records::list(home)?;
    let blocking = ports::check(home, &plan, &existing)?;
    check_before_stop(home, &project, &plan, &existing)?;

    ownership::claim_name(home, &project)?;
    for workload in &blocking {
        lifecycle::stop_one(home, workload)?;
    }

    if !args.detach && !args.wait {
        return Runner::run_in_foreground(home, plan, lock);
    }

    let mut runner = Runner::detached(home);
    runner.start(plan, lock)?;
    if args.wait {
        runner.wait_until_ready(&with_healthcheck)?;
    }

    runner.check_memory()
}

pub(crate) fn down(home: &Home, args: &DownArgs) -> anyhow::Result<()> {
    // The file may be gone, or may have problems that do not matter here.
    let mut build_cache = None;
    let (name, volumes) = match &args.project.project_name {
        Some(name) if !args.volumes => (name.clone(), Default::default()),
        _ => args.project.read(home, |project| {
            let mut volumes = Volumes::new();
            if args.volumes {
                volumes = project.volumes();
                build_cache = Some(build::cache_volume(&project.build_scope()));
                project.document.retain_findings(&[]);
                project.document.check()?;
            }

            if !args.yes && !project.is_named_by_user {
                confirm_removal(home, &project, &volumes)?;
            }
            Ok((project.name, volumes))
        })?,
    };
    project::check_name(&name)?;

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
    if let Some(cache) = build_cache {
        volume::remove(home, &cache)?;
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

/// Makes the checks of the host that need no image.
fn check_before_pull(home: &Home, project: &Project, plan: &[PlannedService]) -> anyhow::Result<()> {
    check_volumes(home, project, plan)?;

    let existing = records::list(home)?;
    if existing.iter().any(|workload| workload.project.as_ref() == Some(&project.name)) {
        node::client(home).ensure_running()?;
    }
    ports::check(home, plan, &existing)?;

    let mut others: Vec<_> = existing.iter().filter(|it| !plan.iter().any(|planned| planned.owns(it))).collect();
    for workload in plan.iter().map(|planned| &planned.draft.workload) {
        limits::check(home, workload)?;
        volume::check_sharing(home, workload)?;
        secret::check_files(workload, &others)?;
        others.push(workload);
    }

    // Whether the other services will be recreated depends on their images.
    for planned in plan {
        let workload = &planned.draft.workload;
        let may_be_reused = existing.iter().any(|it| planned.owns(it) && it.image_name == workload.image_name);
        if !may_be_reused {
            emulation::check(home, workload)?;
        }
    }

    Ok(())
}

/// Makes the remaining checks of the services that will be created, while their predecessors still run.
fn check_before_stop(
    home: &Home,
    project: &Project,
    plan: &[PlannedService],
    existing: &[Workload],
) -> anyhow::Result<()> {
    let workloads: Vec<_> = plan.iter().map(|planned| &planned.draft.workload).collect();
    if let Some(first) = workloads.first() {
        peers::check_rule_count(first, &workloads)?;
    }

    for planned in plan.iter().filter(|planned| !existing.iter().any(|workload| planned.can_reuse(workload))) {
        let mut workload = planned.draft.workload.clone();
        volume::inherit(home, &project.volume_owners, &mut workload)?;
        volume::check_sharing(home, &workload)?;

        run::check_tools(&workload)?;
        emulation::check(home, &workload)?;
        run::create_host_paths(&workload.guest.mounts)?;
    }
    Ok(())
}

/// Checks that the external volumes in use exist, and that no other belongs to another project.
fn check_volumes(home: &Home, project: &Project, plan: &[PlannedService]) -> anyhow::Result<()> {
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

    ensure!(
        missing.is_empty(),
        "external volumes are missing: remove `external`, or run\n  nova volume create {}",
        missing.join(" ")
    );
    Ok(())
}

/// Returns the keys of the services that have a health check.
fn apply_images(plan: &mut [PlannedService], images: &images::Images) -> anyhow::Result<Vec<String>> {
    let mut with_healthcheck = Vec::new();
    for planned in &mut *plan {
        let image = &images[&planned.draft.workload.image_name];
        if apply_image(planned, image)? {
            with_healthcheck.push(planned.service.key.clone());
        }
    }

    for (key, dependency) in plan.iter().flat_map(|planned| &planned.service.depends_on) {
        ensure!(
            dependency.condition != Condition::Healthy || with_healthcheck.contains(key),
            "cannot wait for {key} to be healthy: add a `healthcheck` to it, or use `service_started`"
        );
    }
    Ok(with_healthcheck)
}

/// Completes the service's workload and sets its hash. Returns whether it has a health check.
fn apply_image(PlannedService { service, draft, .. }: &mut PlannedService, image: &Image) -> anyhow::Result<bool> {
    run::apply_image(&mut draft.workload, image)?;
    for mount in &mut draft.workload.guest.mounts {
        mount.shared |= service.lends_volumes && mount.volume.as_deref().is_some_and(volume::is_anonymous);
    }

    let host_paths: Vec<_> = draft.workload.guest.mounts.iter().map(|mount| &mount.host_path).collect();
    let settings = (service.workload(), &service.rules, host_paths, image.id.as_str());
    let mut hash = Sha256::new_with_prefix(serde_json::to_vec(&settings)?);
    let Workload { name, service: names, grants, networks, guest, published, .. } = &draft.workload;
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
pub(super) fn warnings(project: &Project, plan: &[PlannedService], mut all: Vec<Workload>) -> Vec<String> {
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
    all.extend(plan.iter().map(|planned| planned.draft.workload.clone()));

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
