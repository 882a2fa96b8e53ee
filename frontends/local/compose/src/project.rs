//! Validates a project, and plans the workloads of its services.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::volume::VolumeOwners;
use nova_local::{names, records};
use nova_local_api::{Ownership, Workload, WorkloadSpec};
use nova_local_client::{AccessRequest, Draft, LocalNode, validate};
use nova_proto::spec::Runtime;
use nova_registry::PullPolicy;

use crate::error::ProjectError;
use crate::file::document::Document;
use crate::file::loader;
use crate::file::sources::Sources;
use crate::file::yaml::Yaml;
use crate::service::Service;
use crate::service::build::PlannedBuild;
use crate::service::mounts::{self, Volumes};
use crate::{selection, sharing};

/// A Compose project.
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) document: Document,
    /// The resolved directory of its file.
    pub(crate) dir: PathBuf,
    /// Whether its name is from the command line, as opposed to its files or directory.
    pub(crate) is_named_by_user: bool,
    pub(crate) volume_owners: VolumeOwners,
}

/// A service that is ready to be created.
pub(crate) struct PlannedService {
    pub(crate) service: Service,
    pub(crate) draft: Draft,
    pub(crate) build: Option<PlannedBuild>,
    /// The other services on each of its networks, whether they are planned or exist.
    pub(crate) peers: BTreeMap<String, BTreeSet<String>>,
}

/// The user's choices that affect the plan.
#[derive(Default)]
pub struct PlanOptions {
    /// The services to start with their dependencies. Empty for all enabled services.
    pub services: Vec<String>,
    /// The enabled profiles. Empty for those in `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// The runtime of the services that name none.
    pub isolation: Option<Runtime>,
    /// Whether microVMs may be emulated if KVM does not work.
    pub allows_emulation: bool,
    /// Whether images are built even if they have been built before.
    pub rebuilds: bool,
    /// The access that all builds get, besides their own.
    pub build_access: AccessRequest,
}

impl PlannedService {
    pub(crate) fn owns(&self, workload: &Workload) -> bool {
        workload.qualified_name() == self.draft.workload.qualified_name()
    }

    /// Returns whether `workload` is this service, and is up to date. It keeps its opt-in to emulation.
    pub(crate) fn can_reuse(&self, workload: &Workload) -> bool {
        let wanted = &self.draft.workload;
        let lacks_opt_in = wanted.guest.allow_emulation && !workload.guest.allow_emulation;
        self.owns(workload) && workload.service_hash == wanted.service_hash && !lacks_opt_in
    }
}

impl Project {
    /// Reads the Compose files and their variables.
    pub(crate) fn open(home: &Home, sources: Sources, name: Option<&str>) -> Result<Self, ProjectError> {
        let dir = sources.dir().to_owned();
        let files = sources.read_compose_files()?;
        let document = Document::new(sources.read_variables()?, sources);

        let project = Self::new(document, files, name, &dir)?;
        Ok(Self { volume_owners: VolumeOwners::load(home)?, ..project })
    }

    pub(crate) fn new(
        mut document: Document,
        files: Vec<Yaml>,
        name: Option<&str>,
        dir: &Path,
    ) -> Result<Self, ProjectError> {
        let is_named_by_user = name.is_some();
        let name = match name.or(document.variables.setting("COMPOSE_PROJECT_NAME")) {
            Some(name) => name.to_owned(),
            None => default_name(&document, &files, dir)?,
        };
        check_name(&name)?;

        document.variables.add_defaults([("COMPOSE_PROJECT_NAME".to_owned(), name.clone())]);
        document.root = loader::load(&document, files, dir);
        Ok(Self { name, document, dir: dir.to_owned(), is_named_by_user, volume_owners: VolumeOwners::default() })
    }

    pub(crate) fn volumes(&self) -> Volumes {
        mounts::volumes(&self.document.root().get("volumes"), &self.name, &self.volume_owners)
    }

    /// Returns the text that separates the project's built images and build cache from all others.
    pub(crate) fn build_scope(&self) -> String {
        format!("compose:{}:{}", self.dir.display(), self.name)
    }

