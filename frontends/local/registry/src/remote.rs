//! Pulls from a registry or its mirrors, through the blob cache.
//!
//! A digest is no secret, so a manifest that names one proves nothing. A cached blob is used only for a repository that
//! has supplied it, or if the registry that has supplied it confirms that this repository has it too.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};

use nova_daemon::files::parent_dir;
use nova_images::blobs::{BlobCache, Origin, PartialBlob};
use nova_images::space::FloorWriter;
use nova_images::store::{ImageStore, Staging, normalize};
use nova_proto::ids::ImageDigest;
use oci_spec::distribution::Reference;

use crate::error::{ContentError, ImageError, NameError, RegistryError, describe};
use crate::import::{Blob, Document, Source, digest_of, import, sha256};
use crate::progress::{LayerProgress, PullEvent, Reporter};
use crate::registry::{Registry, Repository};
use crate::retry::Retries;
use crate::unpack::BUFFER_BYTES;

/// Lists mirrors as `[REGISTRY=]HOST[/PREFIX]`, separated by commas.
const MIRRORS_VARIABLE: &str = "NOVA_REGISTRY_MIRRORS";

/// A repository as a source of blobs.
struct RemoteSource<'a> {
    registry: Registry<'a>,
    host_origin: Origin,
    repository_origin: Origin,
}

/// Parses the name of an image in a registry.
fn parse_name(name: &str) -> Result<Reference, NameError> {
    match normalize(name).parse() {
        Ok(reference) if !name.starts_with("sha256:") => Ok(reference),
        _ => Err(NameError::Invalid { name: name.to_owned() }),
    }
}

/// Resolves `name` in its registry, downloads the image if necessary, and returns its ID.
pub(crate) fn pull(store: &ImageStore, name: &str, reporter: Reporter<'_>) -> Result<ImageDigest, ImageError> {
    let reference = parse_name(name)?;
    let repository = Repository { host: reference.registry().to_owned(), path: reference.repository().to_owned() };

    for mirror in mirrors(&std::env::var(MIRRORS_VARIABLE).unwrap_or_default(), &repository)? {
        match pull_from(store, &mirror, &reference, reporter) {
            Err(error) if !error.is_disk_full() => {
                reporter.report(PullEvent::Warning(&format!(
                    "skipping the mirror {}: {}",
                    mirror.host,
                    describe(&error)
                )));
            }
            result => return result,
        }
    }

    pull_from(store, &repository, &reference, reporter)
}

fn mirrors(setting: &str, repository: &Repository) -> Result<Vec<Repository>, ImageError> {
    let mut mirrors = Vec::new();
    for entry in setting.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let (registry, location) = entry.split_once('=').unwrap_or(("docker.io", entry));
        let location = location.trim_start_matches("https://").trim_end_matches('/');
        if location.is_empty() || location.contains("://") || entry.contains(['@', '?', '#', ' ']) {
            return Err(RegistryError::InvalidMirrors { variable: MIRRORS_VARIABLE }.into());
        }

        if registry == repository.host {
            mirrors.push(match location.split_once('/') {
                Some((host, prefix)) => Repository { host: host.into(), path: format!("{prefix}/{}", repository.path) },
                None => Repository { host: location.into(), path: repository.path.clone() },
            });
        }
    }

    Ok(mirrors)
}

fn pull_from(
    store: &ImageStore,
    repository: &Repository,
    reference: &Reference,
    reporter: Reporter<'_>,
) -> Result<ImageDigest, ImageError> {
    let registry = Registry::connect(repository, reporter)?;
    let document = registry.manifest(reference.digest().or(reference.tag()).unwrap_or("latest"))?;
    if reference.digest().is_some_and(|digest| digest != sha256(&document).as_str()) {
        return Err(ContentError::ManifestDigest.into());
    }

    let name = format!("{}/{}", repository.host, repository.path);
    let source = RemoteSource { registry, host_origin: origin(&repository.host), repository_origin: origin(&name) };
    let manifest = Document::parse(&document)?.resolve(&source)?;

    // This differs from the origin of layers, or else serving the configuration as a layer would unlock the image.
    let image_origin = origin(&format!("image {name}"));
    let is_proven = store.blobs()?.has_origin(&manifest.id, &image_origin);
    if !is_proven || store.layers(&manifest.id)?.is_none() {
        import(store, &source, &manifest, reporter)?;
        store.blobs()?.add_origin(&manifest.id, &image_origin)?;
    }

    Ok(manifest.id)
}

