//! Builds the guest initramfs: a base image shared by all microVMs on a node, plus a small segment per pod.
//!
//! ```text
//! base:  /init = nova-init   /nova/{nova-relay,nova-shim,nova-lab}   /nova/modules/*.ko   /bin/busybox + links
//!        /usr/bin/curl + its libraries   /etc/{passwd,group,nsswitch.conf,resolv.conf}
//! lean:  /init   /nova/{nova-relay,nova-shim,crun,roots.pem}   /nova/modules/*.ko   (for guests that run an OCI image)
//! pod:   /nova/guest.json (0600)
//! ```
//!
//! The image is not compressed, because gzip decompression under emulation is slower than loading the larger file.

pub mod blobs;
pub mod cpio;
mod elf;
pub mod flatten;
mod member;
mod modules;
pub mod space;
pub mod store;

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

pub use modules::{Machine, ModuleFormat};

/// UID of `nova-relay` in the guest.
pub const RELAY_UID: u32 = 64001;
/// UID of the app in the guest.
pub const APP_UID: u32 = 64002;
/// Kernel module directory inside the guest.
const MODULE_DIR: &str = "nova/modules";
/// Guest programs copied into the image if present. The first two are required.
const PROGRAMS: [&str; 4] = ["nova-init", "nova-relay", "nova-shim", "nova-lab"];

/// Modules that a container's file systems need.
const CONTAINER_MODULES: [&str; 5] = ["virtio_blk", "squashfs", "overlay", "fuse", "virtiofs"];

/// An error building the guest image.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("{path} is missing: {remedy}")]
    Missing { path: PathBuf, remedy: &'static str },
    #[error("no module {name} under {dir}: install the guest kernel's modules, or set --modules to their directory")]
    NoModule { name: String, dir: PathBuf },
    #[error("{0} failed: is it installed?")]
    Tool(String),
    #[error("cannot read or write {path}")]
    Io { path: PathBuf, source: io::Error },
}

/// Inputs of the base image. Programs are copied along with their shared libraries.
#[derive(Debug, Clone, Default)]
pub struct ImageSpec {
    /// Directory containing the guest programs.
    pub bin_dir: PathBuf,
    /// Host path of busybox.
    pub busybox: PathBuf,
    /// Host path of curl.
    pub curl: Option<PathBuf>,
    /// Host path of ping.
    pub ping: Option<PathBuf>,
    /// `/lib/modules/<version>` of the guest kernel.
    pub modules: PathBuf,
    pub module_format: ModuleFormat,
    /// Machine type, which selects the bus drivers to load.
    pub machine: Machine,
    /// Additional modules to include but not load.
    pub extra_modules: Vec<String>,
    /// Additional host files to include unstripped, as `from` or `from=to`.
    pub extra_files: Vec<String>,
}

/// A built base image.
#[derive(Debug, Clone)]
pub struct BaseImage {
    pub file: PathBuf,
    /// Guest paths of the modules to load, in load order.
    pub modules: Vec<String>,
}

impl ImageSpec {
    /// Builds the base image and writes it to `file`.
    ///
    /// # Errors
    /// Fails if a required program or kernel module is missing.
    pub fn build(&self, file: &Path) -> Result<BaseImage, ImageError> {
        let mut archive = cpio::Archive::default();
        add_skeleton(&mut archive);
        self.add_programs(&mut archive, &PROGRAMS)?;
        self.add_busybox(&mut archive)?;

        if let Some(curl) = &self.curl {
            add_program(&mut archive, curl, "usr/bin/curl")?;
        }
        if let Some(ping) = &self.ping {
            add_program(&mut archive, ping, "usr/bin/ping")?;
        }

        for file in self.extra_files.iter().map(String::as_str) {
            let (from, to) = file.split_once('=').unwrap_or((file, file));
            add_file(&mut archive, Path::new(from), to.trim_start_matches('/'))?;
        }

        let loaded = self.add_modules(&mut archive)?;

        let mut out = create(file, 0o644)?;
        archive.write(&mut out).map_err(io_error(file))?;
        out.flush().map_err(io_error(file))?;

        Ok(BaseImage { file: file.to_path_buf(), modules: loaded })
    }

