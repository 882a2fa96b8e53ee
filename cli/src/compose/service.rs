//! Translates a service to a workload.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context;
use nova_local::compat::{self, INERT_MOUNT_OPTIONS, parse_tmpfs, parse_volume};
use nova_model::spec::{HealthcheckSpec, MountSpec};
use nova_proto::local::{Labels, PublishedPort, Workload};

use super::document::Node;
use super::naming::Naming;
use crate::image::parse_platform;
use crate::rules::{self, RuleArgs};
use crate::run::args;

/// A service of a Compose file.
#[derive(Default)]
pub(super) struct Service {
    /// Its key in `services`.
    pub(super) key: String,
    pub(super) naming: Naming,
    pub(super) image: String,
    pub(super) depends_on: BTreeMap<String, Condition>,
    pub(super) healthcheck: HealthcheckSpec,
    /// `volumes`.
    pub(super) mounts: Vec<MountSpec>,
    pub(super) rules: RuleArgs,
    /// The values of the remaining keys.
    settings: Workload,
}

/// A state of a service that can be waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Started,
    Healthy,
    Completed,
}

/// A named volume of a project.
pub(super) struct Volume {
    /// Its name on the node.
    pub(super) name: String,
    /// Whether it must exist already, and is never deleted.
    pub(super) is_external: bool,
}

/// The top-level `volumes`, by key.
pub(super) type Volumes = BTreeMap<String, Volume>;

impl Service {
    /// Parses a service. Problems are reported to the document, and their values are left out.
    pub(super) fn parse(key: &str, node: &Node<'_>, volumes: &Volumes) -> Self {
        let mut service = Self { key: key.to_owned(), ..Self::default() };
        service.naming = Naming::parse(key, node);
        service.image = node.get("image").required_text().unwrap_or_default();

        // `environment` takes precedence.
        for file in node.get("env_file").items() {
            service.env_file(&file);
        }

        for (key, field) in &node.fields() {
            match *key {
                "container_name" | "hostname" | "networks" | "links" | "image" | "env_file" => {}
                "command" => service.command(field, &node.get("entrypoint")),
                "volumes" => {
                    for mount in field.items() {
                        service.mount(&mount, volumes);
                    }
                }
                _ => service.field(key, field),
            }
        }

        for key in &service.naming.linked {
            service.depends_on.entry(key.clone()).or_insert(Condition::Started);
        }

        service
    }

    /// Returns the workload that the service describes, without its names and rules.
    pub(super) fn workload(&self) -> Workload {
        let mut workload = self.settings.clone();
        workload.image_name.clone_from(&self.image);
        workload.guest.mounts.splice(..0, self.mounts.clone());
        if self.healthcheck != HealthcheckSpec::default() {
            workload.guest.healthcheck = Some(self.healthcheck.clone());
        }
        workload
    }

    fn field(&mut self, key: &str, node: &Node<'_>) {
        let guest = &mut self.settings.guest;
        match key {
            "entrypoint" => guest.entrypoint = Some(words(node)),
            "working_dir" => guest.workdir = node.text(),
            "user" => guest.user = node.text(),
            "restart" => guest.restart = node.text(),
            "cpus" => guest.options.millicpus = node.parse(compat::parse_cpus),
            "pids_limit" => guest.options.pids_limit = node.parse(compat::parse_pids_limit),
            "mem_limit" => guest.memory_mib = node.parse(compat::parse_memory),
            "stop_signal" => guest.stop_signal = node.text(),
            "stop_grace_period" => {
                guest.options.stop_timeout_s = node.parse(args::parse_millis).map(|millis| millis.div_ceil(1000))
            }
            "tmpfs" => guest.mounts = node.parse_items(parse_tmpfs),
            "init" => guest.options.init = node.boolean() == Some(true),
            "read_only" => guest.options.read_only = node.boolean() == Some(true),
            "tty" => guest.tty = node.boolean() == Some(true),
            "stdin_open" => guest.stdin = node.boolean() == Some(true),
            "labels" => self.settings.labels = labels(node),
            "ports" => self.settings.published = node.items().iter().filter_map(published_port).flatten().collect(),
            "expose" => self.settings.exposed = node.parse_items(compat::parse_exposed).concat(),
            "platform" => _ = node.parse(parse_platform),
            "environment" => self.environment(node),
            "healthcheck" => self.healthcheck = healthcheck(node),
            "depends_on" => self.dependencies(node),
            "x-nova" => self.extension(node),
            _ => node.reject(key),
        }
    }

