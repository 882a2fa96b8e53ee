//! Presets: named lists of grants, built in or from a file.
//!
//! Each line is a comment, a grant in the syntax of `--allow`, or flags as `nova suggest` prints them.

use std::io;
use std::path::Path;

use nova_daemon::files::parent_dir;
use nova_local::grant::{self, GrantError};
use nova_local::shares::{SharedPaths, read_text};
use nova_local_api::{Grant, WorkloadSpec};

use crate::grant::{ParseGrantError, parse_ignored_host};

const BUILT_IN: [(&str, &str); 16] = [
    ("alpine", include_str!("../presets/alpine.txt")),
    ("anthropic", include_str!("../presets/anthropic.txt")),
    ("apt", include_str!("../presets/apt.txt")),
    ("cargo", include_str!("../presets/cargo.txt")),
    ("conda", include_str!("../presets/conda.txt")),
    ("gemini", include_str!("../presets/gemini.txt")),
    ("github-read", include_str!("../presets/github-read.txt")),
    ("go", include_str!("../presets/go.txt")),
    ("huggingface", include_str!("../presets/huggingface.txt")),
    ("maven", include_str!("../presets/maven.txt")),
    ("mistral", include_str!("../presets/mistral.txt")),
    ("npm", include_str!("../presets/npm.txt")),
    ("openai", include_str!("../presets/openai.txt")),
    ("openrouter", include_str!("../presets/openrouter.txt")),
    ("pypi", include_str!("../presets/pypi.txt")),
    ("rubygems", include_str!("../presets/rubygems.txt")),
];
/// A host with so many other uses that a call to it does not point to its preset.
const GENERAL_HOST: &str = "storage.googleapis.com";
/// The place for preset files, relative to the home directory.
const USER_DIR: &str = ".config/nova";

/// The contents of a preset.
#[derive(Clone, Default)]
pub struct Preset {
    /// The name or path that selects it.
    pub name: String,
    /// Values of `--allow`.
    pub grants: Vec<Grant>,
    /// Values of `--secret`.
    pub secrets: Vec<String>,
    /// Values of `--ignore-denied`.
    pub ignored_hosts: Vec<String>,
}

/// A preset that is unknown, invalid or not trustworthy.
#[derive(Debug, thiserror::Error)]
pub enum PresetError {
    #[error("cannot use the preset {name}: {cause}")]
    File { name: String, cause: Box<PresetError> },
    #[error(
        "unknown preset {name:?}: use one of {}; on the command line, a file is ./PATH",
        Preset::built_in_names().join(", ")
    )]
    Unknown { name: String },
    #[error(
        "it is in a directory that is or was a writable share, so a workload could add grants to it: review it, and \
         move it out"
    )]
    InWritableShare,
    #[error(
        "it is in a repository, the working directory or a mount, so another author may have written it: review it, \
         and move it to ~/{USER_DIR}"
    )]
    InCheckout,
    #[error("line {number}: {cause}")]
    Line { number: usize, cause: Box<PresetError> },
    #[error("a quote is not closed")]
    OpenQuote,
    #[error("expected --FLAG VALUE; quote a value that has spaces")]
    NoValue,
    #[error("unknown flag; use --allow, --preset, --secret or --ignore-denied")]
    UnknownFlag,
    #[error(transparent)]
    Grant(#[from] GrantError),
    #[error(transparent)]
    IgnoredHost(#[from] ParseGrantError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Preset {
    /// Loads a built-in preset, or a file if `name` has a slash.
    ///
    /// # Errors
    /// Also fails for a file that `workload`, an earlier one or the author of a checkout could have written.
    pub fn load(name: &str, workload: &WorkloadSpec, shared: &SharedPaths) -> Result<Self, PresetError> {
        if name.contains('/') {
            return Self::read(name, workload, shared)
                .map_err(|cause| PresetError::File { name: name.to_owned(), cause: Box::new(cause) });
        }

        Self::built_in(name)
    }

    /// Returns the names of the built-in presets.
    pub fn built_in_names() -> Vec<&'static str> {
        BUILT_IN.iter().map(|(name, _)| *name).collect()
    }

    /// Loads a built-in preset.
    pub fn built_in(name: &str) -> Result<Self, PresetError> {
        let Some((_, text)) = BUILT_IN.iter().find(|(known, _)| *known == name) else {
            return Err(PresetError::Unknown { name: name.to_owned() });
        };

        Self::parse(name, text)
    }

    /// Returns the built-in preset for the host and port of `wanted`, if there is one.
    pub fn covering(wanted: &Grant) -> Result<Option<Self>, PresetError> {
        if wanted.to.includes(GENERAL_HOST) {
            return Ok(None);
        }

        for (name, _) in BUILT_IN {
            let preset = Self::built_in(name)?;
            if preset.grants.iter().any(|grant| grant.covers(wanted)) {
                return Ok(Some(preset));
            }
        }
        Ok(None)
    }

    /// Returns whether it has a secret that `workload` lacks. Secrets can be given only at creation.
    pub fn adds_secret_to(&self, workload: &WorkloadSpec) -> bool {
        self.secrets.iter().any(|flag| !crate::secret::is_replaced(flag, &workload.secrets))
    }

    fn read(name: &str, workload: &WorkloadSpec, shared: &SharedPaths) -> Result<Self, PresetError> {
        let real = shared.resolve(Path::new(name))?;
        let is_writable = shared.was_shared(&real) || workload.writable_shares().any(|share| real.starts_with(share));
        if is_writable {
            return Err(PresetError::InWritableShare);
        }

        if shared.contains(&real) && !is_in_user_dir(Path::new(name)) {
            return Err(PresetError::InCheckout);
        }

        let text = read_text(shared.open_resolved(&real)?)?;
        Self::parse(name, &text)
    }

    fn parse(name: &str, text: &str) -> Result<Self, PresetError> {
        let mut preset = Self { name: name.to_owned(), ..Self::default() };
        for (number, line) in (1..).zip(text.lines()) {
            preset.add_line(line.trim()).map_err(|cause| PresetError::Line { number, cause: Box::new(cause) })?;
        }

        Ok(preset)
    }

    fn add_line(&mut self, line: &str) -> Result<(), PresetError> {
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        if !line.starts_with("--") {
            return self.add_flag("--allow", line);
        }

        let words = shlex::split(line.trim_end_matches('\\')).ok_or(PresetError::OpenQuote)?;
        for pair in words.chunks(2) {
            let [flag, value] = pair else { return Err(PresetError::NoValue) };
            self.add_flag(flag, value)?;
        }
        Ok(())
    }

    fn add_flag(&mut self, flag: &str, value: &str) -> Result<(), PresetError> {
        match flag {
            "--allow" => self.grants.push(grant::parse(value)?),
            "--ignore-denied" => self.ignored_hosts.push(parse_ignored_host(value)?),
            "--secret" => self.secrets.push(value.to_owned()),
            "--preset" => {
                let Self { grants, secrets, ignored_hosts, .. } = Self::built_in(value)?;
                self.grants.extend(grants);
                self.secrets.extend(secrets);
                self.ignored_hosts.extend(ignored_hosts);
            }
            _ => return Err(PresetError::UnknownFlag),
        }

        Ok(())
    }
}

/// The home directory is a checkout too if it is the working directory, or a repository of dotfiles.
/// The file itself may be the user's symlink into such a repository.
fn is_in_user_dir(path: &Path) -> bool {
    let Some(home) = std::env::home_dir() else { return false };
    let Ok(user_dir) = home.join(USER_DIR).canonicalize() else { return false };
    parent_dir(path).canonicalize().is_ok_and(|dir| dir == user_dir)
}
