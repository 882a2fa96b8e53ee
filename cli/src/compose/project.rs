//! Finds and validates a Compose file, and orders its services.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::volume::VolumeOwners;
use nova_local::{names, records};
use nova_proto::local::{ExposedPort, Ownership, Workload};

use super::document::Document;
use super::naming;
use super::service::{Service, Volume, Volumes};
use super::sources::Sources;
use super::variables::Variables;
use crate::run::Draft;

/// The default file names.
const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

/// A Compose project.
pub(super) struct Project {
    pub(super) name: String,
    pub(super) document: Document,
    /// The resolved directory of its file.
    pub(super) dir: PathBuf,
    /// Whether its name is from the command line, as opposed to its files or directory.
    pub(super) is_named_by_user: bool,
    pub(super) volume_owners: VolumeOwners,
}

/// A service that is ready to be created.
pub(super) struct PlannedService {
    pub(super) service: Service,
    pub(super) draft: Draft,
    /// Length of its longest chain of dependencies.
    pub(super) depth: usize,
}

/// Returns the default Compose file of the current directory or its nearest parent that has one.
pub(super) fn find_file() -> anyhow::Result<PathBuf> {
    let dir = std::env::current_dir()?;
    let file = dir.ancestors().flat_map(|dir| FILE_NAMES.map(|name| dir.join(name))).find(|file| file.is_file());
    let file = file.context("no compose.yaml in this directory or its parents: name the file with --file")?;

    // A service could otherwise replace the file by creating one of a preferred name.
    let siblings = FILE_NAMES.map(|name| file.with_file_name(name));
    if let Some(other) = siblings.iter().find(|other| **other != file && other.is_file()) {
        bail!("both {} and {} exist: remove one, or choose with --file", file.display(), other.display());
    }

    let overrides = ["override.yaml", "override.yml"].map(|extension| file.with_extension(extension));
    if let Some(other) = overrides.iter().find(|other| other.exists()) {
        bail!("cannot merge {}: flatten it with `docker compose config`, or pass --file to omit it", other.display());
    }

    Ok(file)
}

impl PlannedService {
    pub(super) fn owns(&self, workload: &Workload) -> bool {
        workload.qualified_name() == self.draft.workload.qualified_name()
    }

    /// Returns whether `workload` is this service, and is up to date. It keeps its opt-in to emulation.
    pub(super) fn can_reuse(&self, workload: &Workload) -> bool {
        let wanted = &self.draft.workload;
        let lacks_opt_in = wanted.guest.allow_emulation && !workload.guest.allow_emulation;
        self.owns(workload) && workload.service_hash == wanted.service_hash && !lacks_opt_in
    }
}

impl Project {
    /// Reads the Compose file and `.env`.
    pub(super) fn open(home: &Home, sources: Sources, name: Option<&str>) -> anyhow::Result<Self> {
        let dir = sources.dir().to_owned();
        let text = sources.read_compose_file()?;

        let environment =
            std::env::vars_os().map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let mut variables = Variables::from_host(environment.flatten());

        let defaults = match sources.read_discovered(Path::new(".env")) {
            // Python's virtual environments are often directories of this name.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
                Ok(Default::default())
            }
            Err(error) => Err(error.into()),
            Ok(text) => variables.parse_env_file(&text),
        };
        variables.add_defaults(defaults.context("failed to read .env")?);

