//! The `secrets` and `configs` of a service. Unlike with `x-nova.secrets`, the app sees their contents.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nova_model::spec::{GuestSpec, MountSpec};
use nova_proto::container::InlineFile;

use crate::access::Access;
use crate::file::document::Node;

/// Larger files are shared instead, since a copy is part of the guest's configuration.
const MAX_COPY_BYTES: u64 = 32 << 10;
const DEFAULT_MODE: u32 = 0o444;
const EXECUTABLE: u32 = 0o111;

/// The source of a secret or config.
enum Contents {
    Text {
        text: String,
        mode: u32,
    },
    /// A directory, or a large or binary file.
    Shared(String),
}

/// A secret or config whose contents are unavailable.
#[derive(Debug, thiserror::Error)]
enum ContentsError {
    #[error("failed to read {path}: {cause}")]
    Read { path: String, cause: io::Error },
    #[error("{name} is not set; export it, or set it in .env")]
    Unset { name: String },
    #[error("declare it with `file`, `environment` or `content`")]
    NoSource,
}

/// Adds the files of the service.
pub(crate) fn configure(service: &Node<'_>, guest: &mut GuestSpec) {
    // Of several with one target, the last applies.
    let mut references = BTreeMap::new();
    for (section, dir) in [("configs", "/"), ("secrets", "/run/secrets")] {
        for node in service.get(section).items() {
            let source = if node.value.is_object() {
                let [source, ..] = node.only(["source", "target", "uid", "gid", "mode"]);
                source
            } else {
                node.clone()
            };

            let Some(key) = source.required_text() else { continue };
            let target = Path::new(dir).join(node.get("target").non_empty().as_ref().unwrap_or(&key));
            references.insert(target, (node, service.document.root().get(section).get(&key)));
        }
    }

    for (target, (node, definition)) in references {
        if let Some(contents) = definition.check(read(&definition)) {
            add(&node, target, contents, guest);
        }
    }
}

fn add(node: &Node<'_>, target: PathBuf, contents: Contents, guest: &mut GuestSpec) {
    let uid = node.get("uid").parse(str::parse);
    let gid = node.get("gid").parse(str::parse);
    let mode = node.get("mode").file_mode();

    match contents {
        Contents::Text { text, mode: default_mode } => guest.options.files.push(InlineFile {
            target,
            text,
            uid: uid.unwrap_or(0),
            gid: gid.unwrap_or(0),
            mode: mode.unwrap_or(default_mode),
        }),
        Contents::Shared(_) if uid.or(gid).or(mode).is_some() => {
            node.report("`uid`, `gid` and `mode` need a text file of up to 32 KiB; set them on the host instead");
        }
        Contents::Shared(path) => {
            let target = target.to_string_lossy().into_owned();
            guest.mounts.push(MountSpec { host_path: Some(path), target, read_only: true, ..MountSpec::default() });
        }
    }
}

fn read(definition: &Node<'_>) -> Result<Contents, ContentsError> {
    let [file, environment, content, ..] = definition.only(["file", "environment", "content", "name", "external"]);
    if let Some(path) = file.non_empty() {
        return read_file(definition, &path).map_err(|cause| ContentsError::Read { path, cause });
    }

    let text = if let Some(name) = environment.non_empty() {
        let value = definition.document.variables.get(&name);
        value.ok_or(ContentsError::Unset { name })?.clone()
    } else if let Some(text) = content.text() {
        text
    } else {
        return Err(ContentsError::NoSource);
    };
    Ok(Contents::Text { text, mode: DEFAULT_MODE })
}

fn read_file(definition: &Node<'_>, path: &str) -> io::Result<Contents> {
    let sources = &definition.document.sources;
    let real = sources.resolve(path.as_ref())?;
    let metadata = real.metadata()?;

    // The files of /proc have no size, and get the checks for a mount.
    if !metadata.is_file() || !(1..=MAX_COPY_BYTES).contains(&metadata.len()) {
        return Ok(Contents::Shared(path.to_owned()));
    }

    definition.document.request(Access::Mount { path: real.clone(), is_writable: false });
    match sources.read_resolved(&real) {
        Ok(text) if !text.contains('\0') => {
            Ok(Contents::Text { text, mode: DEFAULT_MODE | (metadata.mode() & EXECUTABLE) })
        }
        Err(error) if error.kind() != ErrorKind::InvalidData => Err(error),
        _ => Ok(Contents::Shared(path.to_owned())),
    }
}
