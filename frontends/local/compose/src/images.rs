//! Pulls and builds the images of a project.

use std::collections::BTreeMap;

use nova_build::{BuildOutput, HiddenSecrets};
use nova_daemon::terminal::escape;
use nova_images::store::Image;
use nova_local_client::LocalNode;
use nova_registry::PullPolicy;

use crate::error::ComposeError;
use crate::event::{Event, Observer, ServiceStep};
use crate::project::PlannedService;
use crate::service::build::PlannedBuild;

/// The images of a plan, by the `image_name` of its workloads.
pub(crate) type Images = BTreeMap<String, Image>;

/// A build that has to run.
struct PendingBuild {
    service: String,
    tag: String,
    pull: PullPolicy,
    planned: PlannedBuild,
    /// The tags of the base images that other services build, by their names in the Dockerfile.
    built_bases: BTreeMap<String, String>,
}

/// Returns the image of each service. An image that has been built before is reused, unless `rebuilds`.
pub(crate) fn obtain(
    node: &LocalNode,
    observer: &dyn Observer,
    output: &mut BuildOutput<'_>,
    project: &str,
    plan: &mut [PlannedService],
    rebuilds: bool,
) -> Result<Images, ComposeError> {
    hide_secrets(plan)?;

    let mut images = Images::new();
    for PlannedService { service, draft, .. } in plan.iter().filter(|planned| planned.build.is_none()) {
        images.insert(service.image.clone(), node.puller().ensure(&draft.shared, &service.image, service.pull)?);
    }

    let tags = built_tags(project, plan);
    let mut pending = Vec::<PendingBuild>::new();
    for PlannedService { service, draft, build, .. } in plan {
        let Some(planned) = build.take() else { continue };
        let tag = draft.workload.image_name.clone();

        if !rebuilds
            && !service.always_builds
            && let Ok(image) = node.puller().ensure_named(&tag, PullPolicy::Never)
        {
            images.insert(tag, image);
        } else if pending.iter().all(|other| other.tag != tag) {
            let pulls = service.build.as_ref().is_some_and(|build| build.pulls);
            let pull = if pulls { PullPolicy::Always } else { PullPolicy::Missing };
            let built_bases = built_bases(&planned, &tag, &tags);
            pending.push(PendingBuild { service: service.key.clone(), tag, pull, planned, built_bases });
        }
    }

    while !pending.is_empty() {
        let is_built = |tag: &String| pending.iter().all(|other| other.tag != *tag);
        let next = pending.iter().position(|build| build.built_bases.values().all(is_built));
        let next = next.ok_or(ComposeError::BuildCycle)?;
        pending.remove(next).run(node, observer, output, &mut images)?;
    }
    Ok(images)
}

/// A service would otherwise find the value of its secret in its own image.
fn hide_secrets(plan: &mut [PlannedService]) -> Result<(), ComposeError> {
    let mut hidden = HiddenSecrets::default();
    for PlannedService { draft, build, .. } in &*plan {
        hidden.add(draft);
        if let Some(planned) = build {
            hidden.add(&planned.builder);
        }
    }

    for planned in plan.iter_mut().filter_map(|planned| planned.build.as_mut()) {
        planned.build.hide(hidden.clone())?;
    }
    Ok(())
}

impl PendingBuild {
    fn run(
        self,
        node: &LocalNode,
        observer: &dyn Observer,
        output: &mut BuildOutput<'_>,
        images: &mut Images,
    ) -> Result<(), ComposeError> {
        let PlannedBuild { build, builder, .. } = self.planned;
        let service = escape(&self.service);
        observer.report(Event::Service { name: &service, step: ServiceStep::Building });

        let mut bases = Images::new();
        for name in build.base_images() {
            let base = match self.built_bases.get(name) {
                Some(tag) => images[tag].clone(),
                None => node.puller().ensure_named(name, self.pull)?,
            };
            bases.insert(name.clone(), base);
        }

        let mut resolve = |name: &str| bases.get(name).cloned().ok_or_else(|| ComposeError::UnapprovedBase.into());
        let built = build.run(node, builder, &mut resolve, output);
        let built = built.map_err(|cause| ComposeError::Build { service, cause: Box::new(cause) })?;

        let name = nova_registry::parse_tag(&self.tag)?;
        let replaced = nova_registry::tag(&node.home().images(), &name, &built)?;
        observer.report(Event::Tagged { name: &name, replaced: replaced.as_ref() });

        images.insert(self.tag, built);
        Ok(())
    }
}

/// Maps the names that Docker would give the built images to their tags here.
fn built_tags(project: &str, plan: &[PlannedService]) -> BTreeMap<String, String> {
    let mut tags = BTreeMap::new();
    for PlannedService { service, draft, .. } in plan.iter().filter(|planned| planned.build.is_some()) {
        if let Some(name) = service.docker_image_name(project) {
            tags.insert(name, draft.workload.image_name.clone());
        }
    }
    tags
}

fn built_bases(planned: &PlannedBuild, own_tag: &str, tags: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut bases = BTreeMap::new();
    for name in planned.build.base_images() {
        if let Ok(normalized) = nova_registry::parse_tag(name)
            && let Some(tag) = tags.get(&normalized).filter(|tag| *tag != own_tag)
        {
            bases.insert(name.clone(), tag.clone());
        }
    }
    bases
}