    /// Returns the lean image, for guests that run an OCI image with `crun`. It is kept in `cache_dir`, and built again
    /// only if an input has changed. The caller serializes calls.
    ///
    /// # Errors
    /// Fails if a required program or kernel module is missing.
    pub fn build_lean(&self, crun: &Path, cache_dir: &Path) -> Result<BaseImage, ImageError> {
        let programs = &PROGRAMS[..3];
        let roots = nova_proto::trust::SYSTEM_BUNDLE_PATHS.iter().map(Path::new).find(|path| path.exists());

        // `ld.so.cache` changes with every library update.
        let others = [crun, &self.modules, Path::new("/etc/ld.so.cache"), Path::new("/proc/self/exe")];
        let inputs =
            programs.iter().map(|name| self.bin_dir.join(name)).chain(others.into_iter().chain(roots).map(Into::into));
        let version = |path: PathBuf| path.metadata().ok().map(|meta| (meta.ino(), meta.ctime(), meta.ctime_nsec()));
        let key = format!("{:?} {:?} {:?}", self.machine, self.module_format, inputs.map(version).collect::<Vec<_>>());

        let file = cache_dir.join("lean.cpio");
        let index = cache_dir.join("lean.json");
        if let Ok(json) = fs::read(&index)
            && let Ok((cached_key, modules)) = serde_json::from_slice::<(String, _)>(&json)
            && cached_key == key
            && file.exists()
        {
            return Ok(BaseImage { file, modules });
        }

        let _ = fs::remove_file(&index);
        let mut archive = cpio::Archive::default();
        add_skeleton(&mut archive);
        self.add_programs(&mut archive, programs)?;
        add_program(&mut archive, crun, "nova/crun")?;

        if let Some(roots) = roots {
            archive.file("nova/roots.pem", 0o644, read(roots)?);
        }

        let names = [self.machine.modules(), &CONTAINER_MODULES].concat();
        let modules = add_modules(&mut archive, &self.modules, &names, self.module_format, MODULE_DIR)?;

        let mut out = create(&file, 0o644)?;
        archive.write(&mut out).map_err(io_error(&file))?;
        out.flush().map_err(io_error(&file))?;
        out.get_ref().sync_all().map_err(io_error(&file))?;

        fs::write(&index, serde_json::json!([key, modules]).to_string()).map_err(io_error(&index))?;
        Ok(BaseImage { file, modules })
    }

    fn add_programs(&self, archive: &mut cpio::Archive, programs: &[&str]) -> Result<(), ImageError> {
        for (index, program) in programs.iter().enumerate() {
            let path = self.bin_dir.join(program);
            if path.exists() {
                let dest = if *program == "nova-init" { "init".to_owned() } else { format!("nova/{program}") };
                add_program(archive, &path, &dest)?;
            } else if index < 2 {
                return Err(ImageError::Missing { path, remedy: "build the guest programs, see --guest-bin-dir" });
            }
        }
        Ok(())
    }

    fn add_busybox(&self, archive: &mut cpio::Archive) -> Result<(), ImageError> {
        if !self.busybox.exists() {
            let path = self.busybox.clone();
            return Err(ImageError::Missing { path, remedy: "install busybox, or give the guest an image" });
        }

        add_program(archive, &self.busybox, "bin/busybox")?;
        let applets = run(Command::new(&self.busybox).arg("--list"))?;
        for applet in applets.lines().filter(|name| !name.is_empty() && !name.contains('/') && *name != "busybox") {
            archive.link(&format!("bin/{applet}"), "busybox");
        }

        Ok(())
    }

