//! The local store of OCI images.
//!
//! | Path | Contents |
//! |---|---|
//! | `<hex>/config.json`, `<hex>/root.sqfs` | An image, named by the digest of its configuration |
//! | `<hex>/footprint.json` | The room that unpacking it takes |
//! | `<hex>/layers.json` | The digests of its layers in `blobs/` |
//! | `<hex>/unpacked/` | Its root as a directory, once per user ID mapping |
//! | `blobs/` | The [layers](crate::blobs) |
//! | `names.json` | The image that each name refers to |
//! | `tmp/` | Images under construction, each locked by its builder |
//! | `trash/` | Removed images |
//!
//! Everything appears and disappears by one rename, so readers take no lock and a crash leaves no partial image.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nova_daemon::files::{self, ReplaceOptions, unless_missing};
use nova_proto::ids::ImageDigest;
use serde::{Deserialize, Deserializer, Serialize};
use tempfile::TempDir;

use crate::blobs::{self, BlobCache};
use crate::space::{FloorWriter, Footprint};

const CONFIG: &str = "config.json";
const ROOT: &str = "root.sqfs";
const FOOTPRINT: &str = "footprint.json";
const LAYERS: &str = "layers.json";
const BLOBS: &str = "blobs";
const NAMES: &str = "names.json";
const PRIVATE: u32 = 0o700;

/// A directory of flattened images, addressed by digest.
#[derive(Debug, Clone)]
pub struct ImageStore {
    dir: PathBuf,
}

/// An image in the store.
#[derive(Debug, Clone)]
pub struct Image {
    /// Digest of the image's configuration, which Docker calls the image ID.
    pub id: ImageDigest,
    /// The flattened root file system, as SquashFS.
    pub root: PathBuf,
    /// The defaults for containers.
    pub config: ImageConfig,
}

/// The `config` object of an OCI image configuration, with Docker's extensions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageConfig {
    #[serde(deserialize_with = "nullable")]
    pub entrypoint: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub cmd: Vec<String>,
    /// Variables as `NAME=value`.
    #[serde(deserialize_with = "nullable")]
    pub env: Vec<String>,
    #[serde(deserialize_with = "non_empty")]
    pub user: Option<String>,
    #[serde(deserialize_with = "non_empty", rename = "WorkingDir")]
    pub workdir: Option<String>,
    #[serde(deserialize_with = "non_empty")]
    pub stop_signal: Option<String>,
    /// Ports as `80/tcp`, `53/udp` or `80`.
    #[serde(deserialize_with = "keys")]
    pub exposed_ports: Vec<String>,
    #[serde(deserialize_with = "keys")]
    pub volumes: Vec<String>,
    pub healthcheck: Option<ImageHealthcheck>,
}

/// Docker's `HEALTHCHECK`. Zero selects the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageHealthcheck {
    /// `[NONE]`, `[CMD, ARG...]` or `[CMD-SHELL, COMMAND]`.
    #[serde(deserialize_with = "nullable")]
    pub test: Vec<String>,
    #[serde(rename = "Interval")]
    pub interval_ns: u64,
    #[serde(rename = "Timeout")]
    pub timeout_ns: u64,
    #[serde(rename = "StartPeriod")]
    pub start_period_ns: u64,
    pub retries: u32,
}

/// The target of a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedImage {
    pub id: ImageDigest,
    /// Identifies the version of the file that the image was imported from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<String>,
}

/// A private directory in which an image is built. It is deleted on drop, or after a crash by the next builder.
#[derive(Debug)]
pub struct Staging {
    dir: TempDir,
    _lock: File,
}

/// One run of a program that parses image data, such as those of squashfs-tools.
#[derive(Debug)]
pub struct Tool<'a> {
    /// The program's name, or its absolute path.
    pub program: &'a str,
    pub args: &'a [&'a str],
    /// The only file or directory that it reads, besides stdin.
    pub input: Option<&'a Path>,
    /// The only file or directory that it writes. It already exists.
    pub output: Option<&'a Path>,
    /// Whether it restores the owners and capabilities of files.
    pub extracts: bool,
}

