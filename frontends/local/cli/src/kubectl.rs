//! Runs `kubectl`, so that the user's kubeconfig and RBAC apply.

use std::io::{self, BufRead, BufReader, Read, Seek};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use crate::output::escape;

/// Longer lines are split, so that a node cannot exhaust memory. It exceeds the longest audit record.
const MAX_LINE_LEN: u64 = 1 << 20;
/// Maximum bytes of a pod's error output that are reported.
const MAX_ERROR_LEN: u64 = 500;

/// The options that select a cluster and a namespace.
#[derive(Default, clap::Args)]
#[command(next_help_heading = "Kubernetes")]
pub(crate) struct Kubectl {
    /// Use kubectl's cluster; implied by the options below
    #[arg(short = 'k', long)]
    cluster: bool,
    /// Namespace to read
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// Name of the kubeconfig context
    #[arg(long)]
    pub(crate) context: Option<String>,
}

impl Kubectl {
    pub(crate) fn is_selected(&self) -> bool {
        self.cluster || self.namespace.is_some() || self.context.is_some()
    }

    /// Returns the selected namespace, or else that of the context.
    pub(crate) fn current_namespace(&self) -> anyhow::Result<String> {
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => self.run(&["config", "view", "--minify", "--output=jsonpath={..namespace}"])?,
        };
        Ok(if namespace.is_empty() { "default".to_owned() } else { namespace })
    }

    /// Returns the objects that `kubectl get` lists with these arguments.
    pub(crate) fn list(&self, arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
        let output = self.run(&[&["get", "--output=json"], arguments].concat())?;
        let mut list: Value = serde_json::from_str(&output)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Runs a command in a pod, and visits each line of its output as it arrives.
    pub(crate) fn exec(
        &self,
        namespace: &str,
        pod: &str,
        program: &[&str],
        mut visit: impl FnMut(&str),
    ) -> anyhow::Result<()> {
        // The pod's error output must not reach the terminal unescaped.
        let mut errors = tempfile::tempfile()?;
        let mut command = self.command(&["exec", "--quiet", "--namespace", namespace, pod, "--"]);
        command.args(program).stdout(Stdio::piped()).stderr(errors.try_clone()?);
        let mut child = command.spawn().context("failed to run kubectl")?;

        let mut stdout = BufReader::new(child.stdout.take().context("kubectl has no output")?);
        let mut line = Vec::new();
        while stdout.by_ref().take(MAX_LINE_LEN).read_until(b'\n', &mut line)? > 0 {
            visit(String::from_utf8_lossy(&line).trim_end());
            line.clear();
        }

        if child.wait()?.success() {
            return Ok(());
        }

        let mut message = Vec::new();
        errors.rewind()?;
        errors.take(MAX_ERROR_LEN).read_to_end(&mut message)?;
        bail!("kubectl exec failed: {}", escape(String::from_utf8_lossy(&message).trim()))
    }

    /// Returns the output of kubectl.
    pub(crate) fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        // An authentication plugin may prompt.
        let output = match self.command(arguments).stdin(Stdio::inherit()).stderr(Stdio::inherit()).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!("kubectl is not on PATH: install it"),
            result => result.context("failed to run kubectl")?,
        };

        ensure!(output.status.success(), "failed to read from the cluster: see kubectl's error");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        if let Some(context) = &self.context {
            command.arg(format!("--context={context}"));
        }
        command.args(arguments);
        command
    }
}

/// Returns the string at a JSON pointer in an object, or an empty one.
pub(crate) fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}
