//! The errors of pulls and imports. Each message includes its cause, so that all of it can be escaped.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

use nova_daemon::terminal::escape;
use nova_local::home::Home;
use nova_local::host::HostError;
use nova_proto::ids::{ImageDigest, InvalidIdError};
use oci_spec::image::Arch;
use reqwest::StatusCode;

use crate::transport::{TransportError, root_cause};

/// Bounds the text from an image or a registry in a message.
const MAX_CAUSE_LEN: usize = 600;
/// Bounds an invalid name in a message.
const MAX_NAME_LEN: usize = 80;

/// A failed pull. Its message is safe to print.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error("failed to pull {}: {}", escape(.reference), describe(.cause))]
    Image { reference: String, cause: Box<ImageError> },
    #[error("failed to pull {}: no space left in {dir}; free some with `nova rmi`", escape(.reference))]
    DiskFull { reference: String, dir: PathBuf },
}

/// A failure to add an image to the store. Any part may quote the source, so it must be escaped.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("it was deleted from the cache; try again")]
    Evicted,
    #[error("layer {number}: {cause}")]
    Layer { number: usize, cause: Box<ImageError> },
    #[error("{cause}; try again later")]
    RetriesExhausted { cause: Box<ImageError> },
    #[error("it is empty; name an image, or pipe an archive into this command")]
    EmptyInput,
    #[error("no image has this ID: see `nova images`")]
    UnknownId,
    #[error("it is not in the cache, and the pull policy is `never`")]
    NotCached,
    #[error("it was removed meanwhile; try again")]
    Removed,
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Content(#[from] ContentError),
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A name or ID that selects no image.
#[derive(Debug, thiserror::Error)]
pub enum NameError {
    #[error(
        "invalid image name \"{}\": expected [REGISTRY/]NAME[:TAG][@DIGEST] in lower case",
        printable(.name, MAX_NAME_LEN)
    )]
    Invalid { name: String },
    #[error("several IDs start with {hex}: see `nova images --json`")]
    AmbiguousId { hex: String },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An unusable response or address of a registry.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("invalid registry: {cause}")]
    InvalidHost { cause: url::ParseError },
    #[error("the registry names no valid token service: {cause}")]
    InvalidRealm { cause: url::ParseError },
    #[error("failed to read the token: {cause}")]
    ReadToken { cause: io::Error },
    #[error("the token service sent no token")]
    NoToken,
    #[error(transparent)]
    InvalidUrl(url::ParseError),
    #[error("{server} denied access{detail}; check the name, or run `docker login {host}`")]
    Denied { server: String, host: String, detail: String },
    #[error("{host} has no such image; check the name and the tag")]
    NotFound { host: String },
    #[error("{server} responded with {status}{detail}")]
    Unavailable { server: String, status: StatusCode, detail: String, retry_after: Duration },
    #[error("{server} responded with {status}{detail}")]
    Status { server: String, status: StatusCode, detail: String },
    #[error("download failed: {}", root_cause(.0))]
    Download(io::Error),
    #[error("invalid {variable}: expected [REGISTRY=]HOST[:PORT][/PREFIX], separated by commas")]
    InvalidMirrors { variable: &'static str },
    #[error("the download ended early")]
    EndedEarly,
}

/// A manifest, configuration or layer that is malformed or forged.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    #[error("a blob does not match its digest {digest}")]
    Digest { digest: ImageDigest },
    #[error("invalid manifest: {cause}")]
    InvalidManifest { cause: serde_json::Error },
    #[error("no image ID")]
    NoId,
    #[error("unsupported manifest format; push the image with a current tool")]
    UnsupportedManifest,
    #[error("the image's indexes are nested too deeply")]
    DeepIndexes,
    #[error("not a container image: {cause}")]
    InvalidConfig { cause: serde_json::Error },
    #[error("the manifest and the configuration list different layers")]
    LayerCount,
    #[error("the image has more than {max} layers")]
    TooManyLayers { max: usize },
    #[error("its contents do not match the diff ID {diff_id}")]
    DiffId { diff_id: ImageDigest },
    #[error("a manifest or configuration exceeds {max} bytes")]
    LargeDocument { max: u64 },
    #[error(
        "the image is for {platforms}, but this host is linux/{arch}; build it with `--platform linux/{arch}`",
        arch = Arch::default()
    )]
    Platform { platforms: String },
    #[error("the manifest does not match the digest")]
    ManifestDigest,
    #[error("blob without a digest")]
    NoDigest,
    #[error(transparent)]
    InvalidDigest(#[from] InvalidIdError),
}

/// A problem with a local layout or archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("it is truncated or not a tar archive; save or copy it again")]
    Damaged,
    #[error("it is truncated or not a tar archive; save or copy it again: {cause}")]
    Decompress { cause: io::Error },
    #[error("not an OCI layout: {cause}")]
    NotLayout { cause: Box<ArchiveError> },
    #[error("the archive has no manifest; create it with `docker save`, not `docker export`")]
    NoManifest,
    #[error("invalid manifest.json: {cause}")]
    InvalidManifest { cause: serde_json::Error },
    #[error("the archive has several images without distinct names; save only one")]
    SeveralImages,
    #[error("the configuration does not match its digest")]
    ConfigDigest,
    #[error("it contains no image")]
    NoImage,
    #[error("it has no image {wanted:?}; append `:` and one of these names: {available}")]
    UnknownTag { wanted: String, available: String },
    #[error("the archive has no file {name:?}")]
    NoMember { name: String },
    #[error("{path} is not a regular file")]
    NotRegular { path: PathBuf },
    #[error("failed to open {path}: {cause}")]
    Open { path: PathBuf, cause: io::Error },
}

/// A platform other than this host's.
#[derive(Debug, thiserror::Error)]
#[error("this host runs only linux/{}", Arch::default())]
pub struct PlatformError;

impl PullError {
    pub(crate) fn new(home: &Home, reference: &str, cause: ImageError) -> Self {
        let reference = reference.to_owned();
        if cause.is_disk_full() {
            Self::DiskFull { reference, dir: home.dir().to_owned() }
        } else {
            Self::Image { reference, cause: Box::new(cause) }
        }
    }
}

impl ImageError {
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::Layer { cause, .. } => cause.is_disk_full(),
            Self::Io(cause) => {
                matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
            }
            _ => false,
        }
    }

    /// Returns the least delay before another attempt, or `None` if the failure is not transient.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Registry(RegistryError::Unavailable { retry_after, .. }) => Some(*retry_after),
            Self::Registry(RegistryError::EndedEarly) | Self::Transport(TransportError::Interrupted { .. }) => {
                Some(Duration::ZERO)
            }
            // The failure of a response's body arrives through `Read`.
            Self::Io(cause) | Self::Registry(RegistryError::ReadToken { cause }) => {
                match cause.get_ref()?.downcast_ref() {
                    Some(RegistryError::Download(_)) => Some(Duration::ZERO),
                    _ => None,
                }
            }
            _ => None,
        }
    }
}

/// Escapes all of an error, because any part may quote an image or a registry.
pub(crate) fn describe(error: &impl Display) -> String {
    printable(&error.to_string(), MAX_CAUSE_LEN)
}

/// Escapes `text`, which makes it ASCII, and shortens it to `max_len` characters.
fn printable(text: &str, max_len: usize) -> String {
    let escaped = escape(text);
    if escaped.len() <= max_len { escaped } else { format!("{}...", &escaped[..max_len - 3]) }
}
