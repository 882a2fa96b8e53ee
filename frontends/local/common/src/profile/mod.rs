//! Syscall profiles, which belong to an image ID.

mod error;
pub mod store;

use nova_local_api::Workload;
use nova_proto::ids::ImageDigest;

pub use self::error::ProfileError;
use crate::home::Home;

/// The number of hexadecimal digits by which users name an image.
pub const SHORT_ID_LEN: usize = 12;

/// Returns the ID of a workload's image.
pub fn image_of(workload: &Workload) -> Result<ImageDigest, ProfileError> {
    Ok(ImageDigest::new(workload.guest.image.clone().unwrap_or_default())?)
}

/// Returns a name of the image, or else its short ID.
pub fn image_name(home: &Home, image: &ImageDigest) -> String {
    let name = store::names_of(home, image).ok().and_then(|mut names| names.next());
    name.unwrap_or_else(|| short_id(image).to_owned())
}

/// Abbreviates an image ID.
pub fn short_id(id: &ImageDigest) -> &str {
    &id.as_str()["sha256:".len()..][..SHORT_ID_LEN]
}
