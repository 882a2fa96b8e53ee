//! Translates a service to a workload.

pub(crate) mod build;
mod files;
pub(crate) mod mounts;
pub(crate) mod naming;
mod networks;
pub(crate) mod settings;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};

use nova_local::compat::{self, Ignored};
use nova_local_api::{ExposedPort, PublishedPort, WorkloadSpec};
use nova_local_client::values::{parse_isolation, parse_millis};
use nova_local_client::{AccessRequest, ParseGrantError, Preset, PresetError, parse_grant};
use nova_model::spec::{HealthcheckSpec, MountSpec};
use nova_registry::PullPolicy;

use self::build::BuildSettings;
use self::mounts::{VolumeSource, Volumes};
use self::naming::Naming;
use crate::file::document::Node;
use crate::file::error::FileError;

/// A service of a Compose file.
#[derive(Default)]
pub(crate) struct Service {
    /// Its key in `services`.
    pub(crate) key: String,
    pub(crate) naming: Naming,
    /// May be empty if it has a `build`.
    pub(crate) image: String,
    pub(crate) pull: PullPolicy,
    pub(crate) build: Option<BuildSettings>,
    /// Whether it has `pull_policy: build`.
    pub(crate) always_builds: bool,
    pub(crate) profiles: Vec<String>,
    /// Whether it has 0 replicas.
    pub(crate) is_scaled_down: bool,
    pub(crate) depends_on: BTreeMap<String, Dependency>,
    /// Length of its longest chain of dependencies.
    pub(crate) depth: usize,
    pub(crate) healthcheck: HealthcheckSpec,
    /// `volumes`.
    pub(crate) mounts: Vec<MountSpec>,
    pub(crate) volumes_from: Vec<VolumeSource>,
    /// Whether the `volumes_from` of another service names it.
    pub(crate) lends_volumes: bool,
    pub(crate) rules: AccessRequest,
    /// Whether its `x-nova.allow` is an empty list.
    pub(crate) allows_nothing: bool,
    /// The values of the remaining keys.
    pub(crate) settings: WorkloadSpec,
}

/// An entry of `depends_on`.
#[derive(Clone, Copy)]
pub(crate) struct Dependency {
    pub(crate) condition: Condition,
    /// Whether the dependent cannot start without it.
    pub(crate) is_required: bool,
    /// Whether the dependent restarts after it has been recreated.
    pub(crate) restarts: bool,
}

/// A state of a service that can be waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Started,
    Healthy,
    Completed,
}

impl Service {
    /// Parses a service. Problems are reported to the document, and their values are left out.
    pub(crate) fn parse(key: &str, node: &Node<'_>, project: &str, volumes: &Volumes) -> Self {
        let mut service = Self { key: key.to_owned(), ..Self::default() };
        service.naming = Naming::parse(key, node);
        service.mounts = mounts::parse(&node.get("volumes"), volumes);
        service.image_source(node);

        // `environment` and `labels` take precedence.
        service.settings.guest.env = env_files(&node.get("env_file"));
        service.settings.labels = env_files(&node.get("label_file"));

        for (key, _) in node.fields() {
            match key {
                "container_name" | "hostname" | "domainname" | "links" | "networks" | "network_mode" => {}
                "image" | "build" | "pull_policy" | "deploy" => {}
                "volumes" | "env_file" | "label_file" | "secrets" | "configs" => {}
                _ => service.field(key, node),
            }
        }

        service.replicas(&node.get("deploy").get("replicas"));
        settings::deploy(&node.get("deploy"), &mut service.settings.guest);
        files::configure(node, &mut service.settings.guest);

        // Under Compose, other services can use a published port without `expose`.
        for published in service.settings.published.clone() {
            service.settings.expose(ExposedPort { port: published.target, protocol: "tcp".to_owned() });
        }
        networks::configure(node, project, &mut service.settings);

        let implied = Dependency { condition: Condition::Started, is_required: true, restarts: false };
        for key in service.naming.linked.iter().chain(service.volumes_from.iter().map(|source| &source.service)) {
            service.depends_on.entry(key.clone()).or_insert(implied);
        }

        service
    }

