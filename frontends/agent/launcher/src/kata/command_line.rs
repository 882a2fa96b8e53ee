//! Adapts the QEMU command line of Kata's runtime-rs to the jail.
//!
//! QEMU gets only the files and descriptors that are recognized here, so an unknown option cannot widen the jail.

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use crate::sys::keep_open_on_exec;

/// The directory in which QEMU creates the guest's memory, also when more is hot-plugged.
pub(super) const MEMORY_DIR: &str = "/dev/shm";

/// Options that cannot work in the jail: the flag, the start of its value, and what to tell the operator.
const UNSUPPORTED: [(&str, &str, &str); 8] = [
    ("-device", "vfio-", VFIO),
    ("-object", "iommufd", VFIO),
    ("-netdev", "", "network devices are unsupported; set internetworking_model = \"none\", and use only nova-cni"),
    ("-incoming", "", "VM templates are unsupported; set enable_template = false"),
    ("-monitor", "", "a second monitor is unsupported; clear extra_monitor_socket"),
    ("-object", "sev-", CONFIDENTIAL),
    ("-object", "s390-pv-guest", CONFIDENTIAL),
    // Only the object for TDX is written as JSON.
    ("-object", "{", CONFIDENTIAL),
];
const VFIO: &str = "VFIO devices, such as GPUs, are unsupported; remove them from the pod, or use another RuntimeClass";
const CONFIDENTIAL: &str = "confidential guests are unsupported; set confidential_guest = false";

/// QEMU's arguments, and the things of the host that they refer to.
#[derive(Debug, Default)]
pub(super) struct CommandLine {
    pub(super) args: Vec<String>,
    /// The kernel, the image and the firmware.
    pub(super) files: Vec<PathBuf>,
    /// The sockets that have taken the place of paths in `args`.
    sockets: Vec<OwnedFd>,
}

impl CommandLine {
    /// Opens the sockets that `args` name by path, and keeps every descriptor that they name open across `exec`.
    pub(super) fn prepare(args: Vec<String>) -> anyhow::Result<Self> {
        let mut command_line = Self::default();
        let mut args = args.into_iter().peekable();

        while let Some(flag) = args.next() {
            match args.next_if(|value| !value.starts_with('-')) {
                Some(value) => command_line.add_option(flag, value)?,
                None => command_line.args.push(flag),
            }
        }
        Ok(command_line)
    }

    fn add_option(&mut self, flag: String, mut value: String) -> anyhow::Result<()> {
        for (unsupported, prefix, message) in UNSUPPORTED {
            ensure!(flag != unsupported || !value.starts_with(prefix), "{message}");
        }

        match flag.as_str() {
            // The jail has its own.
            "-sandbox" => return Ok(()),
            "-kernel" | "-initrd" | "-bios" => self.add_file(&value)?,
            "-object" => match property(&value, "mem-path") {
                None | Some(MEMORY_DIR) => {}
                Some(image) => self.add_file(image)?,
            },
            "-chardev" if value.starts_with("socket,") => value = self.open_socket(value)?,
            "-add-fd" => keep_descriptor(&value, "fd")?,
            "-qmp" => keep_descriptor(&value, "unix:fd")?,
            "-device" => keep_descriptor(&value, "vhostfd")?,
            _ => {}
        }

        self.args.extend([flag, value]);
        Ok(())
    }

    fn add_file(&mut self, path: &str) -> anyhow::Result<()> {
        if !Path::new(path).is_file() {
            bail!("{path} is not a regular file; correct Kata's configuration");
        }

        self.files.push(path.into());
        Ok(())
    }

    /// Listens on the console's socket, or connects to virtiofsd's, and returns the option with a descriptor instead.
    fn open_socket(&mut self, value: String) -> anyhow::Result<String> {
        let Some(path) = property(&value, "path") else { return Ok(value) };

        let socket = match property(&value, "server") {
            Some("on") => UnixListener::bind(path).map(OwnedFd::from),
            _ => UnixStream::connect(path).map(OwnedFd::from),
        };
        let socket = socket.with_context(|| format!("failed to open the socket {path}"))?;
        keep_open_on_exec(socket.as_raw_fd())?;

        let value = value.replace(&format!(",path={path}"), &format!(",fd={}", socket.as_raw_fd()));
        self.sockets.push(socket);
        Ok(value)
    }
}

fn keep_descriptor(value: &str, key: &str) -> anyhow::Result<()> {
    let Some(number) = property(value, key) else { return Ok(()) };

    let context = || format!("{key}={number} is not an open descriptor");
    keep_open_on_exec(number.parse().with_context(context)?).with_context(context)
}

/// Returns the value of `key` in `KEY=VALUE,...`. Kata does not escape commas.
fn property<'a>(value: &'a str, key: &str) -> Option<&'a str> {
    value.split(',').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepare(args: &str) -> anyhow::Result<CommandLine> {
        CommandLine::prepare(args.split(' ').map(str::to_owned).collect())
    }

    #[test]
    fn names_unsupported_devices() {
        for (args, expected) in [
            ("-nodefaults -device vfio-pci,host=0000:01:00.0", "VFIO devices"),
            ("-object iommufd,id=iommufd0", "VFIO devices"),
            ("-netdev tap,id=network-0,fds=9", "network devices"),
            ("-incoming defer", "VM templates"),
            ("-monitor unix:path=debug-monitor.sock", "second monitor"),
            ("-object sev-snp-guest,id=snp", "confidential guests"),
            (r#"-object {"qom-type":"tdx-guest"}"#, "confidential guests"),
            ("-object memory-backend-file,id=ram,mem-path=/etc", "/etc is not a regular file"),
            ("-add-fd fd=999999,set=1", "fd=999999 is not an open descriptor"),
        ] {
            let error = prepare(args).unwrap_err().to_string();
            assert!(error.contains(expected), "{args}: {error}");
        }
    }

    #[test]
    fn ignores_kernel_parameters() {
        let command_line = prepare("-nographic -append a,fd=999999,mem-path=/etc/passwd -sandbox off").unwrap();
        assert_eq!(command_line.args, ["-nographic", "-append", "a,fd=999999,mem-path=/etc/passwd"]);
        assert!(command_line.files.is_empty());
    }
}
