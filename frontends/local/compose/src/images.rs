//! Pulls and builds the images of a project.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow};
use nova_images::store::Image;
use nova_local::home::Home;

use super::build::PlannedBuild;
use super::project::PlannedService;
use crate::build::HiddenSecrets;
use crate::image::{self, PullPolicy};
use crate::output;

const BUILD_REMEDY: &str = "If calls were denied, grant them with `nova up --build-preset NAME` or `--build-allow \
                            GRANT`, or in the service's `x-nova.build`.";

/// The images of a plan, by the `image_name` of its workloads.
pub(super) type Images = BTreeMap<String, Image>;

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
pub(super) fn obtain(
    home: &Home,
    project: &str,
    plan: &mut [PlannedService],
    rebuilds: bool,
) -> anyhow::Result<Images> {
    hide_secrets(plan)?;

    let mut images = Images::new();
    for PlannedService { service, draft, .. } in plan.iter().filter(|planned| planned.build.is_none()) {
        images.insert(service.image.clone(), image::ensure(home, &draft.shared, &service.image, service.pull)?);
    }

    let tags = built_tags(project, plan);
    let mut pending = Vec::<PendingBuild>::new();
    for PlannedService { service, draft, build, .. } in plan {
        let Some(planned) = build.take() else { continue };
        let tag = draft.workload.image_name.clone();

        if !rebuilds
            && !service.always_builds
            && let Ok(image) = image::ensure_named(home, &tag, PullPolicy::Never)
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
        let next = next.context("the services' images are built from each other: change a FROM")?;
        pending.remove(next).run(home, &mut images)?;
    }
    Ok(images)
}

/// A service would otherwise find the value of its secret in its own image.
fn hide_secrets(plan: &mut [PlannedService]) -> anyhow::Result<()> {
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
    fn run(self, home: &Home, images: &mut Images) -> anyhow::Result<()> {
        let PlannedBuild { build, builder, .. } = self.planned;
        let service = output::escape(&self.service);
        output::note(&format!("{service}: building"));

        let mut bases = Images::new();
        for name in build.base_images() {
            let base = match self.built_bases.get(name) {
                Some(tag) => images[tag].clone(),
                None => image::ensure_named(home, name, self.pull)?,
            };
            bases.insert(name.clone(), base);
        }

        let mut resolve = |name: &str| bases.get(name).cloned().context("the base image was not approved");
        let built = build.run(home, builder, &mut resolve, &mut std::io::stderr());
        let built = built.map_err(|error| anyhow!("failed to build service {service}: {error:#}\n{BUILD_REMEDY}"))?;

        image::tag(home, &image::parse_tag(&self.tag)?, &built)?;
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
        if let Ok(normalized) = image::parse_tag(name)
            && let Some(tag) = tags.get(&normalized).filter(|tag| *tag != own_tag)
        {
            bases.insert(name.clone(), tag.clone());
        }
    }
    bases
}
