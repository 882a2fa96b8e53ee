//! Lists, inspects and untags images.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use axum::response::Response;
use bollard_stubs::models::{ImageConfig, ImageDeleteResponseItem, ImageInspect, ImageInspectRootFs, ImageSummary};
use nova_images::store::{Image, normalize};
use nova_proto::ids::ImageDigest;
use oci_spec::image::Arch;
use regex::Regex;
use serde::Deserialize;

use crate::error::{ApiError, FieldContext, Result};
use crate::http::{self, Request};
use crate::server::Server;
use crate::time;

/// The parts of an OCI image configuration that clients see.
#[derive(Deserialize)]
struct Document {
    created: Option<String>,
    config: Option<ImageConfig>,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

pub(super) fn list(server: Arc<Server>, request: Request) -> Result<Response> {
    let filters = request.filters(&["dangling", "label", "reference"])?;
    let names = server.images.all()?;

    let mut summaries = Vec::new();
    for id in names.values().collect::<BTreeSet<_>>() {
        let Some(image) = server.home.images().find(id.as_str())? else { continue };
        let summary = summarize(&server, &image, &names)?;

        let has_name = |pattern: &str| summary.repo_tags.iter().any(|name| matches_reference(name, pattern));
        if filters.matches_labels(&summary.labels)
            && filters.matches_flag("dangling", summary.repo_tags.is_empty() && summary.repo_digests.is_empty())
            && filters.matches("reference", has_name)
        {
            summaries.push(summary);
        }
    }

    Ok(http::json(&summaries))
}

/// Matches a name, with or without its tag, against a pattern in which `*` stands for part of one segment.
fn matches_reference(name: &str, pattern: &str) -> bool {
    let expression = regex::escape(pattern).replace(r"\*", "[^/]*");
    name == normalize(pattern)
        || Regex::new(&format!("^{expression}(:[^/]+)?$")).is_ok_and(|regex| regex.is_match(name))
}

fn summarize(server: &Server, image: &Image, names: &BTreeMap<String, ImageDigest>) -> Result<ImageSummary> {
    let file = image.root.metadata()?;
    let tagged = names_of(image, names).into_iter().filter(|name| name != image.id.as_str());
    let (repo_digests, repo_tags) = tagged.partition(|name| name.contains('@'));

    Ok(ImageSummary {
        id: image.id.to_string(),
        repo_tags,
        repo_digests,
        created: file.mtime(),
        size: file.len().cast_signed(),
        labels: read_config(server, image)?.labels.unwrap_or_default(),
        // Not calculated.
        shared_size: -1,
        containers: -1,
        ..ImageSummary::default()
    })
}

pub(super) fn inspect(server: &Server, name: &str) -> Result<Response> {
    let image = server.image(name)?;
    let summary = summarize(server, &image, &server.images.all()?)?;
    let document = read_document(server, &image)?;

    Ok(http::json(&ImageInspect {
        id: Some(summary.id),
        repo_tags: Some(summary.repo_tags),
        repo_digests: Some(summary.repo_digests),
        created: Some(document.created.unwrap_or_else(|| time::rfc3339_or_never(None))),
        config: Some(document.config.unwrap_or_default()),
        architecture: Some(Arch::default().to_string()),
        os: Some("linux".to_owned()),
        size: Some(summary.size),
        root_fs: Some(ImageInspectRootFs { typ: "layers".to_owned(), layers: document.rootfs.diff_ids }),
        ..ImageInspect::default()
    }))
}

/// Removes one name, or all names of an image that is given by its ID. The image itself stays in the store.
pub(super) fn remove(server: Arc<Server>, request: Request) -> Result<Response> {
    let image = server.image(&request.name)?;
    let mut names = names_of(&image, &server.images.all()?);
    let requested = normalize(&request.name);
    if requested != image.id.as_str() && names.contains(&requested) {
        names = vec![requested];
    }

    let mut removed = Vec::new();
    for name in names {
        if server.images.remove(&name)? {
            removed.push(ImageDeleteResponseItem { untagged: Some(name), deleted: None });
        }
    }

    if removed.is_empty() {
        return Err(ApiError::conflict("the image is used by a container, or is from `nova serve --image`"));
    }
    Ok(http::json(&removed))
}

pub(super) fn read_config(server: &Server, image: &Image) -> Result<ImageConfig> {
    Ok(read_document(server, image)?.config.unwrap_or_default())
}

fn read_document(server: &Server, image: &Image) -> Result<Document> {
    serde_json::from_slice(&server.home.images().raw_config(&image.id)?).field("invalid image configuration")
}

fn names_of(image: &Image, names: &BTreeMap<String, ImageDigest>) -> Vec<String> {
    names.iter().filter(|(_, id)| **id == image.id).map(|(name, _)| name.clone()).collect()
}
