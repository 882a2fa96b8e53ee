//! Where a server runs: its port, its folder, its certificate.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tempfile::TempDir;

use crate::calls::{SIZES, content};

/// Where a server runs.
pub(crate) struct ServerEnv {
    pub(crate) port: u16,
    dir: TempDir,
    /// Certificate and key.
    pub(crate) tls_files: Option<(PathBuf, PathBuf)>,
}

impl ServerEnv {
    pub(crate) fn new(port: u16) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        // Some servers give up root's rights before they read their files.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("allowed");
        Self { port, dir, tls_files: None }
    }

    /// With a certificate, both as PEM.
    pub(crate) fn with_tls(mut self, cert: &str, key: &str) -> Self {
        let tls_files = (self.path().join("host.crt"), self.path().join("host.key"));
        fs::write(&tls_files.0, cert).expect("written");
        fs::write(&tls_files.1, key).expect("written");
        self.tls_files = Some(tls_files);
        self
    }

    /// Its own folder.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The command line of our own servers.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut args = vec!["--port".to_owned(), self.port.to_string()];
        if let Some((cert, key)) = &self.tls_files {
            args.extend([
                "--cert".to_owned(),
                cert.display().to_string(),
                "--key".to_owned(),
                key.display().to_string(),
            ]);
        }
        args
    }

    /// A file of `text`, in which `@DIR`, `@PORT`, `@CERT` and `@KEY` stand for this site's, and `@LISTEN` for `plain` or `secure`.
    pub(crate) fn write_config(&self, text: &str, plain: &str, secure: &str) -> PathBuf {
        let (cert, key) = self.tls_files.clone().unwrap_or_default();
        let text = text
            .replace("@LISTEN", if self.tls_files.is_some() { secure } else { plain })
            .replace("@DIR", &self.path().display().to_string())
            .replace("@PORT", &self.port.to_string())
            .replace("@CERT", &cert.display().to_string())
            .replace("@KEY", &key.display().to_string());
        let file = self.path().join("config");
        fs::write(&file, text).expect("written");
        file
    }

    /// What servers of files have.
    pub(crate) fn write_document_root(&self) -> PathBuf {
        let root = self.path().join("root");
        fs::create_dir_all(root.join("folder")).expect("a folder");
        let write = |name: &str, bytes: &[u8]| {
            let path = root.join(name);
            fs::write(&path, bytes).expect("written");
            // All instances have the same ETag.
            let time = UNIX_EPOCH + Duration::from_secs(1_700_000_000);
            File::options().write(true).open(path).and_then(|file| file.set_modified(time)).expect("its time is set");
        };
        for size in SIZES {
            write(&format!("{size}.bin"), &content(size));
        }
        write("style.css", "a { color: red }\n".repeat(2000).as_bytes());
        write("folder/index.html", b"<h1>folder</h1>");
        write("with space+plus,(and) more~.bin", b"odd name");
        root
    }
}
