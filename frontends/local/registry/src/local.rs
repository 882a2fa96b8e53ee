//! Images on the local disk: OCI layouts, and the archives of `docker save`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nova_images::flatten::clean;
use nova_images::space::FloorWriter;
use nova_images::store::{ImageStore, normalize};
use nova_local::shares::SharedPaths;
use nova_proto::ids::ImageDigest;
use oci_spec::distribution::Reference;
use oci_spec::image::{ANNOTATION_REF_NAME, Descriptor};
use serde::Deserialize;

use crate::error::{ArchiveError, ImageError};
use crate::import::{Blob, Document, Manifest, Source, import, read_document, sha256};
use crate::progress::Reporter;
use crate::unpack::{BUFFER_BYTES, decompress};

const TRANSPORTS: [&str; 3] = ["oci", "oci-archive", "docker-archive"];
const ARCHIVE_SUFFIXES: [&str; 4] = [".tar", ".tar.gz", ".tgz", ".tar.zst"];
/// The full name, where Docker and containerd put only the tag in [`ANNOTATION_REF_NAME`].
const ANNOTATION_IMAGE_NAME: &str = "io.containerd.image.name";
/// Bounds the memory for an archive's index. An image has a few members per layer.
const MAX_ARCHIVE_HEADERS: usize = 100_000;

/// A directory or archive, and an image in it.
pub(crate) struct LocalImage {
    transport: &'static str,
    path: PathBuf,
    tag: Option<String>,
}

impl LocalImage {
    /// Returns `None` if `reference` is not local. That never depends on the files that exist: a workload could
    /// otherwise replace `redis:7` by creating a file of that name in a shared working directory.
    pub(crate) fn parse(reference: &str, shared: &SharedPaths) -> io::Result<Option<Self>> {
        let explicit =
            TRANSPORTS.iter().find_map(|name| Some((*name, reference.strip_prefix(name)?.strip_prefix(':')?)));
        let is_path = reference.starts_with(['/', '.']) || ARCHIVE_SUFFIXES.iter().any(|it| reference.ends_with(it));
        let rest = match explicit {
            Some((_, rest)) => rest,
            None if is_path => reference,
            None => return Ok(None),
        };

        let (path, tag) = match rest.split_once(':') {
            Some((path, tag)) if !Path::new(rest).exists() => (path, Some(tag.to_owned())),
            _ => (rest, None),
        };

        let path = shared.resolve(Path::new(path))?;
        let implied = if path.is_dir() { "oci" } else { "docker-archive" };
        Ok(Some(Self { transport: explicit.map_or(implied, |(name, _)| name), path, tag }))
    }

    /// Returns the name in the store.
    pub(crate) fn name(&self) -> String {
        let tag = self.tag.as_ref().map(|tag| format!(":{tag}")).unwrap_or_default();
        format!("{}:{}{tag}", self.transport, self.path.display())
    }

