//! A server's environment: port, working directory and certificate.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use tempfile::TempDir;

use crate::task::{SIZES, content};

pub(crate) struct ServerEnv {
    pub(crate) port: u16,
    dir: TempDir,
    /// Paths of the certificate and key, if the server uses TLS.
    pub(crate) tls_files: Option<(PathBuf, PathBuf)>,
}

impl ServerEnv {
    pub(crate) fn new(port: u16) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // Some servers drop root privileges before they read their files.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        Self { port, dir, tls_files: None }
    }

    /// Enables TLS with a PEM certificate and key.
    pub(crate) fn with_tls(mut self, cert: &str, key: &str) -> Self {
        let tls_files = (self.path().join("host.crt"), self.path().join("host.key"));
        fs::write(&tls_files.0, cert).unwrap();
        fs::write(&tls_files.1, key).unwrap();
        self.tls_files = Some(tls_files);
        self
    }

    /// Returns the server's working directory.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Adds the port and certificate arguments that our own test servers take.
    pub(crate) fn configure(&self, mut command: Command) -> Command {
        command.args(["--port", &self.port.to_string()]);
        if let Some((cert, key)) = &self.tls_files {
            command.arg("--cert").arg(cert).arg("--key").arg(key);
        }
        command
    }

    /// Writes a config file from the template `text` and returns its path. Substitutes `@DIR`, `@PORT`, `@CERT` and
    /// `@KEY`, and replaces `@LISTEN` with `plain` or `secure`.
    pub(crate) fn write_config(&self, text: &str, plain: &str, secure: &str) -> PathBuf {
        let (cert, key) = self.tls_files.clone().unwrap_or_default();
        let text = text
            .replace("@LISTEN", if self.tls_files.is_some() { secure } else { plain })
            .replace("@DIR", &self.path().display().to_string())
            .replace("@PORT", &self.port.to_string())
            .replace("@CERT", &cert.display().to_string())
            .replace("@KEY", &key.display().to_string());

        let file = self.path().join("config");
        fs::write(&file, text).unwrap();
        file
    }

    /// Writes the document root for static file servers and returns its path.
    pub(crate) fn write_document_root(&self) -> PathBuf {
        let root = self.path().join("root");
        fs::create_dir_all(root.join("subdir")).unwrap();

        let write = |name: &str, bytes: &[u8]| {
            let path = root.join(name);
            fs::write(&path, bytes).unwrap();
            // A fixed mtime gives every server instance the same ETag.
            let time = UNIX_EPOCH + Duration::from_secs(1_700_000_000);
            File::options().write(true).open(path).and_then(|file| file.set_modified(time)).unwrap();
        };

        for size in SIZES {
            write(&format!("{size}.bin"), &content(size));
        }

        write("style.css", "a { color: red }\n".repeat(2000).as_bytes());
        write("subdir/index.html", b"<h1>subdir</h1>");
        write("with space+plus,(and) more~.bin", b"odd name");
        root
    }
}
