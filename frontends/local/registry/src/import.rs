//! Verifies an image's blobs and adds the image to the store.
//!
//! The store is keyed by the digest of the configuration, which lists the digests of the uncompressed layers (diff
//! IDs). Checking both ensures that no source can store other contents under the ID of a trusted image.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nova_daemon::files::parent_dir;
use nova_images::blobs::BlobCache;
use nova_images::space::FloorWriter;
use nova_images::store::{ImageStore, Staging};
use nova_proto::ids::ImageDigest;
use oci_spec::image::{Arch, Descriptor, Os};
use serde::Deserialize;
use sha2::{Digest, Sha256};

use crate::error::{ContentError, ImageError, PlatformError};
use crate::progress::{LayerProgress, PullEvent, Reporter};
use crate::unpack::{BUFFER_BYTES, Flattened, decompress, flatten, jailed_tools, layer_path};

/// The limit of containerd and of the reference registry for manifests, doubled for long build histories.
const MAX_DOCUMENT_BYTES: u64 = 8 << 20;
/// Docker stops at 127. Each layer needs a descriptor.
const MAX_LAYERS: usize = 256;
const MAX_INDEX_DEPTH: usize = 4;
/// Docker's default.
const MAX_CONCURRENT_DOWNLOADS: usize = 3;
/// Time for which the layers of a failed pull wait for another attempt.
const UNUSED_BLOB_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// A registry, directory or archive.
pub(crate) trait Source: Sync {
    /// Opens a blob, without verifying it.
    fn open(&self, blob: &Blob) -> Result<Box<dyn Read + '_>, ImageError>;

    /// Like [`Self::open`], for a manifest or an index.
    fn open_manifest(&self, blob: &Blob) -> Result<Box<dyn Read + '_>, ImageError> {
        self.open(blob)
    }

    /// Verifies a layer, puts it in the cache and returns its digest.
    fn cache_layer(
        &self,
        blob: &Blob,
        cache: &BlobCache,
        staging: &Staging,
        progress: LayerProgress<'_>,
    ) -> Result<ImageDigest, ImageError> {
        let path = staging.path().join(format!("layer-{}", progress.layer));
        let input = progress.track(self.open(blob)?.take(blob.size), 0);
        let digest = copy_hashed(input, FloorWriter::new(staging.path(), File::create(&path)?))?;

        blob.verify(&digest)?;
        cache.insert(&digest, &path)?;
        Ok(digest)
    }
}

/// A reference to a blob.
pub(crate) struct Blob {
    /// Its location in a directory or archive.
    pub(crate) path: String,
    /// Unknown for the layers of `docker save`.
    pub(crate) digest: Option<ImageDigest>,
    pub(crate) size: u64,
}

/// The blobs of an image for one platform.
pub(crate) struct Manifest {
    pub(crate) id: ImageDigest,
    pub(crate) config: Blob,
    pub(crate) layers: Vec<Blob>,
}

/// An index or a manifest, in OCI's or Docker's format.
#[derive(Deserialize)]
pub(crate) struct Document {
    pub(crate) manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

/// The parts of an image configuration that describe its root file system.
#[derive(Deserialize)]
struct Contents {
    architecture: Arch,
    os: Os,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<ImageDigest>>,
}

impl Blob {
    fn new(descriptor: &Descriptor) -> Result<Self, ContentError> {
        let digest = ImageDigest::new(descriptor.digest().to_string())?;
        let path = format!("blobs/{}", digest.as_str().replace(':', "/"));
        Ok(Self { path, digest: Some(digest), size: descriptor.size() })
    }

    /// Reads and verifies a JSON document.
    fn read(&self, reader: impl Read) -> Result<Vec<u8>, ImageError> {
        let bytes = read_document(reader)?;
        self.verify(&sha256(&bytes))?;
        Ok(bytes)
    }

    pub(crate) fn verify(&self, actual: &ImageDigest) -> Result<(), ImageError> {
        match &self.digest {
            Some(digest) if digest != actual => Err(ContentError::Digest { digest: digest.clone() }.into()),
            _ => Ok(()),
        }
    }
}

impl Document {
    pub(crate) fn parse(json: &[u8]) -> Result<Self, ContentError> {
        serde_json::from_slice(json).map_err(|cause| ContentError::InvalidManifest { cause })
    }

