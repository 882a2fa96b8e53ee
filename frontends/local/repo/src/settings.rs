//! The Git settings that apply to the user's repository.
//!
//! The user's own configuration is read outside any repository, and the repository's in the jail. All later commands
//! see a generated file instead of either. It has only the keys that are listed here, so a new version of Git cannot
//! give a repository another way to run a program.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nova_daemon::files::parent_dir;
use nova_local::host;

use crate::error::{GitError, OriginError, RepoError};
use crate::git;
use crate::jail::{JailedGit, NO_DIR, check_exit};

/// The settings that decide whether a file has changed. The guest's copy has them too.
const COMPARISON_KEYS: [&str; 4] = ["core.autocrlf", "core.eol", "core.filemode", "core.symlinks"];
/// The settings that describe the repository's files, besides its extensions.
const STORAGE_KEYS: [&str; 4] =
    ["core.ignorecase", "core.repositoryformatversion", "core.sharedrepository", "core.sparsecheckout"];
/// The extensions that refer to further configuration.
const DROPPED_EXTENSIONS: [&str; 2] = ["extensions.partialclone", "extensions.worktreeconfig"];
pub(crate) const EXCLUDES_KEY: &str = "core.excludesfile";
pub(crate) const ATTRIBUTES_KEY: &str = "core.attributesfile";
/// Git's own limit.
const MAX_INCLUDE_DEPTH: usize = 10;
/// A file in the jail that is included to test a condition.
const PROBE_PATH: &str = "/nova-probe";

/// The last value of each key.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    /// The `core` section of the system's and the user's files.
    user: BTreeMap<String, String>,
    /// Untrusted.
    repository: BTreeMap<String, String>,
    /// The files that the repository includes, and that Git has not read in the jail.
    pub(crate) skipped_includes: BTreeSet<PathBuf>,
}

/// A line of a configuration file.
struct Setting {
    file: PathBuf,
    key: String,
    value: String,
}

impl Settings {
    /// Reads the settings of the repository in the jail of `git`.
    pub(crate) fn read(git: &JailedGit) -> Result<Self, RepoError> {
        let mut settings = Self::default();
        settings.add_user_file(git, None, 0).map_err(|cause| RepoError::UserConfig { cause: Box::new(cause) })?;

        let output = git.pipe(&["config", "-z", "--show-origin", "--list"], b"")?;
        let mut read = BTreeSet::new();
        for Setting { file, key, value } in parse(&output) {
            if key.starts_with("include") && key.ends_with(".path") {
                settings.skipped_includes.insert(parent_dir(&file).join(expand_path(&value)));
            }
            settings.repository.insert(key, value);
            read.insert(file);
        }

        settings.skipped_includes.retain(|file| !read.contains(file));
        Ok(settings)
    }

    /// Returns the configuration file of a copy.
    pub(crate) fn comparison_config(&self) -> Result<String, RepoError> {
        self.render(&COMPARISON_KEYS)
    }

    /// Returns the file that replaces the repository's configuration.
    pub(crate) fn repository_config(&self) -> Result<String, RepoError> {
        let mut keys: Vec<&str> = self.repository.keys().map(String::as_str).collect();
        keys.retain(|key| key.starts_with("extensions.") && !DROPPED_EXTENSIONS.contains(key));
        keys.extend(COMPARISON_KEYS);
        keys.extend(STORAGE_KEYS);

        let mut config = self.render(&keys)?;
        if self.is_partial_clone() {
            config += "[remote \"origin\"]\n\tpromisor = true\n";
        }
        Ok(config)
    }

    pub(crate) fn is_partial_clone(&self) -> bool {
        let has_promisor = self.repository.keys().any(|key| key.starts_with("remote.") && key.ends_with(".promisor"));
        has_promisor || self.repository.contains_key("extensions.partialclone")
    }

    /// Returns the file that the user's `key` names, or else `default_name` in Git's XDG directory.
    pub(crate) fn user_file(&self, key: &str, default_name: &str) -> PathBuf {
        if let Some(value) = self.user.get(key) {
            return expand_path(value);
        }

        let config_home = std::env::var_os("XDG_CONFIG_HOME").filter(|dir| !dir.is_empty());
        let config_home = config_home.map_or_else(|| expand_path("~/.config"), PathBuf::from);
        config_home.join("git").join(default_name)
    }

    /// Returns the file that the repository's `key` names, which could be any of the user's.
    pub(crate) fn repository_file(&self, key: &str) -> Option<PathBuf> {
        self.repository.get(key).map(|value| expand_path(value))
    }