        let document = Document::parse(&text, variables, sources)?;
        let project = Self::new(document, name, &dir)?;
        Ok(Self { volume_owners: VolumeOwners::load(home)?, ..project })
    }

    pub(super) fn new(mut document: Document, name: Option<&str>, dir: &Path) -> anyhow::Result<Self> {
        let is_named_by_user = name.is_some();
        let dir_name = dir.file_name().unwrap_or_default().to_string_lossy();
        let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
        let default = dir_name.to_ascii_lowercase().replace(|c| !is_valid(c), "");
        let name = (name.map(str::to_owned))
            .or_else(|| document.variables.get("COMPOSE_PROJECT_NAME").cloned())
            .or_else(|| document.root().get("name").text())
            .unwrap_or_else(|| default.trim_start_matches(['-', '_']).to_owned());

        document.check()?;
        ensure!(
            name.starts_with(char::is_alphanumeric) && name.chars().all(is_valid),
            "invalid project name {name:?}: pass -p with a-z, 0-9, - and _"
        );

        document.variables.add_defaults([("COMPOSE_PROJECT_NAME".to_owned(), name.clone())]);
        Ok(Self { name, document, dir: dir.to_owned(), is_named_by_user, volume_owners: VolumeOwners::default() })
    }

    pub(super) fn volumes(&self) -> Volumes {
        let mut volumes = Volumes::new();
        for (key, node) in self.document.root().get("volumes").entries() {
            let [name, external, driver] = node.only(["name", "external", "driver"]);
            if driver.text().is_some_and(|driver| driver != "local") {
                driver.report("only `local` is supported; mount other storage on the host, and share its path");
            }
            let is_external = external.boolean() == Some(true);
            let default = || {
                if is_external {
                    key.to_owned()
                } else {
                    naming::volume_name(&self.name, key, &node, &self.volume_owners)
                }
            };
            let name = name.text().unwrap_or_else(default);
            if let Err(error) = nova_model::parse_volume_name(&name) {
                node.report(format!("invalid name {name:?}: {error}; to share a path, list it under a service"));
            }

            volumes.insert(key.to_owned(), Volume { name, is_external });
        }

        volumes
    }

    fn services(&self) -> Vec<Service> {
        let [section, networks, ..] = self.document.root().only(["services", "networks", "volumes", "name", "version"]);
        for (_, network) in networks.entries() {
            let [driver] = network.only(["driver"]);
            if driver.text().is_some_and(|driver| driver != "bridge") {
                driver.report("only `bridge` is supported; remove it, and list the destinations in `x-nova.allow`");
            }
        }

        let mut name_owners = BTreeMap::new();
        let volumes = self.volumes();
        let mut services = Vec::<Service>::new();
        for (key, node) in section.entries() {
            self.document.attribute_inputs(None);
            let service = Service::parse(key, &node, &volumes);
            self.document.attribute_inputs(Some(key));

            for other in service.depends_on.keys().filter(|other| section.value.get(other).is_none()) {
                let field = if service.naming.linked.contains(other) { "links" } else { "depends_on" };
                node.get(field).report(format!("there is no service {other:?}"));
            }

            let name = &service.naming.names.name;
            if let Some(other) = name_owners.insert(name.clone(), key.to_owned()) {
                node.report(format!("{other} also has the host name {name}; rename one of them"));
            }

            services.push(service);
        }

        for Service { key, naming, .. } in &mut services {
            naming.claim_aliases(key, &section.get(key), &mut name_owners);
        }

        if services.is_empty() {
            section.report("there are none; add a service");
        }

        services
    }

    pub(super) fn ownership(&self) -> Ownership {
        let own = self.volumes().into_values().filter(|volume| !volume.is_external);
        Ownership { project: self.name.clone(), dir: self.dir.clone(), volumes: own.map(|it| it.name).collect() }
    }

    /// Returns the `selected` services, or all if that is empty, with their dependencies first.
    ///
    /// # Errors
    /// Fails with all problems of the file.
    pub(super) fn plan(&self, home: &Home, selected: &[String]) -> anyhow::Result<Vec<PlannedService>> {
        let services = self.services();
        let named = self.name_workloads(home, &services)?;

        let shared = SharedPaths::load(home)?.with_mounts(services.iter().flat_map(|service| &service.mounts));
        self.document.sources.recheck(&shared)?;

        let mut pending = Vec::new();
        for service in select(services, selected)? {
            let node = self.document.root().get("services").get(&service.key);
            if let Some(draft) = node.check(self.draft(&shared, &service, &named)) {
                pending.push((service, draft));
            }
        }
        self.document.check()?;

        let mut plan = Vec::<PlannedService>::new();
        while !pending.is_empty() {
            let depth = plan.last().map_or(0, |last| last.depth + 1);
            let is_planned = |key: &String| plan.iter().any(|planned| planned.service.key == *key);
            let ready: Vec<_> =
                pending.extract_if(.., |(service, _)| service.depends_on.keys().all(is_planned)).collect();
            if ready.is_empty() {
                let keys: Vec<_> = pending.iter().map(|(service, _)| service.key.as_str()).collect();
                bail!("`depends_on` has a cycle among {}: remove a dependency", keys.join(", "));
            }

            plan.extend(ready.into_iter().map(|(service, draft)| PlannedService { service, draft, depth }));
        }

        Ok(plan)
    }

    /// Returns a workload for each service, with only its names.
    fn name_workloads(&self, home: &Home, services: &[Service]) -> anyhow::Result<Vec<Workload>> {
        let mut all = records::list(home)?;
        let existing = all.len();
        for Service { naming, .. } in services {
            all.push(Workload {
                name: naming.workload_name(&self.name, &all)?,
                project: Some(self.name.clone()),
                service: Some(naming.names.clone()),
                ..Workload::default()
            });
        }

        Ok(all.split_off(existing))
    }

    fn draft(&self, shared: &SharedPaths, service: &Service, named: &[Workload]) -> anyhow::Result<Draft> {
        let own = named.iter().find(|workload| workload.short_name() == service.naming.names.name);
        let mut workload = service.workload();
        workload.project = Some(self.name.clone());
        workload.name = own.map(|workload| workload.name.clone()).unwrap_or_default();

        let mut draft = Draft::from_workload(workload, &service.rules, shared.clone())?;
        let workload = &mut draft.workload;
        workload.service = Some(service.naming.names.clone());
        workload.guest.options.hostnames = service.naming.hostnames();
        workload.grants = workload.grants.iter().map(|grant| names::canonical(grant, workload, named)).collect();

        // Under Compose, other services can use a published port without `expose`. Here they still need a grant.
        for published in workload.published.clone() {
            workload.expose(ExposedPort { port: published.target, protocol: "tcp".to_owned() });
        }

        Ok(draft)
    }
}

/// Returns the services named by `keys` and all that they depend on, or all services if there are no keys.
fn select(mut services: Vec<Service>, keys: &[String]) -> anyhow::Result<Vec<Service>> {
    if keys.is_empty() {
        return Ok(services);
    }
    if let Some(key) = keys.iter().find(|key| services.iter().all(|service| service.key != **key)) {
        bail!("there is no service {key:?}");
    }

    let mut wanted = keys.to_vec();
    let mut selected = Vec::new();
    while let Some(index) = services.iter().position(|service| wanted.contains(&service.key)) {
        wanted.extend(services[index].depends_on.keys().cloned());
        selected.push(services.remove(index));
    }

    Ok(selected)
}