    /// Returns a value that changes whenever an archive does. Layouts need none, because their index is cheap to read.
    pub(crate) fn stamp(&self) -> Option<String> {
        let file = fs::metadata(&self.path).ok().filter(|file| file.is_file())?;
        Some(format!("{}:{}:{}:{}.{}", file.dev(), file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
    }

    /// Imports the image if necessary, and returns its ID and the tags that `docker save` has recorded for it.
    pub(crate) fn import(
        &self,
        store: &ImageStore,
        shared: &SharedPaths,
        reporter: Reporter<'_>,
    ) -> Result<(ImageDigest, Vec<String>), ImageError> {
        let selector = Selector { tag: self.tag.as_deref() };
        if self.path.is_dir() {
            let layout = Layout(&self.path, shared);
            let index =
                layout.file("index.json").map_err(|cause| ArchiveError::NotLayout { cause: Box::new(cause) })?;
            let manifest = selector.select_from_index(index, &layout)?;
            import_if_missing(store, &layout, &manifest, reporter)?;
            return Ok((manifest.id, Vec::new()));
        }

        let file = open_regular(&self.path, shared)?;
        let archive = Archive::open(file, store)?;

        let (manifest, tags) = selector.select_from_archive(&archive)?;
        import_if_missing(store, &archive, &manifest, reporter)?;
        Ok((manifest.id, tags))
    }
}

/// Imports the only image of an archive, and returns its ID and tags. The archive must have all of its contents, so it
/// cannot obtain a cached image by naming it.
pub(crate) fn import_archive(
    store: &ImageStore,
    file: File,
    reporter: Reporter<'_>,
) -> Result<(ImageDigest, Vec<String>), ImageError> {
    let archive = Archive::open(file, store)?;
    let (manifest, tags) = Selector { tag: None }.select_from_archive(&archive)?;

    import(store, &archive, &manifest, reporter)?;
    Ok((manifest.id, tags))
}

/// Returns an unnamed file in the store with the decompressed contents of `input`.
pub(crate) fn spool_decompressed(store: &ImageStore, input: impl Read + Send) -> io::Result<File> {
    let staging = store.stage()?;
    let mut file = tempfile::tempfile_in(staging.path())?;

    let mut output = BufWriter::with_capacity(BUFFER_BYTES, FloorWriter::new(staging.path(), &file));
    decompress(input, |contents| io::copy(contents, &mut output))?;
    output.flush()?;
    drop(output);

    file.rewind()?;
    Ok(file)
}

fn import_if_missing(
    store: &ImageStore,
    source: &dyn Source,
    manifest: &Manifest,
    reporter: Reporter<'_>,
) -> Result<(), ImageError> {
    if store.layers(&manifest.id)?.is_some() { Ok(()) } else { import(store, source, manifest, reporter) }
}

/// The choice of one image in a layout or an archive.
struct Selector<'a> {
    tag: Option<&'a str>,
}

impl Selector<'_> {
    fn select_from_archive(&self, archive: &Archive) -> Result<(Manifest, Vec<String>), ImageError> {
        // Since version 25, Docker writes both. Its index may list platforms that the archive lacks.
        match (archive.member("manifest.json"), archive.member("index.json")) {
            (Ok(manifest), _) => self.select_from_docker(manifest, archive),
            (_, Ok(index)) => Ok((self.select_from_index(index, archive)?, Vec::new())),
            _ => Err(ArchiveError::NoManifest.into()),
        }
    }

    fn select_from_index(&self, index: impl Read, source: &dyn Source) -> Result<Manifest, ImageError> {
        let json = read_document(index)?;
        let mut index = Document::parse(&json)?;

        let selected = self.select(index.manifests.unwrap_or_default(), annotated_tags)?;
        index.manifests = Some(selected);
        index.resolve(source)
    }

    fn select_from_docker(
        &self,
        manifest: impl Read,
        archive: &Archive,
    ) -> Result<(Manifest, Vec<String>), ImageError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Entry {
            config: String,
            repo_tags: Option<Vec<String>>,
            layers: Option<Vec<String>>,
        }

        let json = read_document(manifest)?;
        let entries = serde_json::from_slice(&json).map_err(|cause| ArchiveError::InvalidManifest { cause })?;
        let mut entries = self.select(entries, |entry: &Entry| entry.repo_tags.clone().unwrap_or_default())?;
        if entries.len() != 1 {
            return Err(ArchiveError::SeveralImages.into());
        }

        let entry = entries.remove(0);

        let config = archive.member(&entry.config)?;
        let id = sha256(&read_document(config)?);
        let stem = Path::new(&entry.config).file_stem().unwrap_or_default();
        let named = ImageDigest::new(format!("sha256:{}", stem.display()));
        if named.is_ok_and(|named| named != id) {
            return Err(ArchiveError::ConfigDigest.into());
        }

        let mut layers = Vec::new();
        for path in entry.layers.unwrap_or_default() {
            layers.push(archive.blob(path, None)?);
        }

        // A name with a digest, or an ID, must always refer to those contents.
        let mut tags: Vec<String> = entry.repo_tags.iter().flatten().map(|tag| normalize(tag)).collect();
        tags.retain(|tag| !tag.starts_with("sha256:") && tag.parse().is_ok_and(|it: Reference| it.digest().is_none()));

        let config = archive.blob(entry.config, Some(id.clone()))?;
        Ok((Manifest { id, config, layers }, tags))
    }

    /// Keeps the entries with the requested tag. Without one, all must have the same tags, or else `latest` is used.
    fn select<T>(&self, mut entries: Vec<T>, tags: impl Fn(&T) -> Vec<String>) -> Result<Vec<T>, ArchiveError> {
        if entries.is_empty() {
            return Err(ArchiveError::NoImage);
        }
        if self.tag.is_none() && entries.iter().all(|entry| tags(entry) == tags(&entries[0])) {
            return Ok(entries);
        }

        let wanted = self.tag.unwrap_or("latest");
        let available = entries.iter().flat_map(&tags).collect::<Vec<_>>().join(", ");
        entries.retain(|entry| tags(entry).iter().any(|tag| normalize(tag) == normalize(wanted)));
        if entries.is_empty() {
            return Err(ArchiveError::UnknownTag { wanted: wanted.to_owned(), available });
        }
        Ok(entries)
    }
}