    fn add_modules(&self, archive: &mut cpio::Archive) -> Result<Vec<String>, ImageError> {
        let extra: Vec<&str> = self.extra_modules.iter().map(String::as_str).collect();
        add_modules(archive, &self.modules, &extra, self.module_format, MODULE_DIR)?;
        add_modules(archive, &self.modules, self.machine.modules(), self.module_format, MODULE_DIR)
    }
}

impl BaseImage {
    /// Writes the base image followed by a segment containing `guest_json` to `file`. The file has mode 0600 because it
    /// contains the boot token.
    pub fn write_with_pod_segment(&self, guest_json: &[u8], file: &Path) -> Result<(), ImageError> {
        let _ = fs::remove_file(file);
        let mut out = create(file, 0o600)?;
        let mut base = fs::File::open(&self.file).map_err(io_error(&self.file))?;
        io::copy(&mut base, &mut out).map_err(io_error(file))?;

        let mut segment = cpio::Archive::default();
        segment.file("nova/guest.json", 0o600, guest_json);
        segment.write(&mut out).map_err(io_error(file))?;
        out.flush().map_err(io_error(file))
    }
}

fn add_skeleton(archive: &mut cpio::Archive) {
    for dir in ["dev", "proc", "sys", "run", "etc", "bin", "sbin", "usr/bin", "var", "nova"] {
        archive.dir(dir, 0o755);
    }

    archive.dir("tmp", 0o1777);
    archive.dir("root", 0o700);
    archive.character_device("dev/console", 0o600, 5, 1);
    archive.character_device("dev/null", 0o666, 1, 3);

    let passwd = format!(
        "root:x:0:0:root:/root:/bin/sh\nrelay:x:{RELAY_UID}:{RELAY_UID}:nova-relay:/:/bin/false\n\
         app:x:{APP_UID}:{APP_UID}:app:/tmp:/bin/sh\n"
    );

    archive.file("etc/passwd", 0o644, passwd);
    archive.file("etc/group", 0o644, format!("root:x:0:\nrelay:x:{RELAY_UID}:\napp:x:{APP_UID}:\n"));
    archive.file("etc/nsswitch.conf", 0o644, "passwd: files\ngroup: files\nhosts: files\n");
    archive.file("etc/resolv.conf", 0o644, "# no resolver in the guest: names are resolved by the supervisor\n");
}

/// Adds a stripped copy of `program` at `dest`, and its shared libraries at the paths its loader expects.
pub fn add_program(archive: &mut cpio::Archive, program: &Path, dest: &str) -> Result<(), ImageError> {
    let data = read_stripped(program)?;
    let is_dynamic = elf::is_dynamic(&data);
    archive.file(dest, 0o755, data);
    if is_dynamic { add_libraries(archive, program) } else { Ok(()) }
}

/// Adds decompressed kernel modules from `dir` (a `/lib/modules/<version>`) to the directory `dest`. Returns their
/// guest paths in the same order, omitting built-in modules.
///
/// # Errors
/// Returns [`ImageError::NoModule`] if the kernel lacks one of the modules.
pub fn add_modules(
    archive: &mut cpio::Archive,
    dir: &Path,
    names: &[&str],
    format: ModuleFormat,
    dest: &str,
) -> Result<Vec<String>, ImageError> {
    let dir = modules::ModuleDir::open(dir)?;
    let mut added = Vec::new();
    for name in names {
        if let Some(mut data) = dir.read(name)? {
            format.apply(&mut data);

            let file = format!("{dest}/{name}.ko");
            archive.file(&file, 0o644, data);
            added.push(format!("/{file}"));
        }
    }

    Ok(added)
}

/// Adds an arbitrary file and, if it is an ELF object, its shared libraries.
fn add_file(archive: &mut cpio::Archive, file: &Path, dest: &str) -> Result<(), ImageError> {
    let data = read(file)?;
    let is_elf = data.starts_with(b"\x7fELF");
    archive.file(dest, 0o755, data);
    if is_elf { add_libraries(archive, file) } else { Ok(()) }
}

