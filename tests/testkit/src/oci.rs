//! Builds small OCI images from files and installed programs, without a registry or root.
//!
//! ```no_run
//! use nova_testkit::oci::{Layer, busybox};
//!
//! let image = busybox().layer(Layer::new().program("curl")).config("Cmd", ["curl", "--version"]);
//! let reference = image.write("/tmp/curl".as_ref());
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::programs::{installed, try_run};

/// Docker's default search path.
pub const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
/// This host's architecture, as Go names it.
pub const ARCH: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Returns an image with BusyBox's applets, the users root and nobody, and `/tmp`. It runs `sh`.
pub fn busybox() -> Image {
    let program = installed("busybox");
    let mut layer = Layer::new()
        .dir("tmp", 0o1777)
        .dir("root", 0o700)
        .file("etc/passwd", 0o644, "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n")
        .file("etc/group", 0o644, "root:x:0:\nnogroup:x:65534:\n")
        .file("bin/busybox", 0o755, fs::read(&program).unwrap())
        .libraries(&program);

    for applet in try_run(Command::new(&program).arg("--list")).unwrap().lines().filter(|name| *name != "busybox") {
        layer = layer.symlink(&format!("bin/{applet}"), "busybox");
    }

    Image::new().layer(layer).config("Cmd", ["sh"])
}

/// An image under construction. Equal inputs give equal digests.
#[derive(Clone)]
pub struct Image {
    /// The whole configuration document.
    pub document: Value,
    /// Uncompressed tar archives, lowest first.
    pub layers: Vec<Vec<u8>>,
}

impl Image {
    /// Returns an image without layers, like `FROM scratch`.
    pub fn new() -> Self {
        let rootfs = json!({"type": "layers", "diff_ids": []});
        let document = json!({"architecture": ARCH, "os": "linux", "config": {"Env": [PATH]}, "rootfs": rootfs});
        Self { document, layers: Vec::new() }
    }

    /// Adds a [`Layer`], or the bytes of a tar archive.
    pub fn layer(mut self, layer: impl Into<Vec<u8>>) -> Self {
        let tar = layer.into();
        self.document["rootfs"]["diff_ids"].as_array_mut().unwrap().push(digest(&tar).into());
        self.layers.push(tar);
        self
    }

    /// Sets a key of the `config` object, such as `Cmd`, `User` or `StopSignal`.
    pub fn config(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.document["config"][key] = value.into();
        self
    }

    /// Adds a variable, given as `NAME=value`.
    pub fn env(mut self, variable: &str) -> Self {
        self.document["config"]["Env"].as_array_mut().unwrap().push(variable.into());
        self
    }

    /// Returns the digest of the configuration.
    pub fn id(&self) -> String {
        digest(self.document.to_string().as_bytes())
    }

    /// Writes an OCI layout with the tag `latest`, and returns `oci:DIR`.
    pub fn write(&self, dir: &Path) -> String {
        let mut manifest = self.write_blobs(dir);
        manifest["annotations"] = json!({"org.opencontainers.image.ref.name": "latest"});
        write_index(dir, &[manifest])
    }

    /// Returns an archive like that of `docker save NAME`.
    pub fn archive(&self, name: &str) -> Vec<u8> {
        let paths: Vec<_> = (0..self.layers.len()).map(|index| format!("{index}.tar")).collect();
        let mut archive = Layer::new().file("config.json", 0o644, self.document.to_string());
        for (path, layer) in paths.iter().zip(&self.layers) {
            archive = archive.file(path, 0o644, layer);
        }

        let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": paths}]);
        archive.file("manifest.json", 0o644, manifest.to_string()).into()
    }

    /// Writes the blobs of a layout, and returns the descriptor of the manifest.
    pub fn write_blobs(&self, dir: &Path) -> Value {
        let layers: Vec<Value> = self.layers.iter().map(|tar| write_blob(dir, LAYER_TYPE, tar)).collect();
        let config = write_blob(dir, "application/vnd.oci.image.config.v1+json", self.document.to_string().as_bytes());
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
        write_blob(dir, MANIFEST_TYPE, manifest.to_string().as_bytes())
    }
}

/// A layer under construction. Entries belong to root, and parent directories are implied.
pub struct Layer {
    archive: Builder<Vec<u8>>,
    owner: (u32, u32),
    copied: BTreeSet<PathBuf>,
}

impl Layer {
    pub fn new() -> Self {
        Self { archive: Builder::new(Vec::new()), owner: (0, 0), copied: BTreeSet::new() }
    }

    /// Sets the owner of the entries that follow.
    pub fn owner(mut self, uid: u32, gid: u32) -> Self {
        self.owner = (uid, gid);
        self
    }

    pub fn file(self, path: &str, mode: u32, contents: impl AsRef<[u8]>) -> Self {
        self.entry(EntryType::Regular, path, mode, "", contents.as_ref())
    }