/// The confinement of the programs that parse images.
pub trait ToolRunner {
    /// Returns a command that runs `tool`, which must see itself as root.
    ///
    /// # Errors
    /// Fails if the program is not installed.
    fn command(&self, tool: &Tool<'_>) -> io::Result<Command>;
}

impl ImageStore {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Returns the image with this name or ID (`sha256:<hex>`).
    pub fn find(&self, name: &str) -> io::Result<Option<Image>> {
        let id = match ImageDigest::new(name) {
            Ok(id) => Some(id),
            Err(_) => self.names()?.remove(&normalize(name)).map(|named| named.id),
        };
        let Some(id) = id else { return Ok(None) };

        let dir = self.image_dir(&id);
        let Some(json) = unless_missing(fs::read(dir.join(CONFIG)))? else { return Ok(None) };
        let config = ImageConfig::parse(&json)?;
        Ok(Some(Image { id, root: dir.join(ROOT), config }))
    }

    /// Returns the digests of an image's layers, lowest first, if the [blob cache](Self::blobs) keeps them.
    pub fn layers(&self, id: &ImageDigest) -> io::Result<Option<Vec<ImageDigest>>> {
        let json = unless_missing(fs::read(self.image_dir(id).join(LAYERS)))?;
        // The next pull replaces a list that a crash has damaged.
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Keeps the blobs `layers` for as long as the image, unless it has others. The caller holds a [`BlobCache`].
    pub fn set_layers(&self, staging: &Staging, id: &ImageDigest, layers: &[ImageDigest]) -> io::Result<()> {
        if self.layers(id)?.is_some() {
            return Ok(());
        }

        let path = staging.path().join(LAYERS);
        fs::write(&path, serde_json::to_vec(layers)?)?;
        fs::rename(path, self.image_dir(id).join(LAYERS))
    }

    /// Opens the blob cache.
    pub fn blobs(&self) -> io::Result<BlobCache> {
        create_dir(&self.dir.join(BLOBS), PRIVATE)?;
        BlobCache::lock(self.dir.join(BLOBS))
    }

    /// Deletes the blobs of at least `min_age` that no image needs, unless a [`BlobCache`] exists. Also deletes the
    /// files of interrupted pulls.
    pub fn collect_garbage(&self, min_age: Duration) -> io::Result<()> {
        if self.dir.join("tmp").exists() {
            self.remove_abandoned_staging(&self.lock()?)?;
        }

        blobs::collect_garbage(&self.dir.join(BLOBS), min_age, || {
            let mut used = Vec::new();
            for id in self.ids()? {
                used.extend(self.layers(&id)?.unwrap_or_default());
                used.push(id);
            }

            Ok(used)
        })
    }

    /// Returns the IDs of all images.
    pub fn ids(&self) -> io::Result<Vec<ImageDigest>> {
        let Some(entries) = unless_missing(fs::read_dir(&self.dir))? else { return Ok(Vec::new()) };

        let mut ids = Vec::new();
        for entry in entries {
            let name = entry?.file_name();
            if let Ok(id) = ImageDigest::new(format!("sha256:{}", name.display())) {
                ids.push(id);
            }
        }

        Ok(ids)
    }

    /// Returns all names, [normalized](normalize).
    pub fn names(&self) -> io::Result<BTreeMap<String, NamedImage>> {
        let path = self.dir.join(NAMES);
        let Some(json) = unless_missing(fs::read(&path))? else { return Ok(BTreeMap::new()) };
        let damaged = |error| io::Error::other(format!("failed to parse {}: {error}; delete it", path.display()));
        serde_json::from_slice(&json).map_err(damaged)
    }

    /// Atomically changes the names.
    pub fn edit_names(&self, edit: impl FnOnce(&mut BTreeMap<String, NamedImage>)) -> io::Result<()> {
        let _lock = self.lock()?;
        let mut names = self.names()?;
        edit(&mut names);

        let temp_path = self.dir.join("tmp").join(NAMES);
        let options = ReplaceOptions { temp_path: Some(&temp_path), ..Default::default() };
        files::replace(&self.dir.join(NAMES), &serde_json::to_vec_pretty(&names)?, options)
    }

    /// Creates a staging directory, and deletes those whose builders have died.
    pub fn stage(&self) -> io::Result<Staging> {
        let lock = self.lock()?;
        self.remove_abandoned_staging(&lock)?;

        let dir = TempDir::new_in(self.dir.join("tmp"))?;
        Ok(Staging { _lock: lock_dir(dir.path())?, dir })
    }

    fn remove_abandoned_staging(&self, _store_lock: &File) -> io::Result<()> {
        for entry in fs::read_dir(self.dir.join("tmp"))? {
            let path = entry?.path();
            if File::open(&path).is_ok_and(|entry| entry.try_lock().is_ok()) {
                // The next builder retries.
                let _ = files::remove_tree(&path);
            }
        }

        Ok(())
    }

    /// Adds an image from the `archive` of its [flattened](crate::flatten) layers. The caller has verified that `id` is
    /// the digest of `config`, and the layers against its diff IDs.
    pub fn add(
        &self,
        staging: &Staging,
        id: &ImageDigest,
        config: &[u8],
        footprint: Footprint,
        archive: impl Read,
        tools: &dyn ToolRunner,
    ) -> io::Result<()> {
        ImageConfig::parse(config)?;

        // mksquashfs buffers its input, so the floor on that alone would stop it too late.
        Footprint { bytes: footprint.bytes.saturating_add(config.len() as u64), inodes: 0 }.check(&self.dir)?;

        let dir = staging.path().join("image");
        create_dir(&dir, PRIVATE)?;
        fs::write(dir.join(CONFIG), config)?;
        fs::write(dir.join(FOOTPRINT), serde_json::to_vec(&footprint)?)?;
        write_squashfs(archive, &dir.join(ROOT), tools)?;

        for (name, mode) in [(CONFIG, 0o600), (FOOTPRINT, 0o600), (ROOT, 0o600), (".", PRIVATE)] {
            let file = File::open(dir.join(name))?;
            file.set_permissions(Permissions::from_mode(mode))?;
            file.sync_all()?;
        }

        match fs::rename(&dir, self.image_dir(id)) {
            // A concurrent builder has added the same image.
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
            Err(error) => Err(error),
            Ok(()) => File::open(&self.dir)?.sync_all(),
        }
    }

    /// Removes an image and its names. `remove_tree` must be able to delete files of subordinate user IDs.
    pub fn remove(&self, id: &ImageDigest, remove_tree: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
        let lock = self.lock()?;
        let trash = self.dir.join("trash");
        empty_dir(&trash, &remove_tree)?;
        unless_missing(fs::rename(self.image_dir(id), trash.join("image")))?;
        empty_dir(&trash, &remove_tree)?;
        drop(lock);

        // Last, because a full disk has no room for the new list.
        self.edit_names(|names| names.retain(|_, named| named.id != *id))
    }

    /// Returns the image's root as a directory, unpacking it on first use. The caller must be root in its user
    /// namespace. Files whose owner is not mapped there belong to root and lose their setuid and setgid bits.
    pub fn unpacked(&self, image: &Image, tools: &dyn ToolRunner) -> io::Result<PathBuf> {
        // Keeps other users of the host away from the image's setuid programs and world-writable directories.
        let parent = self.image_dir(&image.id).join("unpacked");
        create_dir(&parent, PRIVATE)?;

        let uid_map = fs::read_to_string("/proc/self/uid_map")?;
        let gid_map = fs::read_to_string("/proc/self/gid_map")?;
        let maps = uid_map + &gid_map;
        let root = parent.join(maps.split_whitespace().collect::<Vec<_>>().join("-"));

        let lock = lock_dir(&parent)?;
        if !root.exists() {
            let partial = root.with_extension("partial");
            files::remove_tree(&partial)?;

            let _room = self.reserve_room(image)?;
            if let Err(error) = unpack_squashfs(&image.root, &partial, tools) {
                let _ = files::remove_tree(&partial);
                return Err(error);
            }

            rustix::fs::syncfs(&lock)?;
            fs::rename(&partial, &root)?;
        }

        Ok(root)
    }

    /// Checks that there is room to unpack `image`. The lock keeps other images from counting on the same room.
    fn reserve_room(&self, image: &Image) -> io::Result<File> {
        let lock = lock_dir(&self.dir.join("tmp"))?;
        if let Some(json) = unless_missing(fs::read(self.image_dir(&image.id).join(FOOTPRINT)))? {
            serde_json::from_slice::<Footprint>(&json)?.check(&self.dir)?;
        }

        Ok(lock)
    }

    fn image_dir(&self, id: &ImageDigest) -> PathBuf {
        self.dir.join(blobs::hex(id))
    }

    /// Creates the store if necessary, and waits for exclusive access.
    fn lock(&self) -> io::Result<File> {
        create_dir(&self.dir, PRIVATE)?;
        create_dir(&self.dir.join("tmp"), PRIVATE)?;
        create_dir(&self.dir.join("trash"), PRIVATE)?;
        lock_dir(&self.dir)
    }
}

impl Staging {
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl ImageConfig {
    /// Parses a whole image configuration.
    pub fn parse(json: &[u8]) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct Document {
            config: Option<ImageConfig>,
        }

        let invalid = |error| io::Error::other(format!("invalid image configuration: {error}"));
        let document: Document = serde_json::from_slice(json).map_err(invalid)?;
        Ok(document.config.unwrap_or_default())
    }
}

/// Returns the short form of a name, as Docker shows it: `docker.io/library/redis` becomes `redis:latest`. Names of
/// local sources, which contain an absolute path, are unchanged.
pub fn normalize(name: &str) -> String {
    if name.contains(":/") {
        return name.to_owned();
    }

    let has_registry =
        |name: &str| name.split_once('/').is_some_and(|(it, _)| it.contains(['.', ':']) || it == "localhost");
    let on_hub = ["docker.io/", "index.docker.io/"].iter().find_map(|registry| name.strip_prefix(registry));
    let name = on_hub.filter(|rest| !has_registry(rest)).unwrap_or(name);
    let name = name.strip_prefix("library/").filter(|rest| !rest.contains('/')).unwrap_or(name);
    let has_version = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_version { name.to_owned() } else { format!("{name}:latest") }
}

fn write_squashfs(archive: impl Read, path: &Path, tools: &dyn ToolRunner) -> io::Result<()> {
    File::create(path)?;
    let name = path.to_string_lossy();
    let mut args = vec!["-", &name, "-noappend", "-tar", "-comp", "lz4", "-mem", "256M", "-quiet", "-no-progress"];
    args.extend(["-exit-on-error", "-root-mode", "755", "-root-uid", "0", "-root-gid", "0"]);

    let tool = Tool { program: "mksquashfs", args: &args, input: None, output: Some(path), extracts: false };
    let mut command = tools.command(&tool)?;
    let (input, output) = io::pipe()?;
    command.stdin(input);

    let (converted, written) = std::thread::scope(|scope| {
        let converter = scope.spawn(|| run_tool("mksquashfs", command, |_| false));
        let written = feed(archive, FloorWriter::new(files::parent_dir(path), output));
        (converter.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), written)
    });