fn annotated_tags(entry: &Descriptor) -> Vec<String> {
    let Some(annotations) = entry.annotations() else { return Vec::new() };
    [ANNOTATION_REF_NAME, ANNOTATION_IMAGE_NAME].into_iter().filter_map(|key| annotations.get(key).cloned()).collect()
}

/// An OCI image layout.
struct Layout<'a>(&'a Path, &'a SharedPaths);

impl Layout<'_> {
    fn file(&self, name: &str) -> Result<File, ArchiveError> {
        open_regular(&self.0.join(name), self.1)
    }
}

impl Source for Layout<'_> {
    fn open(&self, blob: &Blob) -> Result<Box<dyn Read + '_>, ImageError> {
        Ok(Box::new(self.file(&blob.path)?))
    }
}

/// A tar file whose members are read in place. Their names never reach the file system.
struct Archive {
    file: File,
    /// Offsets and sizes.
    members: HashMap<PathBuf, (u64, u64)>,
}

impl Archive {
    fn open(mut file: File, store: &ImageStore) -> Result<Self, ImageError> {
        let mut magic = [0; 5];
        if file.read_exact_at(&mut magic, 257).is_err() || magic != *b"ustar" {
            file = match spool_decompressed(store, &file) {
                Err(cause) if cause.kind() == io::ErrorKind::InvalidData => {
                    return Err(ArchiveError::Decompress { cause }.into());
                }
                spooled => spooled?,
            };
        }

        match Self::index(&file) {
            Ok(members) if !members.is_empty() => Ok(Self { file, members }),
            _ => Err(ArchiveError::Damaged.into()),
        }
    }

    fn index(mut file: &File) -> io::Result<HashMap<PathBuf, (u64, u64)>> {
        file.rewind()?;

        let mut members = HashMap::new();
        let mut links = Vec::new();
        let length = file.metadata()?.len();

        // The names in these archives fit the basic header. Raw mode skips extended headers, whatever their size.
        for entry in tar::Archive::new(file).entries_with_seek()?.raw(true).take(MAX_ARCHIVE_HEADERS) {
            let entry = entry?;
            // A header or the end marker follows each member, but `tar` accepts the end of the file instead.
            if entry.raw_file_position().saturating_add(entry.size()).div_ceil(512) >= length / 512 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let path = clean(&entry.path()?);
            let kind = entry.header().entry_type();
            match entry.link_name()? {
                // Docker stores a repeated layer as a link.
                Some(target) if kind.is_symlink() => links.push((clean(&path.with_file_name("").join(target)), path)),
                Some(target) if kind.is_hard_link() => links.push((clean(&target), path)),
                _ if kind.is_file() => _ = members.insert(path, (entry.raw_file_position(), entry.size())),
                _ => {}
            }
        }

        for (target, path) in links {
            if let Some(&member) = members.get(&target) {
                members.insert(path, member);
            }
        }

        Ok(members)
    }

    fn blob(&self, path: String, digest: Option<ImageDigest>) -> Result<Blob, ArchiveError> {
        let size = self.member(&path)?.remaining;
        Ok(Blob { path, digest, size })
    }

    fn member(&self, name: &str) -> Result<Member<'_>, ArchiveError> {
        let Some(&(offset, remaining)) = self.members.get(&clean(name.as_ref())) else {
            return Err(ArchiveError::NoMember { name: name.to_owned() });
        };
        Ok(Member { file: &self.file, offset, remaining })
    }
}

impl Source for Archive {
    fn open(&self, blob: &Blob) -> Result<Box<dyn Read + '_>, ImageError> {
        Ok(Box::new(self.member(&blob.path)?))
    }
}

/// A range of a file that several threads read.
struct Member<'a> {
    file: &'a File,
    offset: u64,
    remaining: u64,
}

impl Read for Member<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = buffer.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        let length = self.file.read_at(&mut buffer[..limit], self.offset)?;
        self.offset += length as u64;
        self.remaining -= length as u64;
        Ok(length)
    }
}

/// Refuses devices and FIFOs, which could block or never end.
fn open_regular(path: &Path, shared: &SharedPaths) -> Result<File, ArchiveError> {
    let unreadable = |cause| ArchiveError::Open { path: path.to_owned(), cause };
    let metadata = fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() {
        return Err(ArchiveError::NotRegular { path: path.to_owned() });
    }

    shared.open(path).map_err(unreadable)
}