    fn services(&self) -> Vec<Service> {
        let [section, ..] = self.document.root().only(["services", "networks", "volumes", "secrets", "configs"]);

        let mut name_owners = BTreeMap::new();
        let volumes = self.volumes();
        let mut services = Vec::<Service>::new();
        for (key, node) in section.entries() {
            self.document.enter(Some(key));
            let service = Service::parse(key, &node, &self.name, &volumes);

            for (other, dependency) in &service.depends_on {
                if dependency.is_required && section.value.get(other).is_none() {
                    node.report(format!("it depends on {other:?}, but there is no such service"));
                }
            }
            self.document.enter(None);

            let name = &service.naming.names.name;
            if let Some(other) = name_owners.insert(name.clone(), key.to_owned()) {
                node.report(format!("{other} also has the host name {name}; rename one of them"));
            }

            services.push(service);
        }

        if services.is_empty() {
            section.report("there are none; add a service");
        }

        services
    }

    pub(crate) fn ownership(&self) -> Ownership {
        let own = self.volumes().into_values().filter(|volume| !volume.is_external);
        Ownership { project: self.name.clone(), dir: self.dir.clone(), volumes: own.map(|it| it.name).collect() }
    }

    /// Returns the services to start, with their dependencies first.
    ///
    /// # Errors
    /// Fails with all problems of these services.
    pub(crate) fn plan(&self, node: &LocalNode, options: &PlanOptions) -> Result<Vec<PlannedService>, ProjectError> {
        let profiles = self.profiles(options);
        let mut omitted = self.services();
        self.claim_aliases(&mut omitted, &profiles);
        self.link_services(&mut omitted, options);

        let existing = records::list(node.home())?;
        let mut named = self.name_workloads(&existing, &omitted)?;
        let shared = SharedPaths::load(node.home())?.with_mounts(omitted.iter().flat_map(|service| &service.mounts));
        self.document.sources.recheck(&shared)?;

        let selected = selection::select(&mut omitted, &options.services, &profiles)?;
        let mut selected = selection::order(selected)?;
        self.document.retain_findings(&selected.iter().flat_map(Service::origins).collect::<Vec<_>>());
        sharing::copy_declared(&mut selected);
        sharing::mark_shared(node.home(), &mut selected, &omitted)?;

        // The variables of a disabled service are not approved, so they must not affect the names of another.
        let disabled: Vec<_> = omitted.iter().filter(|service| !selection::is_enabled(service, &profiles)).collect();
        named.retain(|workload| disabled.iter().all(|service| service.naming.names.name != workload.short_name()));

        let mut plan = Vec::new();
        for mut service in selected {
            service.settings.guest.runtime = service.settings.guest.runtime.or(options.isolation);

            let section = self.document.root().get("services").get(&service.key);
            let build = match &service.build {
                Some(settings) => {
                    let planned = settings.plan(node, self.build_scope(), &options.build_access, &shared);
                    section.get("build").check(planned)
                }
                None => None,
            };

            if let Some(draft) = section.check(self.draft(node, &shared, &service, &named)) {
                plan.push(PlannedService { service, draft, build, peers: BTreeMap::new() });
            }
        }

        self.document.check()?;
        if plan.is_empty() {
            return Err(ProjectError::NothingEnabled);
        }

        find_peers(&mut plan, existing);
        Ok(plan)
    }

    fn profiles(&self, options: &PlanOptions) -> Vec<String> {
        if !options.profiles.is_empty() {
            return options.profiles.clone();
        }

        let list = self.document.variables.setting("COMPOSE_PROFILES").unwrap_or_default();
        list.split(',').map(|profile| profile.trim().to_owned()).collect()
    }

    /// Gives each alias to one enabled service. Alternatives in different profiles often have the same one.
    fn claim_aliases(&self, services: &mut [Service], profiles: &[String]) {
        let mut enabled: Vec<_> = services.iter_mut().filter(|it| selection::is_enabled(it, profiles)).collect();
        let mut owners = enabled.iter().map(|it| (it.naming.names.name.clone(), it.key.clone())).collect();
        for Service { key, naming, .. } in &mut enabled {
            naming.claim_aliases(key, &self.document.root().get("services").get(key), &mut owners);
        }
    }