    fn extension(&mut self, node: &Node<'_>) {
        for (key, field) in &node.fields() {
            match *key {
                "allow" => self.rules.allow = field.parse_items(check_grant),
                "presets" => self.rules.preset = field.parse_items(preset_names).concat(),
                "secrets" => self.rules.secret = field.items().iter().filter_map(Node::text).collect(),
                "isolation" => self.settings.guest.runtime = field.parse(args::parse_isolation),
                "dedicated" => self.settings.is_dedicated = field.boolean() == Some(true),
                "max_connections" => self.settings.max_connections = field.parse(nova_model::parse_max_connections),
                _ => field.report("unknown key; use allow, presets, secrets, isolation, dedicated or max_connections"),
            }
        }
    }

    fn command(&mut self, node: &Node<'_>, entrypoint: &Node<'_>) {
        self.settings.guest.command = words(node);
        let is_empty = *node.value == "" || node.value.as_array().is_some_and(Vec::is_empty);
        if is_empty && entrypoint.value.is_null() {
            node.report("an empty command is not supported; set `entrypoint`, which clears the image's command");
        }
    }

    fn environment(&mut self, node: &Node<'_>) {
        let split = |entry: String| match entry.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (entry, None),
        };

        let entries: Vec<_> = match node.value.is_array() {
            true => node.items().iter().filter_map(Node::text).map(split).collect(),
            false => node.entries().iter().map(|(name, value)| ((*name).to_owned(), value.text())).collect(),
        };

