//! Collects the files that an administrator passes as [site modules](nova_engine::site).

use std::collections::BTreeMap;
use std::path::Path;

use nova_daemon::report::Diagnostic;
use nova_engine::data::SiteSources;
use nova_engine::site::{MAX_SITE_MODULES, SiteModule, SiteModuleError};
use thiserror::Error;

/// Maximum length of a module's file name, which is part of its messages and of a tar header.
const MAX_NAME_LEN: usize = 64;

/// A set of valid site modules that mean the same in OPA, which merges them, as on a node, which does not.
#[derive(Default)]
pub struct SiteFiles {
    sources: SiteSources,
    /// The module that defines each rule or function.
    owners: BTreeMap<String, String>,
}

/// The reason why a file cannot be added to [`SiteFiles`].
#[derive(Debug, Error)]
pub enum SiteFileError {
    /// The file name is unsuitable for a bundle.
    #[error("the file name is invalid; use NAME.rego, with up to {MAX_NAME_LEN} characters of A-Z a-z 0-9 _ - .")]
    Name,
    /// Two files have the same name.
    #[error("two site modules are named {0}; rename one")]
    Duplicate(String),
    /// There are too many modules.
    #[error("there are more than {MAX_SITE_MODULES} site modules; merge some")]
    TooMany,
    /// Two modules define the same rule or function.
    #[error("site modules {first} and {second} both define `{rule}`; rename it in one of them")]
    SharedRule {
        /// The earlier module.
        first: String,
        /// The rejected module.
        second: String,
        /// The name of the rule.
        rule: String,
    },
    /// The module is invalid.
    #[error(transparent)]
    Invalid(#[from] SiteModuleError),
}

impl SiteFiles {
    /// Checks and adds the module `text`, under the file name of `path`.
    ///
    /// # Errors
    /// Fails, and adds nothing, if the module is invalid or conflicts with an earlier one.
    pub fn add(&mut self, path: &Path, text: &str) -> Result<(), SiteFileError> {
        let name = module_name(path)?;
        if self.sources.contains_key(name) {
            return Err(SiteFileError::Duplicate(name.to_owned()));
        }
        if self.sources.len() >= MAX_SITE_MODULES {
            return Err(SiteFileError::TooMany);
        }

        let module = SiteModule::new(name, text)?;
        if let Some((rule, first)) = module.helpers().iter().find_map(|rule| self.owners.get_key_value(rule)) {
            return Err(SiteFileError::SharedRule { first: first.clone(), second: name.into(), rule: rule.clone() });
        }

        self.owners.extend(module.helpers().iter().map(|rule| (rule.clone(), name.to_owned())));
        self.sources.insert(name.to_owned(), text.to_owned());
        Ok(())
    }

    /// Returns the modules that were added.
    pub fn into_sources(self) -> SiteSources {
        self.sources
    }
}

impl SiteFileError {
    /// Returns the error as a diagnostic about the file at `path`.
    pub fn diagnostic(&self, path: &Path) -> Diagnostic {
        let (line, text) = match self {
            Self::Invalid(error) => (error.line.unwrap_or(0), error.problem.to_string()),
            other => (0, other.to_string()),
        };

        // Every message ends with its remedy.
        let (message, remedy) = text.rsplit_once("; ").unwrap_or((&text, "correct it"));
        Diagnostic {
            file: path.display().to_string(),
            line: line as usize,
            column: usize::from(line > 0),
            subject: String::new(),
            message: message.to_owned(),
            remedy: remedy.to_owned(),
            code: None,
        }
    }
}

/// Returns the file name of `path`, which identifies the module in bundles, messages and reviews.
pub(crate) fn module_name(path: &Path) -> Result<&str, SiteFileError> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));

    if is_plain && name.ends_with(".rego") && name.len() <= MAX_NAME_LEN { Ok(name) } else { Err(SiteFileError::Name) }
}