    // Each side fails when the other does. Report the cause.
    match written {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
        written => converted.and(written),
    }
}

/// Copies `input` to `output`, and closes both.
fn feed(mut input: impl Read, output: impl Write) -> io::Result<()> {
    let mut output = BufWriter::with_capacity(1 << 16, output);
    io::copy(&mut input, &mut output)?;
    output.flush()
}

fn unpack_squashfs(image: &Path, dir: &Path, tools: &dyn ToolRunner) -> io::Result<()> {
    fs::create_dir(dir)?;
    let args = &["-quiet", "-no-progress", "-force", "-dest", &dir.to_string_lossy(), &image.to_string_lossy()];
    let tool = Tool { program: "unsquashfs", args, input: Some(image), output: Some(dir), extracts: true };
    let mut command = tools.command(&tool)?;
    command.stdin(Stdio::null());

    let is_unmapped = |line: &str| line.contains("failed to change uid and gid") && line.ends_with("Invalid argument");
    run_tool("unsquashfs", command, |line| {
        is_unmapped(line) || (line.starts_with("write_xattr") && !line.contains("No space left"))
    })
}

/// Runs a program of squashfs-tools. It may fail with status 2 (non-fatal errors) if all its messages are harmless.
fn run_tool(name: &str, mut command: Command, is_harmless: impl Fn(&str) -> bool) -> io::Result<()> {
    let output = command.output().map_err(|error| io::Error::other(format!("failed to run {name}: {error}")))?;
    let messages = String::from_utf8_lossy(&output.stderr);
    let error = messages.lines().find(|line| !line.is_empty() && !is_harmless(line));

    match (output.status.code(), error) {
        (Some(0), _) | (Some(2), None) => Ok(()),
        (_, error) => {
            let kind = if messages.contains("No space left") { ErrorKind::StorageFull } else { ErrorKind::Other };
            Err(io::Error::new(kind, format!("{name} failed ({}): {}", output.status, error.unwrap_or_default())))
        }
    }
}

/// Creates a directory if necessary, and sets its mode regardless of the umask.
fn create_dir(dir: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(mode))
}

