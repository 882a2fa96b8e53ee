//! The names that a server has for images. They have a prefix in the store, so a request can replace no other name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use nova_images::store::{ImageStore, NamedImage, normalize};
use nova_proto::ids::ImageDigest;
use oci_spec::distribution::Reference;

use crate::error::{ApiError, Result};

/// One server's view of the image store.
pub(crate) struct ImageNames {
    store: ImageStore,
    /// Contains `:/`, which no registry name does.
    prefix: String,
    /// The user's names that are visible, unless the server has the same name.
    shared: BTreeSet<String>,
}

impl ImageNames {
    pub(crate) fn new(store: ImageStore, server: &str, shared: BTreeSet<String>) -> Self {
        Self { store, prefix: format!("serve:/{server}/"), shared }
    }

    /// Returns the visible names. An untagged image is named by its ID.
    pub(crate) fn all(&self) -> io::Result<BTreeMap<String, ImageDigest>> {
        let mut visible = BTreeMap::new();
        for (name, NamedImage { id, .. }) in self.store.names()? {
            if let Some(own) = name.strip_prefix(&self.prefix) {
                visible.insert(own.to_owned(), id);
            } else if self.shared.contains(&name) {
                visible.entry(canonical_name(&name)).or_insert(id);
            }
        }

        Ok(visible)
    }

    pub(crate) fn insert(&self, name: &str, id: &ImageDigest) -> io::Result<()> {
        let image = NamedImage { id: id.clone(), stamp: None };
        self.store.edit_names(|names| _ = names.insert(self.stored_name(name), image))
    }

    /// Removes one of the server's own names, and returns whether it existed.
    pub(crate) fn remove(&self, name: &str) -> io::Result<bool> {
        let mut existed = false;
        self.store.edit_names(|names| existed = names.remove(&self.stored_name(name)).is_some())?;
        Ok(existed)
    }

    fn stored_name(&self, name: &str) -> String {
        format!("{}{}", self.prefix, canonical_name(name))
    }
}

/// Parses the name of an image in a registry. Unlike on nova's command line, it is never a path.
pub(crate) fn parse_reference(name: &str) -> Result<Reference> {
    let reference = normalize(name).parse().ok().filter(|_| !name.starts_with("sha256:"));
    reference.ok_or_else(|| ApiError::invalid(format!("invalid reference format {name:?}: use [REGISTRY/]NAME[:TAG]")))
}

/// Returns the short form of a name. A tag beside a digest is dropped, as clients do when they pull.
pub(crate) fn canonical_name(name: &str) -> String {
    let Some((tagged, digest)) = name.split_once('@') else { return normalize(name) };
    format!("{}@{digest}", repository(tagged))
}

/// Returns the short form of a name without its tag or digest.
pub(crate) fn repository(name: &str) -> String {
    let mut name = normalize(name.split('@').next().unwrap_or(name));
    name.truncate(name.rfind(':').unwrap_or(name.len()));
    name
}
