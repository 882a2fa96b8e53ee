//! Runs Git in a jail that has one repository, and no network, shell or variables of the user.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use nova_daemon::files::{parent_dir, read_bounded};
use nova_launcher::{Jail, Launch, Role};
use nova_local::admin::poll;
use nova_local::host;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::error::{GitError, RepoError};
use crate::space::DiskWatch;

/// A directory that does not exist.
pub(crate) const NO_DIR: &str = "/nonexistent";
/// The author of commits that the user has not made.
pub(crate) const AUTHOR: &str = "nova";
pub(crate) const AUTHOR_EMAIL: &str = "nova@nova.invalid";
/// Maximum length of quoted error output, in characters.
const MAX_ERROR_LEN: usize = 500;
/// Default time allowed for one command, which may pack a long history.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);
/// The same for a command that only lists settings, refs or the index. A FIFO can block it.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds the output that is held in memory. This is an index of about two million files.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
const MAX_ERROR_BYTES: usize = 4096;
/// Keeps Git from trying to run a repository's programs, which would fail in the jail.
const OPTIONS: [&str; 6] =
    ["--no-pager", "--no-replace-objects", "-c", "core.fsmonitor=", "-c", "core.hooksPath=/dev/null"];
const VARIABLES: [(&str, &str); 8] = [
    // Without it, Git fails on a setting that starts with `~`.
    ("HOME", NO_DIR),
    ("GIT_CONFIG_NOSYSTEM", "1"),
    ("GIT_ALLOW_PROTOCOL", ""),
    ("GIT_NO_LAZY_FETCH", "1"),
    ("GIT_AUTHOR_NAME", AUTHOR),
    ("GIT_AUTHOR_EMAIL", AUTHOR_EMAIL),
    ("GIT_COMMITTER_NAME", AUTHOR),
    ("GIT_COMMITTER_EMAIL", AUTHOR_EMAIL),
];

/// The host's Git, with the files that it may use. Each command gets a new jail.
#[derive(Debug, Clone)]
pub(crate) struct JailedGit {
    pub(crate) jail: Jail,
    pub(crate) timeout: Duration,
    /// A directory whose file system no command may fill.
    pub(crate) watched: Option<PathBuf>,
    /// The arguments before the subcommand.
    options: Vec<String>,
    /// The command line of timeout(1), in a user namespace that can read the files of subordinate IDs.
    wrapper: Vec<OsString>,
}

impl JailedGit {
    /// Describes a jail without a repository.
    pub(crate) fn new() -> Result<Self, RepoError> {
        let mut jail = Jail::new(Role::RepositoryTool, None);
        for (name, value) in VARIABLES {
            jail.env(name, value);
        }

        let timeout = host::as_root("timeout")?;
        let mut wrapper = vec![timeout.get_program().to_owned()];
        wrapper.extend(timeout.get_args().map(OsString::from));

        Ok(Self { jail, timeout: DEFAULT_TIMEOUT, watched: None, options: OPTIONS.map(String::from).into(), wrapper })
    }

    /// Adds the read-only working tree `tree`. If `git_dir` is outside it, the caller must add that too.
    pub(crate) fn in_repository(mut self, tree: &Path, git_dir: &Path) -> Self {
        self.jail.read(tree);

        let tree = tree.to_string_lossy();
        let git_dir = git_dir.to_string_lossy();
        self.options.extend(["-C", &tree, "--git-dir", &git_dir, "--work-tree=."].map(String::from));
        self
    }

    /// Returns a copy that can also write to `dir`, as its owner.
    pub(crate) fn writing(&self, dir: &Path) -> Result<Self, RepoError> {
        let metadata = dir.symlink_metadata().map_err(|cause| RepoError::Read { path: dir.to_owned(), cause })?;

        let mut git = self.clone();
        git.jail.write(dir);
        git.jail.run_as_owner(&metadata);
        Ok(git)
    }

    /// Overrides a setting that is a path.
    pub(crate) fn set_path(&mut self, key: &str, path: &Path) {
        self.options.extend(["-c".to_owned(), format!("{key}={}", path.display())]);
    }

    /// Runs a command with `input`, and returns its output.
    pub(crate) fn pipe(&self, args: &[&str], input: &[u8]) -> Result<Vec<u8>, RepoError> {
        self.pipe_from_file(args, input_file(input)?)
    }

    pub(crate) fn pipe_from_file(&self, args: &[&str], input: File) -> Result<Vec<u8>, RepoError> {
        let mut command = self.command("git", &self.options, args)?;
        self.execute(command.stdin(input).stdout(Stdio::piped()))
    }

    /// Like [`Self::pipe`], and returns the output as a temporary file in `dir`.
    pub(crate) fn pipe_to_file(&self, args: &[&str], input: &[u8], dir: &Path) -> Result<File, RepoError> {
        let mut output = tempfile::tempfile_in(dir)?;
        let mut command = self.command("git", &self.options, args)?;
        self.execute(command.stdin(input_file(input)?).stdout(output.try_clone()?))?;

        output.rewind()?;
        Ok(output)
    }