fn empty_dir(dir: &Path, remove_tree: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        remove_tree(&entry?.path())?;
    }

    Ok(())
}

fn lock_dir(dir: &Path) -> io::Result<File> {
    let file = File::open(dir)?;
    file.lock()?;
    Ok(file)
}

/// Go writes empty lists and maps as `null`.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(input: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

fn non_empty<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(input)?.filter(|text| !text.is_empty()))
}

fn keys<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    Ok(nullable::<_, BTreeMap<String, serde::de::IgnoredAny>>(input)?.into_keys().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_names_like_docker() {
        for (name, short) in [
            ("redis", "redis:latest"),
            ("docker.io/library/redis:7", "redis:7"),
            ("index.docker.io/acme/app", "acme/app:latest"),
            ("library/a/b", "library/a/b:latest"),
            ("localhost:5000/library/app", "localhost:5000/library/app:latest"),
            ("docker.io/ghcr.io/app:1", "docker.io/ghcr.io/app:1"),
            ("redis@sha256:00", "redis@sha256:00"),
            ("oci:/srv/web", "oci:/srv/web"),
        ] {
            assert_eq!(normalize(name), short);
        }
    }

    #[test]
    fn parses_docker_config() -> io::Result<()> {
        let config = ImageConfig::parse(
            br#"{"config": {"Entrypoint": null, "Cmd": ["sh"], "User": "", "WorkingDir": "/app", "Volumes": null,
                "ExposedPorts": {"80/tcp": {}}, "Healthcheck": {"Test": ["NONE"], "Interval": 5}, "Labels": {}}}"#,
        )?;

        let healthcheck = ImageHealthcheck { test: vec!["NONE".into()], interval_ns: 5, ..Default::default() };
        let expected = ImageConfig {
            cmd: vec!["sh".into()],
            workdir: Some("/app".into()),
            exposed_ports: vec!["80/tcp".into()],
            healthcheck: Some(healthcheck),
            ..Default::default()
        };
        assert_eq!(config, expected);
        assert_eq!(ImageConfig::parse(br#"{"config": null}"#)?, ImageConfig::default());
        Ok(())
    }
}
