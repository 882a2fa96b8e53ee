//! `nova up` and `nova down`.

mod display;

use std::path::PathBuf;

use anyhow::Context;
use nova_build::BuildOutput;
use nova_compose::{NewAccess, Plan, PlanOptions, ProjectSelector, ReadyProject, Removal, Runner};
use nova_local::home::Home;
use nova_local_client::{AccessRequest, LocalNode};
use nova_proto::spec::Runtime;

use self::display::{ProjectDisplay, watch_signals};
use crate::build::AuditedDenials;
use crate::{node, observe, output, run};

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

pub(crate) fn up(home: &Home, args: &UpArgs) -> anyhow::Result<()> {
    let node = node::local(home);
    let display = ProjectDisplay::default();

    let plan = Plan::new(&node, &display, &args.project.to_selector(), args.plan_options())?;
    if let Some(access) = plan.new_access() {
        ask_for_approval(&access, args.yes)?;
    }
    let approved = plan.approve()?;

    let mut build_output = BuildOutput { writer: &mut std::io::stderr(), denials: &AuditedDenials(home.clone()) };
    let project = approved.prepare(&mut build_output)?;
    if !args.detach && !args.wait {
        return run_in_foreground(&node, project);
    }

    Runner::new(&node, &display).run_detached(project, args.wait)?;
    Ok(())
}

fn ask_for_approval(access: &NewAccess, yes: bool) -> anyhow::Result<()> {
    let NewAccess { project, file, is_additional, count, description } = access;
    let amount = if *is_additional { "more" } else { "this" };
    let file = output::escape(&file.to_string_lossy());
    output::note(&format!("Project {project} ({file}) asks for {amount} access:\n{description}"));

    if yes {
        return Ok(());
    }

    // The count reveals a list that was padded to scroll its start away.
    let subject = if *count == 1 { "it".to_owned() } else { format!("all {count}") };
    output::confirm(&format!("Allow {subject}?"))
}

fn run_in_foreground(node: &LocalNode, project: ReadyProject) -> anyhow::Result<()> {
    watch_signals().context("failed to install signal handlers")?;

    let display = ProjectDisplay { prefix_width: project.service_names().map(str::len).max().unwrap_or(0) };
    let mut runner = Runner::new(node, &display);
    let result = runner.run_attached(project);

    runner.report_output()?;
    for workload in runner.workloads() {
        observe::print_summary(node.home(), workload)?;
    }

    Ok(result?)
}

pub(crate) fn down(home: &Home, args: &DownArgs) -> anyhow::Result<()> {
    let removal = Removal::new(home, &args.project.to_selector(), args.volumes)?;
    if !args.yes
        && let Some(file) = removal.file()
    {
        confirm_removal(home, &removal).with_context(|| format!("cannot use {}", file.display()))?;
    }

    removal.run(&node::local(home), &ProjectDisplay::default())?;
    Ok(())
}

fn confirm_removal(home: &Home, removal: &Removal) -> anyhow::Result<()> {
    if !removal.needs_confirmation(home)? {
        return Ok(());
    }

    output::note(&format!("nova: project {} was started from another file, or with -p", removal.name()));
    output::confirm("Remove it?")
}

impl ProjectArgs {
    fn to_selector(&self) -> ProjectSelector {
        ProjectSelector { files: self.file.clone(), env_files: self.env_file.clone(), name: self.project_name.clone() }
    }
}

impl UpArgs {
    fn plan_options(&self) -> PlanOptions {
        let build_access = AccessRequest {
            allow: self.build_allow.clone(),
            preset: self.build_preset.clone(),
            secret: self.build_secret.clone(),
            ..AccessRequest::default()
        };

        PlanOptions {
            services: self.services.clone(),
            profiles: self.profile.clone(),
            isolation: self.isolation,
            allows_emulation: self.allow_emulation,
            rebuilds: self.build,
            build_access,
        }
    }
}