        for (name, value) in entries {
            match value.or_else(|| node.document.variables.get(&name).cloned()) {
                Some(value) => self.settings.guest.env.insert(name, value),
                None => self.settings.guest.env.remove(&name),
            };
        }
    }

    fn env_file(&mut self, node: &Node<'_>) {
        let (path, is_required) = if node.value.is_object() {
            let [path, required] = node.only(["path", "required"]);
            (path.required_text(), required.boolean().unwrap_or(true))
        } else {
            (node.text(), true)
        };
        let Some(path) = path else { return };

        let parsed = match node.document.sources.read(path.as_ref()) {
            Ok(text) => node.document.variables.parse_env_file(&text),
            Err(error) if error.kind() == ErrorKind::NotFound && !is_required => return,
            Err(error) => Err(error.into()),
        };
        match parsed.with_context(|| format!("failed to read {path}")) {
            Ok(variables) => self.settings.guest.env.extend(variables),
            Err(error) => node.report(error),
        }
    }

    fn mount(&mut self, node: &Node<'_>, volumes: &Volumes) -> Option<()> {
        let mut mount = if node.value.is_object() { long_mount(node)? } else { short_mount(node)? };
        if let Some(key) = mount.volume.as_deref().filter(|key| !key.is_empty()) {
            mount.volume = Some(volume_name(node, volumes, key)?.to_owned());
        }

        self.mounts.push(mount);
        Some(())
    }

    fn dependencies(&mut self, node: &Node<'_>) {
        if node.value.is_array() {
            for key in node.items().iter().filter_map(Node::text) {
                self.depends_on.insert(key, Condition::Started);
            }
            return;
        }

        for (key, dependency) in node.entries() {
            let [condition] = dependency.only(["condition"]);
            let parsed = match condition.text().as_deref() {
                None | Some("service_started") => Ok(Condition::Started),
                Some("service_healthy") => Ok(Condition::Healthy),
                Some("service_completed_successfully") => Ok(Condition::Completed),
                _ => Err("expected service_started, service_healthy or service_completed_successfully"),
            };
            if let Some(parsed) = condition.check(parsed) {
                self.depends_on.insert(key.to_owned(), parsed);
            }
        }
    }
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`.
fn short_mount(node: &Node<'_>) -> Option<MountSpec> {
    let text = node.text()?;
    for option in text.split([':', ',']).skip(2).filter(|option| INERT_MOUNT_OPTIONS.contains(option)) {
        node.warn(format!("`{option}` has no effect; mounts are always consistent and never relabeled"));
    }

    node.check(parse_volume(&text))
}

/// Parses a mount that is written as a mapping.
fn long_mount(node: &Node<'_>) -> Option<MountSpec> {
    let [kind, source, target, read_only] = node.only(["type", "source", "target", "read_only"]);
    let mut mount = node.check(parse_tmpfs(&target.required_text()?))?;
    mount.read_only = read_only.boolean() == Some(true);

    match (kind.required_text()?.as_str(), source.text().filter(|source| !source.is_empty())) {
        ("bind", Some(path)) => mount.host_path = Some(path),
        ("volume", Some(key)) => mount.volume = Some(key),
        ("volume", None) if !mount.read_only => mount.volume = Some(String::new()),
        ("tmpfs", None) if !mount.read_only => {}
        _ => return node.check(Err("expected a bind or volume with a source, or a writable volume or tmpfs")),
    }

    Some(mount)
}

/// Returns the name on the node of the volume `key`, or reports that it is not declared.
fn volume_name<'a>(node: &Node<'_>, volumes: &'a Volumes, key: &str) -> Option<&'a str> {
    let Some(volume) = volumes.get(key) else {
        node.report(format!("declare {key:?} in the top-level `volumes`, or write ./{key} for a path"));
        return None;
    };
    Some(&volume.name)
}

fn healthcheck(node: &Node<'_>) -> HealthcheckSpec {
    let keys = ["test", "disable", "interval", "timeout", "start_period", "retries"];
    let [test, disable, interval, timeout, start_period, retries] = node.only(keys);

    let mut words: Vec<_> = test.items().iter().filter_map(Node::text).collect();
    if test.value.is_string() {
        words.insert(0, "CMD-SHELL".to_owned());
    }

    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        _ if disable.boolean() == Some(true) => words = vec!["NONE".to_owned()],
        [] | ["NONE"] | ["CMD", _, ..] | ["CMD-SHELL", _] => {}
        ["CMD-SHELL", _, ..] => {
            test.report("CMD-SHELL takes one string; join the words, or use CMD");
            words.clear();
        }
        _ => {
            test.report("expected a string, or a list that starts with CMD, CMD-SHELL or NONE");
            words.clear();
        }
    }

    HealthcheckSpec {
        test: words,
        interval_ms: interval.parse(args::parse_millis),
        timeout_ms: timeout.parse(args::parse_millis),
        start_period_ms: start_period.parse(args::parse_millis),
        retries: retries.parse(str::parse),
    }
}

/// Parses a list of `KEY[=VALUE]`, or a mapping.
fn labels(node: &Node<'_>) -> Labels {
    if node.value.is_array() {
        return node.parse_items(args::parse_label).into_iter().collect();
    }

    node.entries().into_iter().map(|(key, value)| (key.to_owned(), value.text().unwrap_or_default())).collect()
}

fn check_grant(text: &str) -> anyhow::Result<String> {
    rules::parse_grant(text)?;
    Ok(text.to_owned())
}

/// Checks a comma-separated list of presets.
fn preset_names(text: &str) -> anyhow::Result<Vec<String>> {
    let names: Vec<_> = text.split(',').map(str::to_owned).collect();
    for name in &names {
        rules::Preset::built_in(name)?;
    }
    Ok(names)
}

/// Returns a list of arguments, or splits a string as a shell would.
fn words(node: &Node<'_>) -> Vec<String> {
    if node.value.is_array() {
        return node.items().iter().filter_map(Node::text).collect();
    }

    let Some(text) = node.text() else { return Vec::new() };
    let words = shlex::split(&text).ok_or("a quote is not closed");
    node.check(words).unwrap_or_default()
}

fn published_port(node: &Node<'_>) -> Option<Vec<PublishedPort>> {
    if !node.value.is_object() {
        return node.parse(compat::parse_published);
    }

    let [target, published, host_ip, protocol] = node.only(["target", "published", "host_ip", "protocol"]);
    if protocol.text().is_some_and(|protocol| protocol != "tcp") {
        protocol.report("only TCP ports are supported");
    }

    let ip = host_ip.parse(compat::parse_host_ip).unwrap_or(Ipv4Addr::LOCALHOST.into());
    let port = published.parse(compat::parse_host_port).unwrap_or(0);
    let target = target.check(compat::parse_port(&target.required_text()?))?;
    Some(vec![PublishedPort { listen: SocketAddr::new(ip, port), target }])
}
