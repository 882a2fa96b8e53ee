//! The shell on the demo's node. The scenes and the user of `--keep` share it, so each printed command works as typed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, ensure};
use nova_testkit::programs::{combined_output, write_script};

use super::workloads::WEB;
use crate::lab::node::LabNode;
use crate::lab::spawn::NetNs;

/// Longer lines of output are wrapped.
const MAX_COLUMNS: usize = 80;

/// A script that starts Bash in the node's network namespace and directory, with two more commands:
///
/// - `in-web COMMAND` runs a command in the microVM of web.
/// - `outside COMMAND` runs one on the external client's host.
pub(super) struct Shell {
    path: PathBuf,
}

/// The standard output and standard error of a command, interleaved.
#[must_use]
pub(super) struct Printed(pub(super) String);

impl Shell {
    /// Writes the scripts into the run directory.
    pub(super) fn create(node: &LabNode) -> anyhow::Result<Self> {
        let helpers = node.run_dir.join("bin");
        fs::create_dir(&helpers)?;

        let socket = quote(&node.guest_socket(WEB))?;
        write_wrapper(&helpers.join("in-web"), &format!("exec nova-scenario in-guest --socket {socket} --"));
        write_wrapper(&helpers.join("outside"), &format!("exec {}", enter(node.net.outside)));

        let mut dirs = vec![helpers, node.artifacts.bins.clone()];
        dirs.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
        let search_path = quote(Path::new(&std::env::join_paths(dirs)?))?;

        // The user's proxy variables, locale and dotfiles would change what the commands do.
        let home = quote(&node.run_dir.join("node"))?;
        let variables = format!("PATH={search_path} HOME={home} TERM=\"$TERM\" PS1='node-1$ '");
        let script = format!("cd {home} && exec env -i {variables} {} bash --norc", enter(node.net.node));

        let path = node.run_dir.join("shell");
        write_wrapper(&path, &script);
        Ok(Self { path })
    }

    pub(super) fn quoted_path(&self) -> anyhow::Result<String> {
        quote(&self.path)
    }

    /// Prints a command and its output. The command must succeed.
    pub(super) fn show(&self, command: &str) -> anyhow::Result<Printed> {
        let output = self.run(command)?;
        ensure!(output.status.success(), "the command failed with {}", output.status);
        Ok(Printed(combined_output(&output)))
    }

    /// Prints a command and its output. The command must fail.
    pub(super) fn show_failure(&self, command: &str) -> anyhow::Result<()> {
        let output = self.run(command)?;
        ensure!(!output.status.success(), "the command should have failed");
        Ok(())
    }

    /// Each line break in `command` becomes a line continuation.
    fn run(&self, command: &str) -> anyhow::Result<Output> {
        let command = command.replace('\n', " \\\n    ");
        println!("$ {command}");

        let mut shell = Command::new(&self.path);
        shell.args(["-o", "pipefail", "-c", &format!("exec 2>&1; {command}")]);
        let output = shell.stdin(Stdio::null()).output().context("failed to start a shell")?;

        for line in combined_output(&output).lines() {
            println!("{}", textwrap::fill(line, MAX_COLUMNS));
        }
        Ok(output)
    }
}

impl Printed {
    /// Fails unless one line contains all of `parts`.
    pub(super) fn check_line(&self, parts: &[&str]) -> anyhow::Result<()> {
        let has_line = self.0.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        ensure!(has_line, "expected a line with {parts:?}");
        Ok(())
    }

    /// Fails unless the output consists of exactly these lines.
    pub(super) fn check_lines(&self, lines: &[&str]) -> anyhow::Result<()> {
        ensure!(self.0.lines().eq(lines.iter().copied()), "expected the lines {lines:?}");
        Ok(())
    }
}

fn enter(NetNs(pid): NetNs) -> String {
    format!("nsenter --net=/proc/{pid}/ns/net --")
}

/// Writes a script that appends its arguments to `command`.
fn write_wrapper(path: &Path, command: &str) {
    write_script(path, &format!("#!/bin/sh\n{command} \"$@\"\n"));
}

fn quote(path: &Path) -> anyhow::Result<String> {
    let text = path.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?;
    Ok(shlex::try_quote(text)?.into_owned())
}
