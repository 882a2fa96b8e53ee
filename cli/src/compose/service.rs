//! Translates a service to the flags of `nova run`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::ErrorKind;

use anyhow::Context;
use clap::Parser;
use nova_model::spec::MountSpec;

use super::document::Node;
use super::naming::Naming;
use crate::run::{INERT_MOUNT_OPTIONS, RunArgs, parse_tmpfs, parse_volume};

/// A service of a Compose file.
#[derive(Default)]
pub(super) struct Service {
    /// Its key in `services`.
    pub(super) key: String,
    pub(super) naming: Naming,
    pub(super) image: String,
    pub(super) depends_on: BTreeMap<String, Condition>,
    /// `healthcheck.test`, whose exec form has no flag.
    pub(super) health_test: Vec<String>,
    /// `volumes`. As flags, a name could pass for a path.
    pub(super) mounts: Vec<MountSpec>,
    flags: Vec<String>,
    env: BTreeMap<String, String>,
    command: Vec<String>,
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

        // The order of keys must not affect the hash.
        service.flags.sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
        service
    }

    /// Returns the arguments of `nova run`. They never become the command line of a process.
    pub(super) fn arguments(&self) -> Vec<String> {
        let mut arguments = vec!["run".to_owned(), "--detach".to_owned()];
        arguments.extend_from_slice(&self.flags);
        arguments.extend(self.env.iter().map(|(name, value)| format!("--env={name}={value}")));
        arguments.extend(["--", &self.image, "--"].map(str::to_owned));
        arguments.extend_from_slice(&self.command);
        arguments
    }

    fn field(&mut self, key: &str, node: &Node<'_>) {
        match key {
            // `--entrypoint` takes several arguments if each ends with NUL.
            "entrypoint" => self.flag(node, key, Some(words(node).into_iter().map(|word| word + "\0").collect())),
            "environment" => self.environment(node),
            "working_dir" => self.flag(node, "workdir", node.text()),
            "user" | "restart" | "cpus" | "platform" => self.flag(node, key, node.text()),
            "mem_limit" => self.flag(node, "memory", node.text()),
            "stop_signal" => self.flag(node, "stop-signal", node.text()),
            "stop_grace_period" => {
                let period = node.text().and_then(|text| node.check(humantime::parse_duration(&text)));
                self.flag(node, "stop-timeout", period.map(|period| period.as_secs_f64().ceil().to_string()));
            }
            "ports" => {
                for port in node.items() {
                    self.flag(&port, "publish", published_port(&port));
                }
            }
            "expose" | "tmpfs" => self.flag_each(node, key),
            "read_only" => self.switch(node, "read-only"),
            "tty" => self.switch(node, key),
            "stdin_open" => self.switch(node, "interactive"),
            "healthcheck" => self.healthcheck(node),
            "depends_on" => self.dependencies(node),
            "x-nova" => self.extension(node),
            _ => node.reject(key),
        }
    }

    fn extension(&mut self, node: &Node<'_>) {
        for (key, field) in &node.fields() {
            match *key {
                "allow" => self.flag_each(field, key),
                "presets" => self.flag_each(field, "preset"),
                "secrets" => self.flag_each(field, "secret"),
                "isolation" => self.flag(field, key, field.text()),
                "dedicated" => self.switch(field, key),
                _ => field.report("unknown key; use allow, presets, secrets, isolation or dedicated"),
            }
        }
    }

    fn command(&mut self, node: &Node<'_>, entrypoint: &Node<'_>) {
        self.command = words(node);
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
                Some(value) => self.env.insert(name, value),
                None => self.env.remove(&name),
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
            Ok(variables) => self.env.extend(variables),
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

    fn healthcheck(&mut self, node: &Node<'_>) {
        let keys = ["test", "disable", "interval", "timeout", "start_period", "retries"];
        let [test, disable, options @ ..] = node.only(keys);
        for (option, key) in options.iter().zip(&keys[2..]) {
            self.flag(option, &format!("health-{}", key.replace('_', "-")), option.text());
        }

        self.health_test = test.items().iter().filter_map(Node::text).collect();
        if test.value.is_string() {
            self.health_test.insert(0, "CMD-SHELL".to_owned());
        }

        match self.health_test.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            _ if disable.boolean() == Some(true) => self.health_test = vec!["NONE".to_owned()],
            [] | ["NONE"] | ["CMD", _, ..] | ["CMD-SHELL", _] => {}
            ["CMD-SHELL", _, ..] => test.report("CMD-SHELL takes one string; join the words, or use CMD"),
            _ => test.report("expected a string, or a list that starts with CMD, CMD-SHELL or NONE"),
        }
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

    fn flag(&mut self, node: &Node<'_>, name: &str, value: Option<String>) {
        let Some(value) = value else { return };
        match check_flag(format!("--{name}={value}")) {
            Ok(flag) => self.flags.push(flag),
            Err(error) => node.report(error),
        }
    }

    fn flag_each(&mut self, node: &Node<'_>, name: &str) {
        for item in node.items() {
            self.flag(&item, name, item.text());
        }
    }

    fn switch(&mut self, node: &Node<'_>, name: &str) {
        if node.boolean() == Some(true) {
            self.flags.push(format!("--{name}"));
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

/// Parses a flag on its own, so that its error can be attributed to a key.
fn check_flag(flag: String) -> Result<String, String> {
    let Err(error) = RunArgs::try_parse_from(["run", &flag, "image"]) else { return Ok(flag) };
    Err(match (error.source(), error.get(clap::error::ContextKind::ValidValue)) {
        (Some(cause), _) => cause.to_string(),
        (None, Some(values)) => format!("expected one of {values}"),
        (None, None) => error.kind().to_string(),
    })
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

fn published_port(node: &Node<'_>) -> Option<String> {
    if !node.value.is_object() {
        return node.text();
    }

    let [target, published, host_ip, protocol] = node.only(["target", "published", "host_ip", "protocol"]);
    let host_ip = host_ip.text().map(|ip| ip + ":").unwrap_or_default();
    let protocol = protocol.text().unwrap_or_else(|| "tcp".to_owned());
    let published = published.text().unwrap_or_default();
    let target = target.required_text()?;
    Some(format!("{host_ip}{published}:{target}/{protocol}"))
}
