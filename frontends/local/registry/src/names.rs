//! The names and IDs by which users refer to images.

use std::io;

use nova_images::store::{Image, ImageStore, NamedImage, normalize};
use nova_local::profile::SHORT_ID_LEN;
use nova_local::shares::SharedPaths;
use nova_proto::ids::ImageDigest;

use crate::error::NameError;
use crate::local::LocalImage;

/// Makes a [normalized](normalize) name refer to `image`. Returns the ID of the image that loses the name, if any.
pub fn tag(store: &ImageStore, name: &str, image: &Image) -> io::Result<Option<ImageDigest>> {
    let named = NamedImage { id: image.id.clone(), stamp: None };
    let mut previous = None;
    store.edit_names(|names| previous = names.insert(name.to_owned(), named))?;

    Ok(previous.map(|previous| previous.id).filter(|id| *id != image.id))
}

/// Returns the name under which a pull of `reference` stores the image.
pub fn stored_name(reference: &str) -> io::Result<String> {
    match LocalImage::parse(reference, &SharedPaths::default())? {
        Some(local) => Ok(local.name()),
        None => Ok(normalize(reference)),
    }
}

/// Returns the image whose ID starts with `reference`.
pub fn find_by_id(store: &ImageStore, reference: &str) -> Result<Option<Image>, NameError> {
    let hex = reference.strip_prefix("sha256:").unwrap_or(reference);
    if hex.len() < SHORT_ID_LEN || !hex.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Ok(None);
    }

    let mut ids = store.ids()?;
    ids.retain(|id| id.as_str().starts_with(&format!("sha256:{hex}")));
    if ids.len() > 1 {
        return Err(NameError::AmbiguousId { hex: hex.to_owned() });
    }

    let Some(id) = ids.first() else { return Ok(None) };
    Ok(store.find(id.as_str())?)
}