    pub fn dir(self, path: &str, mode: u32) -> Self {
        self.entry(EntryType::Directory, path, mode, "", b"")
    }

    pub fn symlink(self, path: &str, target: &str) -> Self {
        self.entry(EntryType::Symlink, path, 0o777, target, b"")
    }

    pub fn hard_link(self, path: &str, target: &str) -> Self {
        self.entry(EntryType::Link, path, 0o644, target, b"")
    }

    /// Sets an extended attribute of the next entry.
    pub fn xattr(mut self, name: &str, value: &[u8]) -> Self {
        self.archive.append_pax_extensions([(format!("SCHILY.xattr.{name}").as_str(), value)]).unwrap();
        self
    }

    /// Copies a program, given by name or absolute path, to `/usr/bin`, along with its shared libraries.
    pub fn program(self, program: impl AsRef<Path>) -> Self {
        let program = installed(program.as_ref().to_str().unwrap());
        let path = format!("usr/bin/{}", program.file_name().unwrap().display());
        self.file(&path, 0o755, fs::read(&program).unwrap()).libraries(&program)
    }

    /// Copies a file or a directory tree of the host to `path`, following symbolic links.
    pub fn copy(self, from: impl AsRef<Path>, path: &str) -> Self {
        let from = from.as_ref();
        let metadata = fs::metadata(from).unwrap_or_else(|error| panic!("{}: {error}", from.display()));
        let mode = std::os::unix::fs::MetadataExt::mode(&metadata) & 0o7777;
        if !metadata.is_dir() {
            return self.file(path, mode, fs::read(from).unwrap());
        }

        let names: BTreeSet<_> = fs::read_dir(from).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        let copy = |layer: Self, name| layer.copy(from.join(&name), &format!("{path}/{}", Path::new(&name).display()));
        names.into_iter().fold(self.dir(path, mode), copy)
    }

    /// Adds any entry. Names are not checked, so that tests can build hostile layers.
    pub fn entry(mut self, kind: EntryType, path: &str, mode: u32, target: &str, contents: &[u8]) -> Self {
        let mut header = Header::new_gnu();
        for (kind, name) in [(EntryType::GNULongName, path), (EntryType::GNULongLink, target)] {
            if name.len() > 100 {
                header.set_entry_type(kind);
                header.set_size(name.len() as u64 + 1);
                header.set_cksum();
                self.archive.append(&header, format!("{name}\0").as_bytes()).unwrap();
            }
        }

        let fields = header.as_old_mut();
        fields.name.iter_mut().zip(path.bytes()).for_each(|(field, byte)| *field = byte);
        fields.linkname.iter_mut().zip(target.bytes()).for_each(|(field, byte)| *field = byte);
        header.set_entry_type(kind);
        header.set_size(contents.len() as u64);
        header.set_mode(mode);
        header.set_uid(self.owner.0.into());
        header.set_gid(self.owner.1.into());
        header.set_mtime(1);
        header.set_device_major(0).and_then(|()| header.set_device_minor(0)).unwrap();
        header.set_cksum();
        self.archive.append(&header, contents).unwrap();
        self
    }

    fn libraries(mut self, program: &Path) -> Self {
        // `ldd` fails for static programs.
        let listing = try_run(Command::new("ldd").arg(program)).unwrap_or_default();
        for library in listing.split_whitespace().filter(|word| word.starts_with('/')) {
            if self.copied.insert(library.into()) {
                self = self.copy(library, &library[1..]);
            }
        }

        self
    }
}

/// Writes a blob of a layout, and returns its descriptor.
pub fn write_blob(dir: &Path, media_type: &str, contents: &[u8]) -> Value {
    let digest = digest(contents);
    fs::create_dir_all(dir.join("blobs/sha256")).unwrap();
    fs::write(blob_path(dir, &digest), contents).unwrap();
    json!({"mediaType": media_type, "digest": digest, "size": contents.len()})
}

/// Completes a layout with the descriptors of its manifests, and returns `oci:DIR`.
pub fn write_index(dir: &Path, manifests: &[Value]) -> String {
    fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    fs::write(dir.join("index.json"), json!({"schemaVersion": 2, "manifests": manifests}).to_string()).unwrap();
    format!("oci:{}", dir.display())
}

pub fn blob_path(dir: &Path, digest: &str) -> PathBuf {
    dir.join("blobs").join(digest.replace(':', "/"))
}

pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{:x}", Sha256::digest(bytes))
}

impl Default for Image {
    fn default() -> Self {
        Self::new()
    }
}

impl Default for Layer {
    fn default() -> Self {
        Self::new()
    }
}

impl From<Layer> for Vec<u8> {
    fn from(layer: Layer) -> Self {
        layer.archive.into_inner().unwrap()
    }
}
