//! Base images in the format of buildah's `dir:` transport.

use std::io::{self, Read, Write};

use nova_images::blobs::hex;
use nova_images::store::{Image, ImageStore};
use nova_proto::ids::ImageDigest;
use nova_registry::sha256;
use serde_json::{Map, Value, json};

// Only Docker's format has `HEALTHCHECK`, `SHELL` and `ONBUILD`. buildah detects the actual compression of a layer.
const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
const CONFIG_TYPE: &str = "application/vnd.docker.container.image.v1+json";
const LAYER_TYPE: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
const EPOCH: &str = "1970-01-01T00:00:00Z";
const NO_LAYERS: &str = "its layers are not in the cache: pull or load it again";

/// An image of the store, prepared for the builder.
pub(crate) struct BaseImage {
    /// Its ID in the builder, in hexadecimal.
    pub(crate) id: String,
    config: Vec<u8>,
    layers: Vec<ImageDigest>,
}

impl BaseImage {
    pub(crate) fn new(store: &ImageStore, image: &Image) -> io::Result<Self> {
        let layers = store.layers(&image.id)?.ok_or_else(|| io::Error::other(NO_LAYERS))?;
        let config = complete_history(store.raw_config(&image.id)?, layers.len())?;
        Ok(Self { id: hex(&sha256(&config)).to_owned(), config, layers })
    }

    /// Adds the directory `bases/ID` to `archive`.
    pub(crate) fn pack(&self, store: &ImageStore, archive: &mut tar::Builder<impl Write>) -> io::Result<()> {
        let dir = format!("bases/{}", self.id);
        let mut layers = Vec::new();
        for digest in &self.layers {
            let file = store.blobs()?.open(digest)?.ok_or_else(|| io::Error::other(NO_LAYERS))?;
            let size = file.metadata()?.len();

            append(archive, &format!("{dir}/{}", hex(digest)), size, file)?;
            layers.push(json!({"mediaType": LAYER_TYPE, "digest": digest, "size": size}));
        }

        let config = json!({"mediaType": CONFIG_TYPE, "digest": sha256(&self.config), "size": self.config.len()});
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
        append_bytes(archive, &format!("{dir}/{}", self.id), &self.config)?;
        append_bytes(archive, &format!("{dir}/manifest.json"), manifest.to_string().as_bytes())
    }
}

/// Adds an executable file to `archive`.
pub(crate) fn append_bytes(archive: &mut tar::Builder<impl Write>, path: &str, contents: &[u8]) -> io::Result<()> {
    append(archive, path, contents.len() as u64, contents)
}

fn append(archive: &mut tar::Builder<impl Write>, path: &str, size: u64, contents: impl Read) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_size(size);
    archive.append_data(&mut header, path, contents)
}

/// The history is optional, but buildah fails unless it has a dated entry for each layer.
fn complete_history(config: Vec<u8>, layers: usize) -> serde_json::Result<Vec<u8>> {
    let mut document: Map<String, Value> = serde_json::from_slice(&config)?;
    let history = document.get("history").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);

    let listed = history.iter().filter(|entry| entry["empty_layer"] != true).count();
    if listed == layers && history.iter().all(|entry| entry["created"].is_string()) {
        return Ok(config);
    }

    document.insert("history".to_owned(), vec![json!({"created": EPOCH}); layers].into());
    serde_json::to_vec(&document)
}
