//! Deletes images. Clients add them, since a pull needs the credentials of the user.

use std::io;
use std::time::Duration;

use nova_local::home::{Home, StateError};
use nova_local::profile::short_id;
use nova_local::{hints, records, trash};
use nova_local_api::{Error, ErrorCode, ImageRemoval, PruneImages, RemoveImage};
use nova_proto::ids::ImageDigest;

use super::lock::StateLock;

/// A failure to delete an image.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImageError {
    #[error("workload {workload} uses it; {}", hints::remove_first(.workload))]
    InUse { workload: String },
    #[error("the name now refers to another image; see `nova images`")]
    Retagged,
    #[error("failed to remove image {}: {cause}", short_id(.image))]
    Delete { image: ImageDigest, cause: io::Error },
    #[error("failed to delete unused layers: {0}")]
    Layers(io::Error),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Store(#[from] io::Error),
}

pub(super) fn remove(home: &Home, RemoveImage { image, name }: RemoveImage) -> Result<ImageRemoval, ImageError> {
    let _lock = StateLock::acquire(home)?;
    let store = home.images();

    let names = store.names()?;
    if name.as_ref().and_then(|name| names.get(name)).is_some_and(|named| named.id != image) {
        return Err(ImageError::Retagged);
    }

    if let Some(name) = name
        && names.iter().any(|(other, named)| named.id == image && *other != name)
    {
        store.edit_names(|names| names.retain(|other, named| named.id != image || *other != name))?;
        return Ok(ImageRemoval::Untagged);
    }

    if let Some(user) = records::with_storage(home)?.iter().find(|workload| workload.has_image(&image)) {
        return Err(ImageError::InUse { workload: user.name.clone() });
    }

    delete(home, &image)?;
    Ok(ImageRemoval::Deleted)
}

pub(super) fn prune(home: &Home, call: PruneImages) -> Result<Vec<ImageDigest>, ImageError> {
    let _lock = StateLock::acquire(home)?;

    let unused = if call.dangling { find_dangling(home)? } else { Vec::new() };
    for image in &unused {
        delete(home, image)?;
    }

    home.images().collect_garbage(Duration::ZERO).map_err(ImageError::Layers)?;
    Ok(unused)
}

fn find_dangling(home: &Home) -> Result<Vec<ImageDigest>, ImageError> {
    records::check_intact(home)?;

    let workloads = records::with_storage(home)?;
    let mut images = home.images().ids()?;
    let names = home.images().names()?;

    images.retain(|image| names.values().all(|named| named.id != *image));
    images.retain(|image| !workloads.iter().any(|workload| workload.has_image(image)));
    images.sort();
    Ok(images)
}

fn delete(home: &Home, image: &ImageDigest) -> Result<(), ImageError> {
    let removed = home.images().remove(image, |dir| trash::remove_tree(dir).map_err(io::Error::other));
    removed.map_err(|cause| ImageError::Delete { image: image.clone(), cause })
}

impl From<ImageError> for Error {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::InUse { .. } | ImageError::Retagged => Self::new(ErrorCode::FailedPrecondition, error),
            _ => Self::new(ErrorCode::Internal, error),
        }
    }
}