    /// Adds one file, or else all of those that Git finds by itself.
    fn add_user_file(&mut self, git: &JailedGit, file: Option<&Path>, depth: usize) -> Result<(), RepoError> {
        if depth > MAX_INCLUDE_DEPTH {
            return Err(RepoError::IncludeCycle);
        }

        for Setting { file, key, value } in list_user_settings(file)? {
            let Some(condition) = key.strip_prefix("includeif.").and_then(|rest| rest.strip_suffix(".path")) else {
                self.user.insert(key, value);
                continue;
            };

            // Outside a repository, Git has skipped it.
            let included = parent_dir(&file).join(expand_path(&value));
            if included.exists() && holds(git, &expand_condition(condition, &file))? {
                self.add_user_file(git, Some(&included), depth + 1)?;
            }
        }
        Ok(())
    }

    fn render(&self, keys: &[&str]) -> Result<String, RepoError> {
        let mut config = String::new();
        for key in keys {
            let Some(value) = self.repository.get(*key).or(self.user.get(*key)) else { continue };
            let Some((section, name)) = key.split_once('.') else { continue };

            if !is_word(name) || !is_word(value) {
                return Err(OriginError::UnsupportedSetting { key: (*key).to_owned() }.into());
            }

            config += &format!("[{section}]\n\t{name} = {value}\n");
        }
        Ok(config)
    }
}

/// This is the only Git command outside the jail. It finds no repository.
fn list_user_settings(file: Option<&Path>) -> Result<Vec<Setting>, RepoError> {
    let mut command = Command::new("git");
    command.current_dir("/").env("GIT_DIR", NO_DIR).env_remove("GIT_CONFIG").stdin(Stdio::null());
    command.args(["config", "-z", "--show-origin", "--includes"]);
    if let Some(file) = file {
        command.arg("--file").arg(file);
    }
    command.args(["--get-regexp", r"^(core|includeif)\."]);

    let output = command.output().map_err(|cause| GitError::Run { cause })?;
    match check_exit(output.status, &output.stderr) {
        Err(error) if !error.is_no_result() => Err(error.into()),
        _ => Ok(parse(&output.stdout)),
    }
}

/// Parses the output of `git config -z --show-origin`.
fn parse(output: &[u8]) -> Vec<Setting> {
    let fields: Vec<_> = git::split(output).map(String::from_utf8_lossy).collect();

    let mut settings = Vec::new();
    for [origin, line] in fields.as_chunks::<2>().0 {
        let file = origin.strip_prefix("file:").unwrap_or(NO_DIR);
        let (key, value) = line.split_once('\n').unwrap_or((line, "true"));
        settings.push(Setting { file: file.into(), key: key.to_owned(), value: value.to_owned() });
    }
    settings
}

/// Returns whether the condition of an `includeIf` is true for the repository.
fn holds(git: &JailedGit, condition: &str) -> Result<bool, RepoError> {
    let mut git = git.clone();
    git.jail.file(PROBE_PATH, "[nova]\n\tincluded\n");
    git.jail.env("GIT_CONFIG_COUNT", "1");
    git.jail.env("GIT_CONFIG_KEY_0", format!("includeIf.{condition}.path"));
    git.jail.env("GIT_CONFIG_VALUE_0", PROBE_PATH);

    // The repository can set the same key, but not in this scope.
    let output = git.query(&["config", "--show-scope", "--get", "nova.included"])?;
    Ok(output.is_some_and(|line| line.starts_with("command")))
}

/// Makes the pattern of a `gitdir` condition in `file` match real paths, which are the only ones in the jail.
fn expand_condition(condition: &str, file: &Path) -> String {
    let Some((keyword @ ("gitdir" | "gitdir/i"), pattern)) = condition.split_once(':') else {
        return condition.to_owned();
    };

    let path = match pattern.strip_prefix("./") {
        Some(rest) => resolve_prefix(file).with_file_name(rest),
        None => expand_path(pattern),
    };
    if path.is_relative() {
        return condition.to_owned();
    }

    let path = if pattern.ends_with('/') { path.join("**") } else { path };
    format!("{keyword}:{}", resolve_prefix(&path).display())
}

/// Resolves the symlinks in the part of `path` that exists.
fn resolve_prefix(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.file_name()) {
        (Ok(real), _) => real,
        (Err(_), Some(name)) => resolve_prefix(parent_dir(path)).join(name),
        (Err(_), None) => path.to_owned(),
    }
}

/// Interprets a value of the type `pathname` in git-config(1).
fn expand_path(value: &str) -> PathBuf {
    let path = value.strip_prefix(":(optional)").unwrap_or(value);
    if let Some(rest) = path.strip_prefix("%(prefix)/")
        && let Some(program) = host::find("git")
    {
        return parent_dir(&resolve_prefix(&program)).with_file_name(rest);
    }

    let Some((user, rest)) = path.strip_prefix('~').and_then(|rest| rest.split_once('/')) else { return path.into() };
    let home = match user {
        "" => std::env::home_dir(),
        name => nix::unistd::User::from_name(name).ok().flatten().map(|user| user.dir),
    };

    home.unwrap_or_else(|| NO_DIR.into()).join(rest.trim_start_matches('/'))
}

fn is_word(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}
