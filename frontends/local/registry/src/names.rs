//! The names and IDs by which users refer to images.

use std::io;

use nova_images::store::{Image, ImageStore, NamedImage, normalize};
use nova_local::profile::SHORT_ID_LEN;
use nova_local::shares::SharedPaths;
use nova_proto::ids::ImageDigest;
use oci_spec::distribution::Reference;

use crate::error::NameError;
use crate::local::LocalImage;
use crate::remote::parse_name;

/// Validates `NAME[:TAG]`, and returns its short form.
pub fn parse_tag(text: &str) -> Result<String, NameError> {
    if parse_name(text)?.digest().is_some() {
        return Err(NameError::TagWithDigest);
    }
    Ok(normalize(text))
}

/// Makes a result of [`parse_tag`] refer to `image`. Returns the ID of the image that loses the name, if any.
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

/// Returns the origin of an image: its real path, or its repository without the tag and digest.
pub fn source(reference: &str, shared: &SharedPaths) -> Result<String, NameError> {
    let local = LocalImage::parse(reference, shared)
        .map_err(|cause| NameError::Path { reference: reference.to_owned(), cause })?;
    if let Some(local) = local {
        return Ok(local.name());
    }

    Ok(match normalize(reference).parse::<Reference>() {
        Ok(name) if !reference.starts_with("sha256:") => format!("{}/{}", name.registry(), name.repository()),
        _ => reference.to_owned(),
    })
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