    /// Returns the state of the service `key` that this one waits for.
    pub(crate) fn condition(&self, key: &str) -> Option<Condition> {
        self.depends_on.get(key).map(|dependency| dependency.condition)
    }

    /// Returns whether its `volumes_from` names the service `key`.
    pub(crate) fn borrows_from(&self, key: &str) -> bool {
        self.volumes_from.iter().any(|source| source.service == key)
    }

    /// Returns the names on the node of its named volumes.
    pub(crate) fn volume_names(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| mount.volume.as_deref()).filter(|name| !name.is_empty())
    }

    /// Returns the keys of the services that its settings come from: its own, and that of the one that builds its image.
    pub(crate) fn origins(&self) -> impl Iterator<Item = &str> {
        self.build.iter().map(|build| build.service.as_str()).chain([self.key.as_str()])
    }

    /// Returns the normalized name that its image would have under Docker.
    pub(crate) fn docker_image_name(&self, project: &str) -> Option<String> {
        let default = format!("{project}-{}", self.key);
        nova_registry::parse_tag(if self.image.is_empty() { &default } else { &self.image }).ok()
    }

    /// Returns the workload that the service describes, without its names and rules.
    pub(crate) fn workload(&self) -> WorkloadSpec {
        let mut workload = self.settings.clone();
        workload.image_name.clone_from(&self.image);
        workload.guest.mounts.splice(..0, self.mounts.clone());
        if self.healthcheck != HealthcheckSpec::default() {
            workload.guest.healthcheck = Some(self.healthcheck.clone());
        }
        workload
    }

    fn field(&mut self, key: &str, service: &Node<'_>) {
        let node = &service.get(key);
        let guest = &mut self.settings.guest;
        match key {
            "command" => {
                guest.command = words(node);
                guest.options.clear_command = guest.command.is_empty();
            }
            "entrypoint" => guest.entrypoint = Some(words(node)),
            "working_dir" => guest.workdir = node.non_empty(),
            // `$UID:$GID` leaves a colon, since shells do not export these.
            "user" => guest.user = node.non_empty().filter(|user| user != ":"),
            "restart" => guest.restart = node.non_empty().filter(|_| node.is_set()),
            "stop_signal" => guest.stop_signal = node.non_empty(),
            "stop_grace_period" => {
                guest.options.stop_timeout_s = node.parse(parse_millis).map(|millis| millis.div_ceil(1000))
            }
            "tmpfs" => guest.mounts = node.parse_items(compat::parse_tmpfs),
            "init" => guest.options.init = node.is_true(),
            "read_only" => guest.options.read_only = node.is_true(),
            "tty" => guest.tty = node.is_true(),
            "stdin_open" => guest.stdin = node.is_true(),
            "labels" => self.labels(node),
            "ports" => self.ports(node),
            "expose" => self.expose(node),
            "environment" => self.environment(node),
            "healthcheck" => self.healthcheck = healthcheck(node),
            "depends_on" => self.dependencies(node),
            "profiles" => self.profiles = node.texts(),
            "scale" => self.replicas(node),
            "volumes_from" => self.volumes_from = node.parse_items(VolumeSource::parse),
            "x-nova" => self.extension(node),
            _ => settings::apply(key, service, guest),
        }
    }

    /// Reads `image`, `build` and `pull_policy`.
    fn image_source(&mut self, service: &Node<'_>) {
        let policy = service.get("pull_policy");
        match policy.non_empty().as_deref() {
            None | Some("missing" | "if_not_present") => {}
            Some("never") => self.pull = PullPolicy::Never,
            Some("build") => self.always_builds = true,
            Some("always" | "daily" | "weekly") => self.pull = PullPolicy::Always,
            Some(interval) if interval.starts_with("every_") => self.pull = PullPolicy::Always,
            Some(_) => policy.report("expected always, never, missing or build"),
        }

        let node = service.get("build");
        if node.value.is_null() {
            self.image = service.get("image").required_text().unwrap_or_default();
            return;
        }

        self.image = service.get("image").text().unwrap_or_default();
        let build = BuildSettings::parse(&self.key, &node);
        if self.image.is_empty() || self.always_builds || build.has_sources() {
            self.build = Some(build);
        } else {
            node.warn("there is no Dockerfile on this machine, so `image` is used");
        }
    }

    fn extension(&mut self, node: &Node<'_>) {
        self.rules = access_request(node);
        self.allows_nothing = node.get("allow").value.is_array() && self.rules.allow.is_empty();

        for (key, field) in &node.fields() {
            match *key {
                "allow" | "presets" | "secrets" => {}
                "build" => {
                    field.only(["allow", "presets", "secrets"]);
                    if let Some(build) = &mut self.build {
                        build.rules = access_request(field);
                    }
                }
                "isolation" => self.settings.guest.runtime = field.parse(parse_isolation),
                "dedicated" => self.settings.is_dedicated = field.is_true(),
                "max_connections" => self.settings.max_connections = field.parse(nova_model::parse_max_connections),
                _ => field
                    .report("unknown key; use allow, presets, secrets, build, isolation, dedicated or max_connections"),
            }
        }
    }

    fn replicas(&mut self, node: &Node<'_>) {
        match node.parse(str::parse::<u32>) {
            Some(0) => self.is_scaled_down = true,
            Some(2..) => node.warn("only one replica is started"),
            _ => {}
        }
    }

    fn environment(&mut self, node: &Node<'_>) {
        for (name, value) in node.entries() {
            match value.text() {
                Some(value) => self.settings.guest.env.insert(name.to_owned(), value),
                None => self.settings.guest.env.remove(name),
            };
        }
    }

    fn labels(&mut self, node: &Node<'_>) {
        for (key, value) in node.entries() {
            self.settings.labels.insert(key.to_owned(), value.text().unwrap_or_default());
        }
    }

    fn ports(&mut self, node: &Node<'_>) {
        for port in node.items().iter().filter_map(published_ports).flatten() {
            if !self.settings.published.contains(&port) {
                self.settings.published.push(port);
            }
        }
    }

    fn expose(&mut self, node: &Node<'_>) {
        for item in node.items() {
            let Some(text) = item.non_empty() else { continue };
            if compat::is_udp(&text) {
                item.warn(Ignored::InboundUdp);
                continue;
            }

            match compat::parse_exposed(text.rsplit(':').next().unwrap_or_default()) {
                Ok(ports) => ports.into_iter().for_each(|port| self.settings.expose(port)),
                Err(error) => item.report(error),
            }
        }
    }

    fn dependencies(&mut self, node: &Node<'_>) {
        for (key, dependency) in node.entries() {
            let [condition, required, restart] = dependency.only(["condition", "required", "restart"]);
            let parsed = match condition.text().as_deref() {
                None | Some("service_started") => Ok(Condition::Started),
                Some("service_healthy") => Ok(Condition::Healthy),
                Some("service_completed_successfully") => Ok(Condition::Completed),
                _ => Err("expected service_started, service_healthy or service_completed_successfully"),
            };

            if let Some(condition) = condition.check(parsed) {
                let is_required = required.boolean().unwrap_or(true);
                self.depends_on
                    .insert(key.to_owned(), Dependency { condition, is_required, restarts: restart.is_true() });
            }
        }
    }
}

