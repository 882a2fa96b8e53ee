//! Opens the project that the user has selected.

use std::path::PathBuf;

use nova_local::home::Home;

use crate::error::{ComposeError, ProjectError};
use crate::file::discovery;
use crate::file::sources::{ProjectFiles, Sources};
use crate::ownership;
use crate::project::Project;

/// The user's choice of a project. Opening it changes the working directory to that of its first file.
#[derive(Default)]
pub struct ProjectSelector {
    /// The Compose files, in which `-` is standard input. Empty for those in `COMPOSE_FILE`, or the nearest ones.
    pub files: Vec<PathBuf>,
    /// The replacements for `.env`.
    pub env_files: Vec<PathBuf>,
    /// The name of the project, instead of the one from its files or its directory.
    pub name: Option<String>,
}

/// A project, with the path by which errors name it.
pub(crate) struct SelectedProject {
    pub(crate) project: Project,
    pub(crate) file: PathBuf,
}

impl ProjectSelector {
    pub(crate) fn open(&self, home: &Home) -> Result<SelectedProject, ComposeError> {
        let files = discovery::find(home, &self.files, &self.env_files)?;
        let file = files.compose[0].clone();
        let project = self.read(home, &files).map_err(ComposeError::in_project(&file))?;

        ownership::check_name(home, &project)?;
        Ok(SelectedProject { project, file })
    }

    fn read(&self, home: &Home, files: &ProjectFiles) -> Result<Project, ProjectError> {
        let sources = Sources::enter(home, files)?;
        Project::open(home, sources, self.name.as_deref())
    }
}
