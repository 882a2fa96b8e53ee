//! Reads decisions from a Kubernetes cluster through `kubectl`, so that the user's kubeconfig and RBAC apply.
//!
//! Node agents publish denied and failed calls as Events of the pod, with the audit record in an annotation. The complete
//! logs cover all namespaces, so reading them needs the right to exec into the agents.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};

use anyhow::{Context, anyhow, bail, ensure};
use nova_daemon::audit::RECORD_ANNOTATION;
use serde_json::Value;

use super::event::Event;
use super::log::{Log, raw_field};
use crate::output::escape;

/// Selects a cluster instead of the local node.
#[derive(Default, clap::Args)]
#[command(next_help_heading = "Kubernetes")]
pub(crate) struct ClusterArgs {
    /// Use kubectl's cluster; implied by the options below
    #[arg(short = 'k', long)]
    cluster: bool,
    /// Namespace [default: the context's]
    #[arg(long)]
    namespace: Option<String>,
    /// Read all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Name of the kubeconfig context
    #[arg(long)]
    context: Option<String>,
    /// Read the nodes' audit logs, which include allowed and repeated calls
    ///
    /// Needs the right to exec into pods of the namespace that nova is installed in.
    #[arg(long, value_name = "NOVA_NAMESPACE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "nova-system")]
    audit_logs: Option<String>,
}

/// The records of a cluster, copied to a file so that they can be read like a local log.
pub(super) struct ClusterLog<'a> {
    args: &'a ClusterArgs,
    /// Has no name, so nothing is left behind after Ctrl-C.
    file: File,
    /// The records of the last fetch.
    seen: HashSet<String>,
}

impl ClusterArgs {
    pub(crate) fn is_selected(&self) -> bool {
        let has_value = [&self.namespace, &self.context, &self.audit_logs].iter().any(|option| option.is_some());
        self.cluster || self.all_namespaces || has_value
    }

    pub(super) fn is_all_namespaces(&self) -> bool {
        self.all_namespaces
    }

    pub(super) fn has_allowed_calls(&self) -> bool {
        self.audit_logs.is_some()
    }

    /// Returns the options that repeat this selection, for suggested commands.
    pub(super) fn options(&self, namespace: &str) -> String {
        let mut options = format!("--namespace={namespace}");
        if let Some(context) = &self.context {
            options += &format!(" --context={context}");
        }
        if let Some(nova_namespace) = &self.audit_logs {
            options += &format!(" --audit-logs={nova_namespace}");
        }

        escape(&options)
    }

    /// Fetches the records and finds a decision. The logs are readable as long as the first value lives.
    pub(super) fn find(&self, id: &str) -> anyhow::Result<(ClusterLog<'_>, [Log; 1], Event)> {
        let coverage = match self.audit_logs {
            Some(_) => "only the end of each node's log is read",
            None => "Events expire, and omit allowed calls and most repeats; check --namespace, or try --audit-logs",
        };

        let (copy, log) = ClusterLog::open(self)?;
        let logs = [log];
        let event = Event::find(&logs, id).map_err(|error| anyhow!("{error:#} ({coverage})"))?;
        Ok((copy, logs, event))
    }

    fn fetch(&self) -> anyhow::Result<Vec<String>> {
        let mut records = match &self.audit_logs {
            Some(nova_namespace) => self.fetch_logs(nova_namespace)?,
            None => self.fetch_events()?,
        };
        records.sort_by(|a, b| raw_field(a, "time").cmp(&raw_field(b, "time")));
        Ok(records)
    }

    fn fetch_events(&self) -> anyhow::Result<Vec<String>> {
        let scope = match &self.namespace {
            Some(namespace) => Some(format!("--namespace={namespace}")),
            None if self.all_namespaces => Some("--all-namespaces".to_owned()),
            None => None,
        };
        let arguments = ["get", "events", "--output=json", "--field-selector=involvedObject.kind=Pod"];
        let output = self.kubectl(arguments.into_iter().chain(scope.as_deref()))?;

        let list: Value = serde_json::from_slice(&output)?;
        Ok(list["items"].as_array().into_iter().flatten().filter_map(record_of).collect())
    }

    fn fetch_logs(&self, nova_namespace: &str) -> anyhow::Result<Vec<String>> {
        let text = |output: Vec<u8>| String::from_utf8_lossy(&output).into_owned();
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => text(self.kubectl(["config", "view", "--minify", "--output=jsonpath={..namespace}"])?),
        };

        let namespace = format!("--namespace={}", if namespace.is_empty() { "default" } else { &namespace });
        let scope = format!("--namespace={nova_namespace}");
        let agents = ["--selector=app.kubernetes.io/name=nova-node", "--field-selector=status.phase=Running"];
        let agents = text(self.kubectl(["get", "pods", "--output=name", &scope].into_iter().chain(agents))?);
        ensure!(!agents.is_empty(), "no nova-node pod runs in {nova_namespace}: use --audit-logs=NOVA_NAMESPACE");

        let mut records = Vec::new();
        for agent in agents.lines() {
            let mut command = vec!["exec", &scope, "--quiet", agent, "--", "nova-kube-agent", "audit"];
            if !self.all_namespaces {
                command.push(&namespace);
            }

            let log = text(self.kubectl(command)?);
            records.extend(log.lines().map(str::to_owned));
        }

        Ok(records)
    }

    fn kubectl<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Vec<u8>> {
        let mut command = Command::new("kubectl");
        if let Some(context) = &self.context {
            command.arg(format!("--context={context}"));
        }
        command.args(arguments);

        // An authentication plugin may prompt.
        match command.stdin(Stdio::inherit()).stderr(Stdio::inherit()).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!("kubectl is not on PATH: install it"),
            Err(error) => Err(error).context("failed to run kubectl"),
            Ok(output) if output.status.success() => Ok(output.stdout),
            Ok(_) => bail!("failed to read decisions from the cluster: see kubectl's error above"),
        }
    }
}

impl<'a> ClusterLog<'a> {
    /// Fetches the records, which become the history of the returned log.
    pub(super) fn open(args: &'a ClusterArgs) -> anyhow::Result<(Self, Log)> {
        let mut copy = Self { args, file: tempfile::tempfile()?, seen: HashSet::new() };
        copy.refresh()?;
        let log = Log::open(format!("/proc/self/fd/{}", copy.file.as_raw_fd()).into())?;
        Ok((copy, log))
    }

    /// Fetches the records again, and appends the new ones to the log.
    pub(super) fn refresh(&mut self) -> anyhow::Result<()> {
        let records = self.args.fetch()?;
        let added = records.iter().filter(|record| !self.seen.contains(*record));
        let lines: String = added.flat_map(|record| [record, "\n"]).collect();
        self.file.write_all(lines.as_bytes())?;

        self.seen = records.into_iter().collect();
        Ok(())
    }
}

/// Extracts the audit record of an Event. A namespace's users may create Events, so it can speak only for that namespace.
pub(super) fn record_of(event: &Value) -> Option<String> {
    let metadata = &event["metadata"];
    let line = metadata["annotations"][RECORD_ANNOTATION].as_str().filter(|line| !line.contains('\n'))?;
    let record: Value = serde_json::from_str(line).ok()?;

    let tenant = record["tenant"].as_str()?;
    let namespace = metadata["namespace"].as_str()?;
    if tenant == namespace { Some(line.to_owned()) } else { None }
}