    /// Follows indexes to the manifest for this host.
    pub(crate) fn resolve(mut self, source: &dyn Source) -> Result<Manifest, ImageError> {
        for _ in 0..MAX_INDEX_DEPTH {
            if let Some(config) = &self.config {
                let config = Blob::new(config)?;
                let layers = self.layers.iter().flatten().map(Blob::new).collect::<Result<_, _>>()?;
                let id = config.digest.clone().ok_or(ContentError::NoId)?;
                return Ok(Manifest { id, config, layers });
            }

            let manifests = self.manifests.ok_or(ContentError::UnsupportedManifest)?;
            let descriptor = select_platform(&manifests)?;
            let blob = Blob::new(descriptor)?;

            let reader = source.open_manifest(&blob)?;
            let json = blob.read(reader)?;
            self = Self::parse(&json)?;
        }

        Err(ContentError::DeepIndexes.into())
    }
}

/// Selects the entry for this host. The lowest variant runs on every CPU; an entry without a platform is a last resort.
fn select_platform(manifests: &[Descriptor]) -> Result<&Descriptor, ContentError> {
    let platforms = || manifests.iter().filter_map(|entry| Some((entry, entry.platform().as_ref()?)));
    let native = platforms().filter(|(_, platform)| is_native(platform.os(), platform.architecture()));
    if let Some((entry, _)) = native.min_by_key(|(_, platform)| platform.variant()) {
        return Ok(entry);
    }
    if let Some(entry) = manifests.iter().find(|entry| entry.platform().is_none()) {
        return Ok(entry);
    }

    let names = platforms().map(|(_, platform)| format!("{}/{}", platform.os(), platform.architecture()));
    // Attestations have this platform.
    let names: Vec<_> = names.filter(|name| name != "unknown/unknown").collect();
    Err(ContentError::Platform { platforms: names.join(", ") })
}

fn is_native(os: &Os, architecture: &Arch) -> bool {
    *os == Os::Linux && *architecture == Arch::default()
}

/// Parses `--platform`, which can only confirm the host's.
pub fn parse_platform(text: &str) -> Result<String, PlatformError> {
    let host = format!("linux/{}", Arch::default());
    // Every arm64 CPU has this variant, and Docker prints it as part of the platform.
    let text = if text == "linux/arm64/v8" { "linux/arm64" } else { text };
    if text == host { Ok(host) } else { Err(PlatformError) }
}

/// Adds the image to the store. `source` must supply all of it, even if the store already has it.
pub(crate) fn import(
    store: &ImageStore,
    source: &dyn Source,
    manifest: &Manifest,
    reporter: Reporter<'_>,
) -> Result<(), ImageError> {
    let result = verify_and_add(store, source, manifest, reporter);

    let min_age =
        if result.as_ref().is_err_and(ImageError::is_disk_full) { Duration::ZERO } else { UNUSED_BLOB_LIFETIME };
    if let Err(error) = store.collect_garbage(min_age) {
        reporter.report(PullEvent::Warning(&format!("failed to delete unused layers: {error}")));
    }

    result
}

fn verify_and_add(
    store: &ImageStore,
    source: &dyn Source,
    manifest: &Manifest,
    reporter: Reporter<'_>,
) -> Result<(), ImageError> {
    let reader = source.open(&manifest.config)?;
    let config = manifest.config.read(reader)?;
    let Contents { architecture, os, rootfs } =
        serde_json::from_slice(&config).map_err(|cause| ContentError::InvalidConfig { cause })?;
    if !is_native(&os, &architecture) {
        return Err(ContentError::Platform { platforms: format!("{os}/{architecture}") }.into());
    }

    let diff_ids = rootfs.diff_ids.unwrap_or_default();
    if diff_ids.len() != manifest.layers.len() {
        return Err(ContentError::LayerCount.into());
    }
    if diff_ids.len() > MAX_LAYERS {
        return Err(ContentError::TooManyLayers { max: MAX_LAYERS }.into());
    }

    let staging = store.stage()?;
    let tar_dir = staging.path().join("layers");
    fs::create_dir(&tar_dir)?;

    let cache = store.blobs()?;
    let sizes: Vec<_> = manifest.layers.iter().map(|layer| layer.size).collect();
    reporter.report(PullEvent::Started { sizes: &sizes });

    let digests = in_parallel(diff_ids.len(), |layer| {
        let in_layer = |cause| ImageError::Layer { number: layer + 1, cause: Box::new(cause) };
        let progress = LayerProgress { reporter, layer };

        let digest = source.cache_layer(&manifest.layers[layer], &cache, &staging, progress).map_err(in_layer)?;
        stage_layer(&cache, &digest, &diff_ids[layer], &layer_path(&tar_dir, layer)).map_err(in_layer)?;
        reporter.report(PullEvent::Verified { layer });
        Ok(digest)
    })?;

    if store.find(manifest.id.as_str())?.is_none() {
        reporter.report(PullEvent::Converting);
        let tools = jailed_tools()?;
        let Flattened { footprint, archive } = flatten(&tar_dir, digests.len())?;
        store.add(&staging, &manifest.id, &config, footprint, archive, &tools)?;
    }

    Ok(store.set_layers(&staging, &manifest.id, &digests)?)
}

/// Puts the uncompressed form of a verified blob at `path`, and checks it against the diff ID.
fn stage_layer(cache: &BlobCache, digest: &ImageDigest, diff_id: &ImageDigest, path: &Path) -> Result<(), ImageError> {
    // A link only saves the copy below. It can fail while another import replaces the blob.
    if digest == diff_id && cache.link(digest, path).is_ok() {
        return Ok(());
    }

    let blob = cache.open(digest)?.ok_or(ImageError::Evicted)?;
    let output = FloorWriter::new(parent_dir(path), File::create_new(path)?);
    let unpacked = decompress(blob, |tar| copy_hashed(tar, output))?;
    if unpacked != *diff_id {
        return Err(ContentError::DiffId { diff_id: diff_id.clone() }.into());
    }
    Ok(())
}

pub(crate) fn digest_of(mut file: &File) -> io::Result<ImageDigest> {
    file.rewind()?;
    copy_hashed(file, io::sink())
}

fn copy_hashed(input: impl Read, output: impl Write) -> io::Result<ImageDigest> {
    let mut input = Hashed::new(input);
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);

