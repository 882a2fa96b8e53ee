//! Translates a service to the flags of `nova run`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::ErrorKind;

use anyhow::Context;
use clap::Parser;

use super::document::Node;
use crate::run::{INERT_MOUNT_OPTIONS, RunArgs};

/// A service of a Compose file.
#[derive(Default)]
pub(super) struct Service {
    /// Its key in `services`.
    pub(super) key: String,
    /// The name of its workload.
    pub(super) name: String,
    pub(super) image: String,
    pub(super) depends_on: BTreeMap<String, Condition>,
    /// `healthcheck.test`, whose exec form has no flag.
    pub(super) health_test: Vec<String>,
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
        let container_name = node.get("container_name");
        service.name = container_name.text().unwrap_or_else(|| key.to_owned());

        let name = check_flag(format!("--name={}", service.name));
        service.flags.extend(match container_name.value.is_null() {
            true => node.check(name.map_err(|error| format!("{error}; rename it, or set `container_name`"))),
            false => container_name.check(name),
        });

        service.image = node.get("image").required_text().unwrap_or_default();

        // `environment` takes precedence.
        node.get("env_file").items().iter().for_each(|file| service.env_file(file));
        for (key, field) in &node.fields() {
            match *key {
                "container_name" | "image" | "env_file" => {}
                "command" => service.command(field, &node.get("entrypoint")),
                "volumes" => field.items().iter().for_each(|mount| _ = service.mount(mount, volumes)),
                _ => service.field(key, field),
            }
        }

        // The order of keys must not affect the hash.
        service.flags.sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
        service
    }

    /// Returns the arguments of `nova run`. They never become the command line of a process.
    pub(super) fn arguments(&self) -> Vec<String> {
        let env = self.env.iter().map(|(name, value)| format!("--env={name}={value}"));
        let flags = ["run", "--detach"].map(str::to_owned).into_iter().chain(self.flags.clone()).chain(env);
        flags.chain(["--", &self.image, "--"].map(str::to_owned)).chain(self.command.clone()).collect()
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
            "ports" => node.items().iter().for_each(|port| self.flag(port, "publish", published_port(port))),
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
        let (path, is_required) = match node.value.is_object().then(|| node.only(["path", "required"])) {
            Some([path, required]) => (path.required_text(), required.boolean().unwrap_or(true)),
            None => (node.text(), true),
        };

        let Some(path) = path else { return };
        let parsed = match node.document.sources.read(path.as_ref()) {
            Err(error) if error.kind() == ErrorKind::NotFound && !is_required => return,
            text => text.map_err(Into::into).and_then(|text| node.document.variables.parse_env_file(&text)),
        };
        self.env.extend(node.check(parsed.with_context(|| format!("failed to read {path}"))).unwrap_or_default());
    }

    fn mount(&mut self, node: &Node<'_>, volumes: &Volumes) -> Option<()> {
        let named = |key: &str| {
            let volume = volumes.get(key).map(|volume| volume.name.clone());
            node.check(volume.ok_or(format!("declare {key:?} in the top-level `volumes`, or write ./{key} for a path")))
        };

        let is_path = |source: &str| source.starts_with(['/', '.', '~']);
        let (flag, value) = if node.value.is_object() {
            let [kind, source, target, read_only] = node.only(["type", "source", "target", "read_only"]);
            let target = target.required_text()?;

            let is_read_only = read_only.boolean() == Some(true);
            let rest = format!("{target}:{}", if is_read_only { "ro" } else { "rw" });
            match (kind.required_text()?.as_str(), source.text()) {
                ("bind", Some(path)) if is_path(&path) => ("volume", format!("{path}:{rest}")),
                ("bind", Some(path)) => ("volume", format!("./{path}:{rest}")),
                ("volume", Some(key)) => ("volume", format!("{}:{rest}", named(&key)?)),
                ("volume", None) if !is_read_only => ("volume", target),
                ("tmpfs", None) if !is_read_only => ("tmpfs", target),
                _ => node.check(Err("expected a bind or volume with a source, or a writable volume or tmpfs"))?,
            }
        } else {
            let text = node.text()?;
            for option in text.split([':', ',']).skip(2).filter(|option| INERT_MOUNT_OPTIONS.contains(option)) {
                node.warn(format!("`{option}` has no effect; mounts are always consistent and never relabeled"));
            }

            match text.split_once(':') {
                Some((key, rest)) if !is_path(key) => ("volume", format!("{}:{rest}", named(key)?)),
                _ => ("volume", text),
            }
        };

        self.flag(node, flag, Some(value));
        Some(())
    }

    fn healthcheck(&mut self, node: &Node<'_>) {
        let keys = ["test", "disable", "interval", "timeout", "start_period", "retries"];
        let [test, disable, options @ ..] = node.only(keys);
        for (option, key) in options.iter().zip(&keys[2..]) {
            self.flag(option, &format!("health-{}", key.replace('_', "-")), option.text());
        }

        let shell = test.value.is_string().then(|| "CMD-SHELL".to_owned());
        self.health_test = shell.into_iter().chain(test.items().iter().filter_map(Node::text)).collect();

        match self.health_test.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            _ if disable.boolean() == Some(true) => self.health_test = vec!["NONE".to_owned()],
            [] | ["NONE"] | ["CMD", _, ..] | ["CMD-SHELL", _] => {}
            ["CMD-SHELL", _, ..] => test.report("CMD-SHELL takes one string; join the words, or use CMD"),
            _ => test.report("expected a string, or a list that starts with CMD, CMD-SHELL or NONE"),
        }
    }

    fn dependencies(&mut self, node: &Node<'_>) {
        if node.value.is_array() {
            return self
                .depends_on
                .extend(node.items().iter().filter_map(Node::text).map(|key| (key, Condition::Started)));
        }
        for (key, dependency) in node.entries() {
            let [condition] = dependency.only(["condition"]);
            let parsed = match condition.text().as_deref() {
                None | Some("service_started") => Ok(Condition::Started),
                Some("service_healthy") => Ok(Condition::Healthy),
                Some("service_completed_successfully") => Ok(Condition::Completed),
                _ => Err("expected service_started, service_healthy or service_completed_successfully"),
            };
            self.depends_on.extend(condition.check(parsed).map(|parsed| (key.to_owned(), parsed)));
        }
    }

    fn flag(&mut self, node: &Node<'_>, name: &str, value: Option<String>) {
        self.flags.extend(value.and_then(|value| node.check(check_flag(format!("--{name}={value}")))));
    }

    fn flag_each(&mut self, node: &Node<'_>, name: &str) {
        node.items().iter().for_each(|item| self.flag(item, name, item.text()));
    }

    fn switch(&mut self, node: &Node<'_>, name: &str) {
        self.flags.extend((node.boolean() == Some(true)).then(|| format!("--{name}")));
    }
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
    node.text().and_then(|text| node.check(shlex::split(&text).ok_or("a quote is not closed"))).unwrap_or_default()
}

fn published_port(node: &Node<'_>) -> Option<String> {
    if !node.value.is_object() {
        return node.text();
    }
    let [target, published, host_ip, protocol] = node.only(["target", "published", "host_ip", "protocol"]);
    let host_ip = host_ip.text().map(|ip| ip + ":").unwrap_or_default();
    let protocol = protocol.text().unwrap_or_else(|| "tcp".to_owned());
    Some(format!("{host_ip}{}:{}/{protocol}", published.text().unwrap_or_default(), target.required_text()?))
}
