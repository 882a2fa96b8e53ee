//! Decides whether an image must be fetched, and from which kind of source.

use std::io::Read;

use nova_images::store::{Image, ImageStore, NamedImage, normalize};
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_proto::ids::ImageDigest;

use crate::error::{ImageError, PullError};
use crate::local::{self, LocalImage, spool_decompressed};
use crate::names::find_by_id;
use crate::progress::PullProgress;
use crate::remote;

/// Fetches images with the user's own logins and files, and names them in the store.
pub struct Puller<'a> {
    home: &'a Home,
    start_progress: fn(&str) -> Box<dyn PullProgress>,
}

/// The condition under which the registry is contacted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// If the store lacks the name.
    #[default]
    Missing,
    /// Even if the store has the name.
    Always,
    /// Never. A name that the store lacks is an error.
    Never,
}

/// The result of a pull.
pub struct PulledImage {
    /// The image in the store.
    pub image: Image,
    /// The names that its archive asks for. They have not been applied, since they could replace any image.
    pub tags: Vec<String>,
}

impl<'a> Puller<'a> {
    /// Creates a puller. `start_progress` is called with the name of each image that may have to be fetched.
    pub fn new(home: &'a Home, start_progress: fn(&str) -> Box<dyn PullProgress>) -> Self {
        Self { home, start_progress }
    }

    /// Returns the image from the store, pulling or importing it if necessary. Local sources are always checked for
    /// changes.
    pub fn ensure(&self, shared: &SharedPaths, reference: &str, policy: PullPolicy) -> Result<Image, PullError> {
        match self.fetch(shared, reference, policy) {
            Ok(pulled) => Ok(pulled.image),
            Err(error) => Err(PullError::new(self.home, reference, error)),
        }
    }

    /// Pulls or imports an image, even if the store has its name.
    pub fn pull(&self, shared: &SharedPaths, reference: &str) -> Result<PulledImage, PullError> {
        self.fetch(shared, reference, PullPolicy::Always).map_err(|error| PullError::new(self.home, reference, error))
    }

    /// Imports the archive in `input`, which may be compressed. `name` stands for it in messages.
    pub fn load(&self, name: &str, input: impl Read + Send) -> Result<PulledImage, PullError> {
        self.import_stream(name, input).map_err(|error| PullError::new(self.home, name, error))
    }

    fn import_stream(&self, name: &str, input: impl Read + Send) -> Result<PulledImage, ImageError> {
        let store = self.home.images();
        let file = spool_decompressed(&store, input)?;
        if file.metadata()?.len() == 0 {
            return Err(ImageError::EmptyInput);
        }

        let progress = (self.start_progress)(name);
        let (id, tags) = local::import_archive(&store, file, &*progress)?;
        Ok(PulledImage { image: find_added(&store, &id)?, tags })
    }

    fn fetch(&self, shared: &SharedPaths, reference: &str, policy: PullPolicy) -> Result<PulledImage, ImageError> {
        if let Some(image) = find_by_id(&self.home.images(), reference)? {
            return Ok(PulledImage { image, tags: Vec::new() });
        }

        let local = LocalImage::parse(reference, shared)?;
        let store = self.home.images();
        let name = local.as_ref().map_or_else(|| normalize(reference), LocalImage::name);
        let stamp = local.as_ref().and_then(LocalImage::stamp);

        let known = store.names()?.remove(&name);
        if policy != PullPolicy::Always
            && let Some(known) = &known
            && (local.is_none() || (stamp.is_some() && known.stamp == stamp))
            && let Some(image) = store.find(known.id.as_str())?
        {
            return Ok(PulledImage { image, tags: Vec::new() });
        }

        let progress = (self.start_progress)(&name);
        let (id, tags) = match local {
            Some(local) => local.import(&store, shared, &*progress)?,
            None if reference.starts_with("sha256:") => return Err(ImageError::UnknownId),
            None if policy == PullPolicy::Never => return Err(ImageError::NotCached),
            None => (remote::pull(&store, &name, &*progress)?, Vec::new()),
        };

        let named = NamedImage { id, stamp };
        if known.as_ref() != Some(&named) {
            store.edit_names(|names| _ = names.insert(name, named.clone()))?;
        }

        Ok(PulledImage { image: find_added(&store, &named.id)?, tags })
    }
}

fn find_added(store: &ImageStore, id: &ImageDigest) -> Result<Image, ImageError> {
    store.find(id.as_str())?.ok_or(ImageError::Removed)
}