fn env_files(list: &Node<'_>) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for node in list.items() {
        let path = if node.value.is_object() {
            let [path, ..] = node.only(["path", "required", "format"]);
            path.required_text()
        } else {
            node.text()
        };

        if let Some(path) = path {
            node.check(env_file(&node, &path, &mut variables).map_err(FileError::reading(&path)));
        }
    }
    variables
}

fn env_file(node: &Node<'_>, path: &str, variables: &mut BTreeMap<String, String>) -> Result<(), FileError> {
    let is_optional = node.get("required").boolean() == Some(false);
    let text = match node.document.sources.read(path.as_ref()) {
        Err(error) if error.kind() == ErrorKind::NotFound && is_optional => return Ok(()),
        text => text?,
    };

    if *node.get("format").value != "raw" {
        return Ok(node.document.variables.parse_env_file_into(&text, variables)?);
    }

    let lines = text.lines().map(str::trim_start).filter(|line| !line.starts_with('#'));
    for (name, value) in lines.filter_map(|line| line.split_once('=')) {
        variables.insert(name.to_owned(), value.to_owned());
    }
    Ok(())
}

fn healthcheck(node: &Node<'_>) -> HealthcheckSpec {
    let keys = ["test", "disable", "interval", "timeout", "start_period", "retries"];
    let [test, disable, interval, timeout, start_period, retries] = node.only(keys);

    let mut words = test.texts();
    if test.value.is_string() {
        words.insert(0, "CMD-SHELL".to_owned());
    }

    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        _ if disable.boolean() == Some(true) => words = vec!["NONE".to_owned()],
        [] | ["NONE"] | ["CMD", _, ..] | ["CMD-SHELL", _] => {}
        ["CMD-SHELL", _, ..] => {
            test.warn("the shell runs only the first string, as under Docker; join the words, or use CMD");
            words.splice(..1, ["CMD", "/bin/sh", "-c"].map(str::to_owned));
        }
        _ => {
            test.report("expected a string, or a list that starts with CMD, CMD-SHELL or NONE");
            words.clear();
        }
    }

    HealthcheckSpec {
        test: words,
        interval_ms: interval.parse(parse_millis),
        timeout_ms: timeout.parse(parse_millis),
        start_period_ms: start_period.parse(parse_millis),
        retries: retries.parse(str::parse),
    }
}