    io::copy(&mut input, &mut output)?;
    output.flush()?;
    Ok(input.digest())
}

/// Reads a manifest, index or configuration.
pub(crate) fn read_document(reader: impl Read) -> Result<Vec<u8>, ImageError> {
    let mut bytes = Vec::new();
    reader.take(MAX_DOCUMENT_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
        return Err(ContentError::LargeDocument { max: MAX_DOCUMENT_BYTES }.into());
    }
    Ok(bytes)
}

/// Returns the digest of `bytes`.
pub(crate) fn sha256(bytes: &[u8]) -> ImageDigest {
    Hashed { inner: (), hasher: Sha256::new_with_prefix(bytes) }.digest()
}

/// Runs `job` for each index on a few threads. No job starts after one has failed.
fn in_parallel<T: Send>(
    count: usize,
    job: impl Fn(usize) -> Result<T, ImageError> + Sync,
) -> Result<Vec<T>, ImageError> {
    let next = AtomicUsize::new(0);
    let (sender, receiver) = std::sync::mpsc::channel();

    std::thread::scope(|scope| {
        for _ in 0..MAX_CONCURRENT_DOWNLOADS {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= count {
                        break;
                    }

                    let result = job(index);
                    if result.is_err() {
                        next.store(count, Ordering::Relaxed);
                    }
                    let _ = sender.send((index, result));
                }
            });
        }
    });

    let mut results: Vec<_> = receiver.try_iter().collect();
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// A reader that hashes the bytes that it returns.
struct Hashed<R> {
    inner: R,
    hasher: Sha256,
}

impl<R> Hashed<R> {
    fn new(inner: R) -> Self {
        Self { inner, hasher: Sha256::new() }
    }

    fn digest(self) -> ImageDigest {
        ImageDigest::new(format!("sha256:{}", hex::encode(self.hasher.finalize()))).expect("a valid digest")
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..length]);
        Ok(length)
    }
}
