//! Reads and writes tar archives of OCI image layouts that hold one image.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::path::Path;

use anyhow::Context;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

const INDEX: &str = "index.json";

/// A regular file in a tar archive.
pub(crate) struct Entry {
    pub(crate) path: String,
    pub(crate) mode: u32,
    pub(crate) data: Vec<u8>,
}

/// The files of an image layout, by path.
#[derive(Default)]
pub(crate) struct ImageLayout(BTreeMap<String, Vec<u8>>);

impl ImageLayout {
    /// Adds a blob, and returns its descriptor. `kind` is the end of its media type.
    pub(crate) fn add_blob(&mut self, kind: &str, data: Vec<u8>) -> Value {
        let digest = format!("{:x}", Sha256::digest(&data));
        let size = data.len();
        self.0.insert(format!("blobs/sha256/{digest}"), data);

        json!({"mediaType": media_type(kind), "digest": format!("sha256:{digest}"), "size": size})
    }

    /// Adds a manifest or an index, and returns its descriptor.
    pub(crate) fn add_document(&mut self, kind: &str, mut document: Value) -> Value {
        document["schemaVersion"] = 2.into();
        document["mediaType"] = media_type(kind).into();
        self.add_blob(kind, document.to_string().into())
    }

    /// Adds the blobs of an archive, and returns the descriptor of its image.
    pub(crate) fn add_archive(&mut self, archive: impl Read) -> anyhow::Result<Value> {
        for entry in tar::Archive::new(archive).entries()? {
            let mut entry = entry?;
            if entry.header().entry_type().is_file() {
                let mut data = Vec::new();
                entry.read_to_end(&mut data)?;
                self.0.insert(entry.path()?.display().to_string(), data);
            }
        }

        let index = self.0.remove(INDEX).context("the archive has no index")?;
        let index: Value = serde_json::from_slice(&index)?;
        index.pointer("/manifests/0").cloned().context("the archive has no image")
    }

    /// Writes the archive, with the descriptor `image` as the only entry of its index.
    pub(crate) fn write(mut self, image: &Value, output: impl Write) -> anyhow::Result<()> {
        self.0.insert(INDEX.to_owned(), json!({"schemaVersion": 2, "manifests": [image]}).to_string().into());
        self.0.insert("oci-layout".to_owned(), json!({"imageLayoutVersion": "1.0.0"}).to_string().into());

        let files: Vec<_> = self.0.into_iter().map(|(path, data)| Entry { path, mode: 0o644, data }).collect();
        write_tar(&files, output).map(drop)
    }
}

fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

/// Writes the files and their parent directories, owned by root and dated at the epoch.
pub(crate) fn write_tar<W: Write>(files: &[Entry], output: W) -> anyhow::Result<W> {
    let mut archive = Builder::new(output);
    let mut append = |kind, path: &Path, mode, data: &[u8]| {
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(data.len() as u64);
        archive.append_data(&mut header, path, data)
    };

    let parents = files.iter().flat_map(|file| Path::new(&file.path).ancestors().skip(1));
    for dir in parents.filter(|dir| *dir != Path::new("")).collect::<BTreeSet<_>>() {
        append(EntryType::Directory, dir, 0o755, &[])?;
    }

    for file in files {
        append(EntryType::Regular, Path::new(&file.path), file.mode, &file.data)?;
    }

    Ok(archive.into_inner()?)
}
