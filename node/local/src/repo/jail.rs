//! Runs Git on a guest's files, in a jail that has no other data, no network and no shell.

use std::fs::File;
use std::io::{Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use nova_agent::launch::{Jail, Launch, Role};
use nova_daemon::files::read_bounded;

use super::git::{self, Git, SAFE_OPTIONS};
use super::workspace::Workspace;
use crate::admin::poll;
use crate::disk::Resource;
use crate::{host, trash};

/// Time allowed for one command, which may hash every file. A guest can block it with a FIFO.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The same for a command that only lists refs or the index.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds the output that is held in memory. This is an index of about two million files.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
const MAX_ERROR_BYTES: u64 = 4096;

/// A guest's working tree, which is read-only, with one of two Git directories.
pub(super) struct JailedGit<'a> {
    workspace: &'a Workspace,
    tree: &'a Path,
    /// A writable Git directory to use instead of the guest's. It is deleted on drop.
    scratch: Option<PathBuf>,
    /// timeout(1), in a user namespace that can read the files of subordinate IDs.
    wrapper: Command,
}

impl<'a> JailedGit<'a> {
    pub(super) fn new(workspace: &'a Workspace, tree: &'a Path, scratch: Option<PathBuf>) -> anyhow::Result<Self> {
        Ok(Self { workspace, tree, scratch, wrapper: host::as_root("timeout")? })
    }

    /// Like [`Git::pipe`], and returns the output as a temporary file.
    pub(super) fn pipe_to_file(&self, args: &[&str], input: &[u8]) -> anyhow::Result<File> {
        let tree = self.tree.to_string_lossy();
        let git_dir = self.scratch.as_deref().unwrap_or(Path::new(".git")).to_string_lossy();
        let location = ["-C", &tree, "--git-dir", &git_dir, "--work-tree=."];

        self.execute("git", &[&location[..], &SAFE_OPTIONS, args].concat(), input)
    }

    /// Lists the FIFOs that Git might open, relative to the working tree.
    pub(super) fn find_fifos(&self) -> anyhow::Result<Vec<PathBuf>> {
        let tree = self.tree.to_string_lossy();
        let args = [&tree, "-ignore_readdir_race", "-path", "*/.git*", "-xtype", "p", "-printf", r"%P\0"];

        let output = self.execute("find", &args, b"")?;
        Ok(git::split_paths(&read_bounded(output, MAX_OUTPUT_BYTES)?))
    }

    fn execute(&self, program: &str, args: &[&str], input: &[u8]) -> anyhow::Result<File> {
        let limit = if self.scratch.is_some() { TIMEOUT } else { LIST_TIMEOUT };
        let mut output = tempfile::tempfile_in(self.workspace.dir())?;
        let mut errors = tempfile::tempfile_in(self.workspace.dir())?;

        let mut command = self.command(program, args, limit)?;
        command.stdin(git::input_file(input)?).stdout(output.try_clone()?).stderr(errors.try_clone()?);
        let mut child = command.spawn().with_context(|| format!("failed to run {program}"))?;

        let status = self.wait(&mut child, limit);
        if status.is_err() {
            killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL)?;
            child.wait()?;
        }

        let mut message = Vec::new();
        errors.rewind()?;
        errors.take(MAX_ERROR_BYTES).read_to_end(&mut message)?;
        git::check_exit(status?, &message)?;

        output.rewind()?;
        Ok(output)
    }

    fn command(&self, program: &str, args: &[&str], limit: Duration) -> anyhow::Result<Command> {
        let mut jail = Jail::new(Role::RepositoryTool, None);
        jail.read(self.tree);
        if let Some(scratch) = &self.scratch {
            jail.write(scratch);
        }

        let program = host::find(program).with_context(|| format!("{program} is missing: install it"))?;
        let mut words = vec![program.display().to_string()];
        words.extend(args.iter().map(|arg| (*arg).to_owned()));
        let launch = Launch::with_private_network(words).in_jail(jail);

        // The wrapper ends the jail if this process is killed first.
        let mut command = Command::new(self.wrapper.get_program());
        command.args(self.wrapper.get_args()).arg("--signal=KILL").arg((limit.as_secs() + 1).to_string());
        command.args(["unshare", "--pid", "--fork", "--kill-child", "--"]);
        command.arg(host::require("nova-agent")?).args(launch.to_args()).process_group(0);
        Ok(command)
    }

    /// Waits for a command. It may use a little space on a low disk, so that the user can fetch and then free more.
    fn wait(&self, child: &mut Child, limit: Duration) -> anyhow::Result<ExitStatus> {
        let home = &self.workspace.home;
        let initial = Resource::ALL.map(|resource| resource.measure(home).free);

        let status = poll(limit, || {
            for (resource, initial) in Resource::ALL.into_iter().zip(initial) {
                let space = resource.measure(home);
                ensure!(!space.is_low() || space.free + space.reserve >= initial, "the disk is nearly full");
            }
            Ok(child.try_wait()?)
        })?;
        status.with_context(|| format!("git did not finish within {limit:?}"))
    }
}

impl Git for JailedGit<'_> {
    fn pipe(&self, args: &[&str], input: &[u8]) -> anyhow::Result<Vec<u8>> {
        Ok(read_bounded(self.pipe_to_file(args, input)?, MAX_OUTPUT_BYTES)?)
    }
}

impl Drop for JailedGit<'_> {
    fn drop(&mut self) {
        if let Some(scratch) = &self.scratch {
            // The next snapshot retries.
            let _ = trash::remove_tree(scratch);
        }
    }
}
