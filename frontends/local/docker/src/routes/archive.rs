//! Copies files from and to a container in any state.

use std::io::{self, BufRead, BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::bufread::MultiGzDecoder;
use nova_local::files::{self, Files};
use nova_proto::container::FileStat;
use rustix::fs::FileType;
use serde_json::json;

use crate::error::{ApiError, Result};
use crate::http::{self, Request};
use crate::server::Server;
use crate::time;

const STAT_HEADER: &str = "x-docker-container-path-stat";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Size of one chunk of a response, in bytes.
const CHUNK_SIZE: usize = 64 * 1024;

// The type bits of Go's `fs.FileMode`.
const MODE_DIR: u32 = 1 << 31;
const MODE_SYMLINK: u32 = 1 << 27;
const MODE_IRREGULAR: u32 = 1 << 19;

/// The existing file that a request names.
struct Target {
    files: Files,
    path: PathBuf,
    /// Its name in an archive, which is `.` for the contents of a directory.
    name: PathBuf,
    follow: bool,
    stat: FileStat,
}

pub(super) fn stat(server: Arc<Server>, request: Request) -> Result<Response> {
    let target = Target::open(&server, &request, false)?;
    Ok([(STAT_HEADER, target.describe()?)].into_response())
}

pub(super) fn download(server: Arc<Server>, request: Request) -> Result<Response> {
    let target = Target::open(&server, &request, false)?;
    let header = [(STAT_HEADER, target.describe()?)];

    let body = http::try_stream("application/x-tar", move |body| {
        let Target { files, path, name, follow, .. } = target;
        let output = BufWriter::with_capacity(CHUNK_SIZE, body);

        // Clients extract the archive on the host, so it must have no path outside the requested one.
        Ok(files.read(&path, follow, &name, |input| nova_archive::rewrite(input, &name, output))?)
    })?;
    Ok((header, body).into_response())
}

pub(super) fn upload(server: Arc<Server>, request: Request) -> Result<Response> {
    let target = Target::open(&server, &request, true)?;
    if !target.stat.is_dir() {
        return Err(ApiError::field("path", "the destination is not a directory"));
    }

    // Despite its name, this parameter gives the files to the container's user.
    let keep_owners = !request.flag("copyUIDGID");
    let mut input = BufReader::with_capacity(CHUNK_SIZE, request.body);
    let is_compressed = input.fill_buf()?.starts_with(&GZIP_MAGIC);

    target.files.write(&target.stat.path, keep_owners, |output| match is_compressed {
        true => io::copy(&mut MultiGzDecoder::new(input), output).map(drop),
        false => io::copy(&mut input, output).map(drop),
    })?;
    Ok(().into_response())
}

impl Target {
    fn open(server: &Server, request: &Request, always_follow: bool) -> Result<Self> {
        let text = request.required("path")?;
        let path = Path::new("/").join(text);
        let name = files::base_name(text).to_owned();
        let follow = always_follow || files::names_directory(text);

        let container = server.container(&request.name)?;
        let files = Files::open(&server.node, &container.pod_uid())?;
        let Some(stat) = files.stat(&path, follow)? else {
            // Inspect AI recognizes this message.
            return Err(ApiError::not_found(format!("Could not find the file {text} in container {}", request.name)));
        };

        Ok(Self { files, path, name, follow, stat })
    }

    /// Returns the value of [`STAT_HEADER`].
    fn describe(&self) -> Result<String> {
        let kind = match FileType::from_raw_mode(self.stat.mode) {
            FileType::RegularFile => 0,
            FileType::Directory => MODE_DIR,
            FileType::Symlink => MODE_SYMLINK,
            _ => MODE_IRREGULAR,
        };
        let link_target = if kind == MODE_SYMLINK { self.files.stat(&self.path, true)? } else { None };

        let description = json!({
            "name": self.name,
            "size": self.stat.size,
            "mode": kind | (self.stat.mode & 0o777),
            "mtime": time::rfc3339(self.stat.modified.max(0).unsigned_abs().saturating_mul(1000)),
            "linkTarget": link_target.map(|target| target.path).unwrap_or_default(),
        });
        Ok(BASE64_STANDARD.encode(description.to_string()))
    }
}