    /// Applies the settings that one service has because of another.
    fn link_services(&self, services: &mut [Service], options: &PlanOptions) {
        let mut builds = BTreeMap::new();
        let mut lenders = BTreeSet::new();
        for service in &mut *services {
            if service.pull == PullPolicy::Always && !service.image.is_empty() && !options.rebuilds {
                service.build = None;
            }

            if let Some(build) = &service.build
                && let Some(name) = service.docker_image_name(&self.name)
            {
                builds.insert(name, build.clone());
            }
            lenders.extend(service.volumes_from.iter().map(|source| source.service.clone()));
        }

        for service in services {
            service.lends_volumes = lenders.contains(&service.key);
            if service.build.is_none() && !builds.is_empty() {
                service.build = service.docker_image_name(&self.name).and_then(|name| builds.get(&name).cloned());
            }
        }
    }

    /// Returns a workload for each service, with only its names.
    fn name_workloads(&self, existing: &[Workload], services: &[Service]) -> Result<Vec<Workload>, ProjectError> {
        let mut all = existing.to_vec();
        for Service { naming, settings, .. } in services {
            all.push(Workload::from(WorkloadSpec {
                name: naming.workload_name(&self.name, &all)?,
                project: Some(self.name.clone()),
                service: Some(naming.names.clone()),
                networks: settings.networks.clone(),
                ..WorkloadSpec::default()
            }));
        }

        Ok(all.split_off(existing.len()))
    }

    fn draft(
        &self,
        node: &LocalNode,
        shared: &SharedPaths,
        service: &Service,
        named: &[Workload],
    ) -> Result<Draft, ProjectError> {
        let own = named.iter().find(|workload| workload.short_name() == service.naming.names.name);
        let mut workload = service.workload();
        workload.project = Some(self.name.clone());
        workload.name = own.map(|workload| workload.name.clone()).unwrap_or_default();
        workload.service = Some(service.naming.names.clone());
        if let Some(build) = &service.build {
            workload.image_name = build.tag(&self.name, &self.build_scope())?;
        }

        let mut draft = Draft::new(node, workload, &service.rules, shared.clone())?;
        let workload = &mut draft.workload;
        workload.grants = workload.grants.iter().map(|grant| names::canonical(grant, workload, named)).collect();
        workload.guest.options.hostnames = hostnames(service, workload, named);

        let is_narrowed = service.allows_nothing || workload.names_peers();
        for membership in workload.networks.values_mut() {
            membership.is_inbound_only |= is_narrowed;
        }

        // Two grants may have named one service by different aliases.
        nova_local::rules::check(workload)?;
        validate(workload)?;
        Ok(draft)
    }
}

/// Checks the name of a project. Those with a dot are reserved for `nova serve`.
pub(crate) fn check_name(name: &str) -> Result<(), ProjectError> {
    if !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_name_char) {
        return Err(ProjectError::InvalidName { name: name.to_owned() });
    }
    Ok(())
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c)
}

/// Derives the project's name from the last top-level `name`, or from the directory.
fn default_name(document: &Document, files: &[Yaml], dir: &Path) -> Result<String, ProjectError> {
    let written = files.iter().rev().find_map(|file| document.node(&file.value, "").get("name").text());
    let mut name = document
        .variables
        .interpolate(&written.unwrap_or_default())
        .map_err(|cause| ProjectError::NameVariable { cause })?;
    if name.is_empty() {
        name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    }

    let name = name.to_ascii_lowercase().replace(|c| !is_name_char(c), "");
    Ok(name.trim_start_matches(['-', '_']).to_owned())
}

/// Returns the names by which a service reaches itself. The first is its host name.
fn hostnames(service: &Service, workload: &WorkloadSpec, named: &[Workload]) -> Vec<String> {
    let mut hostnames = service.naming.hostnames();
    for alias in workload.networks.values().flat_map(|membership| &membership.aliases) {
        let is_taken = names::is_external(alias, workload) || names::resolve(alias, workload, named).is_some();
        if !is_taken && !hostnames.contains(alias) {
            hostnames.push(alias.clone());
        }
    }
    hostnames
}

fn find_peers(plan: &mut [PlannedService], mut all: Vec<Workload>) {
    all.retain(|workload| !plan.iter().any(|planned| planned.owns(workload)));
    all.extend(plan.iter().map(|planned| planned.draft.workload.clone().into()));

    for PlannedService { draft, peers, .. } in plan {
        for other in &all {
            for (network, _) in draft.workload.shared_networks(other) {
                peers.entry(network.clone()).or_default().insert(other.short_name().to_owned());
            }
        }
    }
}
