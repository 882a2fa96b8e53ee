//! Chooses the Compose files of a project.

use std::path::{Path, PathBuf};

use nova_daemon::files::parent_dir;
use nova_local::home::Home;

use super::error::FileError;
use super::sources::{ProjectFiles, Sources};

/// The default file names.
const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];
const OVERRIDE_NAMES: [&str; 4] =
    ["compose.override.yaml", "compose.override.yml", "docker-compose.override.yaml", "docker-compose.override.yml"];

/// Returns the `named` files, or else those in `COMPOSE_FILE`, or else the nearest default ones.
pub(crate) fn find(home: &Home, named: &[PathBuf], env_files: &[PathBuf]) -> Result<ProjectFiles, FileError> {
    let mut files = ProjectFiles { compose: named.to_vec(), env: env_files.to_vec(), is_discovered: false };
    if !named.is_empty() {
        return Ok(files);
    }

    let dir = std::env::current_dir()?;
    files.is_discovered = true;

    // A pipe can be read only once.
    let env = env_files.iter().filter(|file| file.is_file()).cloned().collect();
    let sources = Sources::new(home, &ProjectFiles { env, ..files.clone() })?;
    let variables = sources.read_variables()?;

    let Some(list) = variables.setting("COMPOSE_FILE") else {
        files.compose = default_files(&dir)?;
        return Ok(files);
    };

    let separator = variables.setting("COMPOSE_PATH_SEPARATOR").unwrap_or(":");
    files.compose = list.split(separator).map(PathBuf::from).collect();
    files.is_discovered = !variables.is_from_host("COMPOSE_FILE");

    // An environment file could otherwise add its own settings to another project, under that project's approval.
    for file in files.compose.iter().filter(|_| files.is_discovered) {
        let is_inside = sources.resolve(parent_dir(file))?.starts_with(&dir);
        if !is_inside {
            return Err(FileError::Outside { file: file.clone() });
        }
    }
    Ok(files)
}

fn default_files(start: &Path) -> Result<Vec<PathBuf>, FileError> {
    for dir in start.ancestors() {
        if let Some(file) = only_file(dir, FILE_NAMES)? {
            return Ok([file].into_iter().chain(only_file(dir, OVERRIDE_NAMES)?).collect());
        }
    }

    Err(FileError::NotFound)
}

/// Fails if several of `names` exist. A service could otherwise replace a file by creating one of a preferred name.
fn only_file(dir: &Path, names: [&str; 4]) -> Result<Option<PathBuf>, FileError> {
    let mut existing = names.into_iter().map(|name| dir.join(name)).filter(|file| file.is_file());
    let Some(file) = existing.next() else { return Ok(None) };

    if let Some(other) = existing.next() {
        return Err(FileError::Ambiguous { file, other });
    }
    Ok(Some(file))
}