fn origin(name: &str) -> Origin {
    Origin(sha256(name.as_bytes()))
}

/// Using only the digest ignores a descriptor's `urls`, with which a manifest could reach any host.
fn expected_digest(blob: &Blob) -> Result<&ImageDigest, ContentError> {
    blob.digest.as_ref().ok_or(ContentError::NoDigest)
}

fn length(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.len())
}

impl RemoteSource<'_> {
    fn can_reuse(&self, digest: &ImageDigest, cache: &BlobCache) -> io::Result<bool> {
        let is_readable = cache.has_origin(digest, &self.repository_origin)
            || (cache.has_origin(digest, &self.host_origin) && self.registry.has_blob(digest));

        match cache.open(digest)? {
            Some(file) if is_readable => Ok(digest_of(&file)? == *digest),
            _ => Ok(false),
        }
    }

    /// Completes and verifies `partial`, or empties it if it is corrupt.
    fn download(&self, blob: &Blob, partial: &PartialBlob, progress: LayerProgress<'_>) -> Result<(), ImageError> {
        let inherited = length(&partial.file)?;
        let mut furthest = inherited;
        let mut retries = Retries::new(progress.reporter);

        while let Err(error) = self.resume(blob, partial, progress) {
            // A large layer may need any number of connections.
            let reached = length(&partial.file)?;
            if reached >= furthest + BUFFER_BYTES as u64 {
                furthest = reached;
                retries = Retries::new(progress.reporter);
            }
            retries.wait(error)?;
        }

        let Err(error) = blob.verify(&digest_of(&partial.file)?) else { return Ok(()) };
        partial.file.set_len(0)?;
        if inherited > 0 { self.download(blob, partial, progress) } else { Err(error) }
    }

    fn resume(&self, blob: &Blob, partial: &PartialBlob, progress: LayerProgress<'_>) -> Result<(), ImageError> {
        let offset = length(&partial.file)?;
        if offset >= blob.size {
            return Ok(());
        }

        let download = self.registry.blob_from(expected_digest(blob)?, offset)?;
        let offset = if download.starts_at(offset) { offset } else { 0 };
        partial.file.set_len(offset)?;

        let remaining = blob.size - offset;
        let mut input = BufReader::with_capacity(BUFFER_BYTES, progress.track(download.take(remaining), offset));
        let copied = io::copy(&mut input, &mut FloorWriter::new(parent_dir(&partial.path), &partial.file))?;
        if copied != remaining {
            return Err(RegistryError::EndedEarly.into());
        }
        Ok(())
    }
}

impl Source for RemoteSource<'_> {
    fn open(&self, blob: &Blob) -> Result<Box<dyn Read + '_>, ImageError> {
        Ok(Box::new(Cursor::new(self.registry.config(expected_digest(blob)?)?)))
    }

    fn open_manifest(&self, blob: &Blob) -> Result<Box<dyn Read + '_>, ImageError> {
        Ok(Box::new(Cursor::new(self.registry.manifest(expected_digest(blob)?.as_str())?)))
    }

    fn cache_layer(
        &self,
        blob: &Blob,
        cache: &BlobCache,
        _staging: &Staging,
        progress: LayerProgress<'_>,
    ) -> Result<ImageDigest, ImageError> {
        let digest = expected_digest(blob)?;
        let partial = cache.lock_partial(digest, &self.repository_origin)?;

        if !self.can_reuse(digest, cache)? {
            self.download(blob, &partial, progress)?;
            cache.add_origin(digest, &self.host_origin)?;
            cache.add_origin(digest, &self.repository_origin)?;
            cache.insert(digest, &partial.path)?;
        }

        Ok(digest.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_mirrors_of_registry() {
        let hub = Repository { host: "docker.io".into(), path: "library/redis".into() };
        let found = mirrors("https://a.test/, ghcr.io=b.test,docker.io=c.test:5000/hub", &hub).unwrap();

        let names: Vec<_> = found.iter().map(|it| format!("{} {}", it.host, it.path)).collect();
        assert_eq!(names, ["a.test library/redis", "c.test:5000 hub/library/redis"]);
        assert!(mirrors("http://a.test", &hub).is_err());
        assert!(mirrors("user:password@a.test", &hub).is_err());
    }

    #[test]
    fn paths_and_ids_are_not_names() {
        for name in ["", "./a", "/a", "oci:/a", "docker-archive:../a", "docker://a", "a/../b", sha256(b"").as_str()] {
            assert!(matches!(parse_name(name), Err(NameError::Invalid { .. })), "{name}");
        }
    }
}
