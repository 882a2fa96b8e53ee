//! The `build` of a service.
//!
//! The result is stored under a name that nova derives, never under the service's `image`. A file therefore cannot
//! replace an image that other workloads use.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nova_build::{Build, BuildContext, BuildSpec, Dockerfile, builder_workload};
use nova_local::rules::slug;
use nova_local::shares::SharedPaths;
use nova_local_client::{AccessRequest, Draft, DraftError, LocalNode};
use sha2::{Digest, Sha256};

use super::settings;
use crate::error::ProjectError;
use crate::file::document::Node;
use crate::file::merge;

/// A `build` section.
#[derive(Clone, Default)]
pub(crate) struct BuildSettings {
    /// The key of the service that has the section.
    pub(crate) service: String,
    inputs: BuildInputs,
    /// The access of the RUN steps.
    pub(crate) rules: AccessRequest,
    /// Whether base images are pulled even if they are in the store.
    pub(crate) pulls: bool,
    no_cache: bool,
    is_offline: bool,
}

/// The settings that distinguish one image of a project from another.
#[derive(Clone, Default, serde::Serialize)]
struct BuildInputs {
    context: String,
    dockerfile: Option<String>,
    inline: Option<String>,
    args: BTreeMap<String, String>,
    target: Option<String>,
    labels: BTreeMap<String, String>,
}

/// A build whose Dockerfile has been read.
pub(crate) struct PlannedBuild {
    pub(crate) build: Build,
    pub(crate) builder: Draft,
    /// The real path of the context.
    pub(crate) context: PathBuf,
    /// The real path of the Dockerfile, if the section names one.
    pub(crate) dockerfile: Option<PathBuf>,
}

impl BuildSettings {
    pub(crate) fn parse(service: &str, node: &Node<'_>) -> Self {
        let mut build = Self { service: service.to_owned(), ..Self::default() };
        build.inputs.context = node.get("context").non_empty().unwrap_or_else(|| ".".to_owned());

        for (key, field) in &node.fields() {
            match *key {
                "context" => {}
                "dockerfile" => build.inputs.dockerfile = field.non_empty(),
                "dockerfile_inline" => build.inputs.inline = field.non_empty(),
                "args" => build.inputs.args = field.mapping(),
                "target" => build.inputs.target = field.non_empty(),
                "labels" => build.inputs.labels = field.mapping(),
                "no_cache" => build.no_cache = field.is_true(),
                "pull" => build.pulls = field.is_true(),
                "platforms" => check_platforms(field),
                "network" if *field.value == "none" => build.is_offline = true,
                "network" | "extra_hosts" => field.warn("no effect; RUN steps reach only what is granted to them"),
                "secrets" | "ssh" => field.warn("not given; for a token, use `x-nova.build.secrets`"),
                "privileged" | "entitlements" | "shm_size" => field.warn("not given to RUN steps"),
                "cache_from" | "cache_to" => field.warn("no effect; each project has a local cache"),
                "tags" | "provenance" | "sbom" => field.warn("no effect; the image is only for this project"),
                _ => field.reject(key),
            }
        }

        build
    }

    /// Returns whether there is a Dockerfile. Many projects publish their Compose file without their sources.
    pub(crate) fn has_sources(&self) -> bool {
        let BuildInputs { context, dockerfile, inline, .. } = &self.inputs;
        let names = dockerfile.as_deref().map_or(vec!["Dockerfile", "Containerfile"], |name| vec![name]);
        inline.is_some() || context.starts_with('~') || names.iter().any(|name| Path::new(context).join(name).exists())
    }

    /// Returns the name of the image in the store. Services with the same inputs have one image.
    pub(crate) fn tag(&self, project: &str, scope: &str) -> Result<String, serde_json::Error> {
        let hash = Sha256::digest(serde_json::to_vec(&(scope, &self.inputs))?);
        Ok(format!("localhost/compose/{}:{}", slug(project), hex::encode(&hash[..10])))
    }

    /// Reads the Dockerfile, and drafts the builder with the section's access and that of the user's `flags`.
    pub(crate) fn plan(
        &self,
        node: &LocalNode,
        scope: String,
        flags: &AccessRequest,
        shared: &SharedPaths,
    ) -> Result<PlannedBuild, ProjectError> {
        let BuildInputs { context, dockerfile, inline, args, target, labels } = self.inputs.clone();
        if merge::is_remote(&context) {
            return Err(ProjectError::RemoteContext);
        }

        let context = shared.resolve_mount(&context)?;
        let path = dockerfile.map(|name| shared.resolve(&context.join(name))).transpose()?;
        let dockerfile = match inline {
            Some(text) => Dockerfile::Inline(text),
            None => path.clone().map_or(Dockerfile::Default, Dockerfile::Path),
        };

        let spec = BuildSpec {
            context: BuildContext::Directory(context.clone()),
            dockerfile,
            args,
            target,
            labels,
            no_cache: self.no_cache,
            cache_scope: scope,
        };
        let build = Build::prepare(spec, shared)?;
        Ok(PlannedBuild { build, builder: self.builder(node, flags, shared)?, context, dockerfile: path })
    }

    fn builder(&self, node: &LocalNode, flags: &AccessRequest, shared: &SharedPaths) -> Result<Draft, DraftError> {
        let mut rules = self.rules.clone();
        if !self.is_offline {
            rules.allow.extend_from_slice(&flags.allow);
            rules.preset.extend_from_slice(&flags.preset);
            rules.secret.extend_from_slice(&flags.secret);
        }

        let mut workload = builder_workload();
        workload.is_offline = self.is_offline;
        Draft::new(node, workload, &rules, shared.clone())
    }
}

fn check_platforms(node: &Node<'_>) {
    if node.texts().iter().all(|text| settings::platform(text).is_err()) {
        node.parse_items(settings::platform);
    }
}