fn access_request(node: &Node<'_>) -> AccessRequest {
    AccessRequest {
        allow: node.get("allow").parse_items(check_grant),
        preset: node.get("presets").parse_items(preset_names).concat(),
        secret: node.get("secrets").texts(),
        ..AccessRequest::default()
    }
}

fn check_grant(text: &str) -> Result<String, ParseGrantError> {
    parse_grant(text)?;
    Ok(text.to_owned())
}

/// Checks a comma-separated list of presets.
fn preset_names(text: &str) -> Result<Vec<String>, PresetError> {
    let names: Vec<_> = text.split(',').map(str::to_owned).collect();
    for name in &names {
        Preset::built_in(name)?;
    }
    Ok(names)
}

/// Returns a list of arguments, or splits a string as a shell would.
fn words(node: &Node<'_>) -> Vec<String> {
    if node.value.is_array() {
        return node.texts();
    }

    // Compose has no comments here, so `#` is hidden from shlex as a character that no argument can contain.
    let text = node.text().unwrap_or_default().replace('#', "\0");
    let words = node.check(shlex::split(&text).ok_or("a quote is not closed")).unwrap_or_default();
    words.iter().map(|word| word.replace('\0', "#")).collect()
}

fn published_ports(node: &Node<'_>) -> Option<Vec<PublishedPort>> {
    if !node.value.is_object() {
        let text = node.non_empty()?;
        if compat::is_udp(&text) {
            node.warn(Ignored::InboundUdp);
            return None;
        }

        return node.check(compat::parse_published(&text));
    }

    let [target, published, host_ip, protocol, ..] =
        node.only(["target", "published", "host_ip", "protocol", "mode", "name", "app_protocol"]);
    match protocol.non_empty().map(|name| name.to_ascii_lowercase()).as_deref() {
        None | Some("tcp") => {}
        Some("udp") => {
            node.warn(Ignored::InboundUdp);
            return None;
        }
        Some(_) => protocol.report("only TCP ports are supported"),
    }

    let ip = host_ip.parse(compat::parse_host_ip).unwrap_or(Ipv4Addr::LOCALHOST.into());
    let port = published.parse(compat::parse_host_port).unwrap_or(0);
    let target = target.check(compat::parse_port(&target.required_text()?))?;
    Some(vec![PublishedPort { listen: SocketAddr::new(ip, port), target }])
}