    /// Runs find(1) on `dir`, parts of which this process may be unable to read.
    pub(crate) fn search(&self, dir: &Path, expression: &[&str]) -> Result<Vec<u8>, RepoError> {
        let options = [dir.display().to_string(), "-ignore_readdir_race".to_owned()];
        let mut command = self.command("find", &options, expression)?;
        self.execute(command.stdin(Stdio::null()).stdout(Stdio::piped()))
    }

    fn command(&self, name: &str, options: &[String], args: &[&str]) -> Result<Command, RepoError> {
        let program = host::find(name).ok_or_else(|| GitError::Missing { name: name.to_owned() })?.canonicalize()?;

        // A relocatable build has its libraries in `$ORIGIN/../lib`. The jail has no `/proc` to derive that from.
        let bin_dir = parent_dir(&program);
        let mut jail = self.jail.clone();
        jail.system(bin_dir.with_file_name("lib"));
        jail.env("LD_ORIGIN_PATH", bin_dir.to_string_lossy());

        let mut words = vec![program.display().to_string()];
        words.extend_from_slice(options);
        words.extend(args.iter().map(|arg| (*arg).to_owned()));
        let launch = Launch::with_private_network(words).in_jail(jail);

        // The wrapper ends the jail if this process is killed first.
        let mut command = Command::new(&self.wrapper[0]);
        command.args(&self.wrapper[1..]).arg("--signal=KILL").arg((self.timeout.as_secs() + 1).to_string());
        command.args(["unshare", "--pid", "--fork", "--kill-child", "--"]);
        command.arg(host::require("nova-agent")?).args(launch.to_args()).process_group(0);
        Ok(command)
    }

    /// Runs a command to completion. Its output and errors stay in memory, since the disk may be full.
    fn execute(&self, command: &mut Command) -> Result<Vec<u8>, RepoError> {
        let mut child = command.stderr(Stdio::piped()).spawn().map_err(|cause| GitError::Spawn { cause })?;
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();

        thread::scope(|scope| {
            let output = stdout.map(|pipe| scope.spawn(|| Ok(read_bounded(pipe, MAX_OUTPUT_BYTES)?)));
            let errors = stderr.map(|pipe| scope.spawn(|| read_tail(pipe)));

            let status = self.wait(&mut child);
            if status.is_err() {
                killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL).map_err(io::Error::from)?;
                child.wait()?;
            }

            let output = join(output)?;
            check_exit(status?, &join(errors)?)?;
            Ok(output)
        })
    }

    fn wait(&self, child: &mut Child) -> Result<ExitStatus, GitError> {
        let watch = self.watched.as_deref().map(DiskWatch::start);

        let status = poll(self.timeout, || {
            let status = child.try_wait()?;
            let is_filling = status.is_none() && watch.as_ref().is_some_and(DiskWatch::is_exhausted);
            if is_filling {
                return Err(GitError::DiskFull);
            }
            Ok(status)
        })?;
        status.ok_or(GitError::Timeout { limit: self.timeout })
    }
}

pub(crate) fn check_exit(status: ExitStatus, errors: &[u8]) -> Result<(), GitError> {
    if status.success() {
        return Ok(());
    }

    let text = String::from_utf8_lossy(errors).trim().replace("\n\t", " ").replace('\n', "; ");
    let tail = match text.char_indices().nth_back(MAX_ERROR_LEN) {
        Some((start, _)) => format!("...{}", &text[start..]),
        None if text.is_empty() => status.to_string(),
        None => text,
    };
    Err(GitError::Failed { code: status.code(), message: nova_daemon::terminal::escape(&tail).to_string() })
}

/// Returns a file to use as standard input. Unlike a pipe, it cannot deadlock with the output.
fn input_file(contents: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
    file.write_all(contents)?;
    file.rewind()?;
    Ok(file)
}

fn join(reader: Option<ScopedJoinHandle<'_, io::Result<Vec<u8>>>>) -> Result<Vec<u8>, GitError> {
    let Some(reader) = reader else { return Ok(Vec::new()) };
    let bytes = reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    bytes.map_err(|cause| GitError::Output { cause })
}

/// Reads a stream to its end, and returns the last part. Git prints its error after any number of warnings.
fn read_tail(mut stream: impl Read) -> io::Result<Vec<u8>> {
    let mut tail = Vec::new();
    while stream.by_ref().take(MAX_ERROR_BYTES as u64).read_to_end(&mut tail)? > 0 {
        tail.drain(..tail.len().saturating_sub(MAX_ERROR_BYTES));
    }
    Ok(tail)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn error_survives_many_warnings() {
        let errors = "warning: LF will be replaced\n".repeat(1000) + "fatal: no space\n";
        let tail = read_tail(errors.as_bytes()).unwrap();

        let message = check_exit(ExitStatus::from_raw(128 << 8), &tail).unwrap_err().to_string();
        assert!(message.ends_with("fatal: no space") && message.len() < 600, "{message}");
    }
}
