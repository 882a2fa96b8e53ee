//! Removes a project.

use std::path::Path;

use nova_local::home::Home;
use nova_local::{records, volume};
use nova_local_api::{ReleaseVolumes, RemoveVolume};
use nova_local_client::LocalNode;

use crate::error::ComposeError;
use crate::event::{Event, Observer, ServiceStep};
use crate::selector::{ProjectSelector, SelectedProject};
use crate::service::mounts::Volumes;
use crate::{approval, ownership, project};

/// The removal of a project's services, and optionally of its volumes.
pub struct Removal {
    name: String,
    /// `None` if the name is enough.
    selected: Option<SelectedProject>,
    /// The declared volumes, if they are to be deleted.
    volumes: Option<Volumes>,
}

impl Removal {
    /// Reads as much of the project as is needed. Nothing is removed yet.
    pub fn new(home: &Home, selector: &ProjectSelector, with_volumes: bool) -> Result<Self, ComposeError> {
        // The file may be gone, or may have problems that do not matter here.
        if !with_volumes && let Some(name) = &selector.name {
            project::check_name(name)?;
            return Ok(Self { name: name.clone(), selected: None, volumes: None });
        }

        let selected = selector.open(home)?;
        let SelectedProject { project, file } = &selected;

        let mut volumes = None;
        if with_volumes {
            volumes = Some(project.volumes());
            project.document.retain_findings(&[]);
            project.document.check().map_err(ComposeError::in_project(file))?;
        }

        Ok(Self { name: project.name.clone(), selected: Some(selected), volumes })
    }

    /// Returns the name of the project.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the project's first file, if it had to be read.
    pub fn file(&self) -> Option<&Path> {
        self.selected.as_ref().map(|selected| selected.file.as_path())
    }

    /// Returns whether the file would remove a project that it has not started. A service may have changed the name
    /// in the file, so the caller must then ask the user.
    pub fn needs_confirmation(&self, home: &Home) -> Result<bool, ComposeError> {
        let Some(SelectedProject { project, .. }) = &self.selected else { return Ok(false) };
        if project.is_named_by_user || approval::approved(home, project)?.is_some() {
            return Ok(false);
        }

        let mut exists = records::list(home)?.iter().any(|workload| workload.project.as_ref() == Some(&self.name));
        for volume in self.volumes.iter().flat_map(Volumes::values).filter(|volume| !volume.is_external) {
            exists |= volume::exists(home, &volume.name)?;
        }
        Ok(exists)
    }

    /// Stops and removes the services, and then deletes or releases the volumes.
    pub fn run(self, node: &LocalNode, observer: &dyn Observer) -> Result<(), ComposeError> {
        let home = node.home();
        let mut workloads = records::list(home)?;
        workloads.retain(|workload| workload.project.as_ref() == Some(&self.name));

        // Dependencies were created first, unless they have been recreated.
        for workload in workloads.iter().rev() {
            node.stop(workload)?;
            node.remove(workload, false)?;
            observer.report(Event::Service { name: workload.short_name(), step: ServiceStep::Removed });
        }

        if let Some(volumes) = &self.volumes
            && let Some(selected) = &self.selected
        {
            ownership::remove_volumes(node, &self.name, volumes, &workloads, observer)?;
            node.client().call(RemoveVolume { name: nova_build::cache_volume(&selected.project.build_scope()) })?;
        }

        for volume in node.client().call(ReleaseVolumes { project: self.name, service: None })? {
            observer.report(Event::VolumeReleased(&volume));
        }
        Ok(())
    }
}