fn add_libraries(archive: &mut cpio::Archive, program: &Path) -> Result<(), ImageError> {
    let listing = run(Command::new("ldd").arg(program))?;
    for library in elf::libraries(&listing) {
        let guest_path = library.trim_start_matches('/').to_owned();
        if !archive.contains(&guest_path) {
            archive.file(&guest_path, 0o755, read(Path::new(&library))?);
        }
    }
    Ok(())
}

fn run(command: &mut Command) -> Result<String, ImageError> {
    let name = command.get_program().to_string_lossy().into_owned();
    match command.output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        _ => Err(ImageError::Tool(name)),
    }
}

/// Reads a stripped copy of a program, or the original if `strip` fails.
///
/// Symbols and debug information make up most of a binary, and the image occupies guest memory twice while it is
/// unpacked.
fn read_stripped(path: &Path) -> Result<Vec<u8>, ImageError> {
    let temp_file = tempfile::NamedTempFile::new().map_err(io_error(path))?;
    let stripped = run(Command::new("strip").arg("-o").arg(temp_file.path()).arg(path));
    read(if stripped.is_ok() { temp_file.path() } else { path })
}

fn read(path: &Path) -> Result<Vec<u8>, ImageError> {
    fs::read(path).map_err(io_error(path))
}

fn create(path: &Path, mode: u32) -> Result<io::BufWriter<fs::File>, ImageError> {
    let file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path);
    file.map(io::BufWriter::new).map_err(io_error(path))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> ImageError {
    let path = path.to_path_buf();
    move |source| ImageError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that `archive` contains the libraries of the test program, which include libc.
    fn assert_has_libraries(archive: &cpio::Archive, program: &Path) {
        let libraries = elf::libraries(&run(Command::new("ldd").arg(program)).unwrap());
        assert!(libraries.iter().any(|library| library.contains("libc.so")), "{libraries:?}");
        assert!(libraries.iter().all(|library| archive.contains(library.trim_start_matches('/'))));
    }

    #[test]
    fn reports_missing_guest_program() {
        let dir = tempfile::tempdir().unwrap();
        let spec = ImageSpec { bin_dir: dir.path().join("bin"), ..ImageSpec::default() };
        let error = spec.build(&dir.path().join("out")).expect_err("build should fail without guest programs");
        assert!(error.to_string().contains("nova-init is missing: build"), "{error}");
    }

    #[test]
    fn adds_program_with_libraries() {
        let mut archive = cpio::Archive::default();
        // `/proc/self/exe` would resolve to `ldd` itself.
        let program = std::env::current_exe().unwrap();
        add_program(&mut archive, &program, "init").unwrap();
        assert_has_libraries(&archive, &program);
    }

    #[test]
    fn adds_extra_files_with_libraries() {
        let mut archive = cpio::Archive::default();
        let dir = tempfile::tempdir().unwrap();
        let text = dir.path().join("text");
        fs::write(&text, "no program").unwrap();
        add_file(&mut archive, &text, "etc/text").unwrap();
        let program = std::env::current_exe().unwrap();
        add_file(&mut archive, &program, "lib/module.so").unwrap();
        assert!(archive.contains("etc/text") && archive.contains("lib/module.so"));
        assert_has_libraries(&archive, &program);
    }

    #[test]
    fn appends_private_pod_segment() {
        let dir = tempfile::tempdir().unwrap();
        let base = BaseImage { file: dir.path().join("base"), modules: Vec::new() };
        fs::write(&base.file, [0; 512]).unwrap();
        let file = dir.path().join("pod");
        base.write_with_pod_segment(b"{}", &file).unwrap();
        let bytes = fs::read(&file).unwrap();
        assert_eq!(bytes.get(512..518), Some(&b"070701"[..]));
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    }
}
