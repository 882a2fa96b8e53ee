//! Checks of the host: programs, the guest kernel, kernel features and resources.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use landlock::{ABI, Access, AccessFs, CompatLevel, Compatible, Ruleset, RulesetAttr};
use nix::sys::statvfs::statvfs;
use nix::unistd::{User, geteuid};
use nova_distro::PackageManager;
use nova_local::host::apparmor::Restriction;
use nova_local::host::file_limit::FileLimit;
use nova_local::host::{self, file_system};
use nova_local::network::NetworkSettings;
use nova_local::pid_file;

use super::Scope::{self, All, Container, Microvm, Optional};
use super::{Check, Outcome, problem};

const INSTALL: &str = "reinstall nova's package or tarball, or run `cargo xtask install`";
/// The exit code of ld.so(8) when a shared library is missing.
const MISSING_LIBRARY_CODE: i32 = 127;
/// Free space below which a typical image no longer fits, in bytes.
const MIN_FREE_SPACE: u64 = 2 << 30;
/// virtiofsd keeps a descriptor for each file that a guest has seen, and `node_modules` can have this many.
const MIN_OPEN_FILES: u64 = 65_536;
/// Programs that must be beside the `nova` executable.
const OWN_PROGRAMS: [&str; 6] =
    ["nova-agent", "nova-supervisor", "nova-syscall-supervisor", "nova-init", "nova-relay", "nova-shim"];

/// Settings that disable unprivileged user namespaces: the sysctl, its value that does so, and one that does not.
const USERNS_SYSCTLS: [(&str, &str, &str); 2] =
    [("kernel.unprivileged_userns_clone", "0", "1"), ("user.max_user_namespaces", "0", "10000")];

/// A third-party program.
struct Program {
    name: &'static str,
    /// The arguments that print its version, separated by spaces.
    flag: &'static str,
    /// The oldest major and minor version that works.
    min_version: [u32; 2],
    /// Its Debian package, unless `cargo xtask install` builds it.
    package: Option<&'static str>,
    scope: Scope,
}

const PROGRAMS: [Program; 8] = [
    // crun 1.21 first creates its state directory, which fails for a user without `XDG_RUNTIME_DIR`.
    Program::packaged("crun", "--root=/ --version", [1, 8], "crun", All),
    // For `-tar` and the ownership of the root directory.
    Program::packaged("mksquashfs", "-version", [4, 5], "squashfs-tools", All),
    // For `--map-auto`.
    Program::packaged("unshare", "--version", [2, 38], "util-linux", Optional),
    Program::packaged(host::QEMU, "--version", [7, 2], nova_distro::QEMU_PACKAGE, Microvm),
    Program::packaged("mkfs.ext4", "-V", [0, 0], "e2fsprogs", Microvm),
    Program::packaged("xz", "--version", [0, 0], "xz-utils", Microvm),
    Program { name: "vhost-device-vsock", flag: "--version", min_version: [0, 3], package: None, scope: Microvm },
    // For `--translate-uid`. Only shared directories need it.
    Program { name: "virtiofsd", flag: "--version", min_version: [1, 13], package: None, scope: Optional },
];

pub(super) fn check(home: &Path) -> Vec<Check> {
    let mut checks = vec![Check::new("nova programs", All, own_programs())];
    checks.extend(PROGRAMS.iter().map(|program| Check::new(program.name, program.scope, program.check())));
    checks.push(Check::new("guest kernel", Microvm, guest_kernel()));

    let namespaces = namespaces();
    let has_namespaces = namespaces.is_ok();
    checks.push(Check::new("namespaces", All, namespaces));

    // Without namespaces, subordinate IDs cannot be tested.
    if has_namespaces && !geteuid().is_root() {
        checks.push(Check::new("subordinate IDs", Container, subordinate_ids()));
    }

    checks.push(Check::new("/dev/net/tun", Container, tun()));
    checks.push(Check::new("Landlock", Optional, landlock()));
    checks.push(Check::new("DNS servers", Optional, dns_servers()));
    checks.push(Check::new("proxy", All, proxy()));
    checks.push(Check::new("open files", Optional, open_files(home)));
    checks.push(Check::new("file system", All, state_file_system(home)));
    checks.push(Check::new("disk space", Optional, disk_space(home)));
    checks
}

impl Program {
    const fn packaged(
        name: &'static str,
        flag: &'static str,
        min_version: [u32; 2],
        package: &'static str,
        scope: Scope,
    ) -> Self {
        Self { name, flag, min_version, package: Some(package), scope }
    }

    fn check(&self) -> Outcome {
        let fix = self.package.map_or(INSTALL.to_owned(), install_package);
        let Some(path) = host::find(self.name) else { return problem("not installed", fix) };

        let output = match Command::new(&path).args(self.flag.split(' ')).stdin(Stdio::null()).output() {
            Ok(output) => output,
            Err(error) => return problem(format!("{} does not run: {error}", path.display()), fix),
        };

        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr.lines().next().unwrap_or("it printed no version");
        if output.status.code() == Some(MISSING_LIBRARY_CODE) {
            return problem(reason, "install the package that provides the missing file");
        }

        let Some(version) = version(&output) else {
            return problem(format!("{} does not run: {reason}", path.display()), fix);
        };

        if version.split('.').map_while(|number| number.parse::<u32>().ok()).lt(self.min_version) {
            let [major, minor] = self.min_version;
            return problem(format!("{} has version {version}, older than {major}.{minor}", path.display()), fix);
        }

        Ok(version)
    }
}

/// Returns the first word in the program's output that looks like a version number.
fn version(output: &Output) -> Option<String> {
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    let is_version = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit()) && word.contains('.');
    text.split_whitespace().map(|word| word.trim_start_matches('v')).find(is_version).map(str::to_owned)
}

fn own_programs() -> Outcome {
    let dir = host::install_dir().unwrap_or_default();
    let missing: Vec<_> = OWN_PROGRAMS.into_iter().filter(|program| !dir.join(program).is_file()).collect();
    if !missing.is_empty() {
        return problem(format!("{} lacks {}", dir.display(), missing.join(", ")), INSTALL);
    }
    Ok(dir.display().to_string())
}

fn guest_kernel() -> Outcome {
    let kernel = match host::kernel() {
        Ok(kernel) => kernel,
        Err(error) if std::env::var_os(host::KERNEL_VARIABLE).is_some() => {
            return problem(error.to_string(), format!("unset {}", host::KERNEL_VARIABLE));
        }
        Err(_) => return problem("not installed", INSTALL),
    };
    match File::open(&kernel.image) {
        Ok(_) => Ok(kernel.modules.file_name().unwrap_or_default().display().to_string()),
        Err(error) => problem(format!("cannot read {}: {error}", kernel.image.display()), INSTALL),
    }
}

fn namespaces() -> Outcome {
    if can_create_namespaces() {
        let mode = if geteuid().is_root() { "as root" } else { "rootless" };
        return Ok(mode.to_owned());
    }

    let value =
        |name: &str| fs::read_to_string(Path::new("/proc/sys").join(name.replace('.', "/"))).unwrap_or_default();
    match USERNS_SYSCTLS.iter().find(|(name, off, _)| !geteuid().is_root() && value(name).trim() == *off) {
        Some((name, _, on)) => problem(
            "user namespaces are restricted. Run nova as root, or allow them for all users (to keep the setting, add \
             it to /etc/sysctl.d)",
            sudo(&format!("sysctl {name}={on}")),
        ),
        None => match Restriction::find(&host::install_dir().unwrap_or_default()) {
            Some(restriction) => problem(restriction.cause, restriction.remedy),
            None => {
                problem("failed to create namespaces with unshare", "run nova on the host or in a privileged container")
            }
        },
    }
}

fn can_create_namespaces() -> bool {
    let Ok(unshare) = host::require("unshare") else { return false };
    let Ok(mut command) = host::as_root(unshare) else { return false };
    host::succeeds(command.args(["--mount", "--net", "--pid", "--fork", "true"]))
}

fn subordinate_ids() -> Outcome {
    let Err(error) = host::check_subordinate_ids() else {
        return Ok("mapped by newuidmap".to_owned());
    };
    if host::find("newuidmap").is_none() {
        return problem("newuidmap is not installed", install_package("uidmap"));
    }

    let files = ["/etc/subuid", "/etc/subgid"].map(|path| fs::read_to_string(path).unwrap_or_default());
    if files.iter().all(|ranges| lists_current_user(ranges)) {
        return problem(
            format!("failed to map this user's IDs: {error:#}"),
            "newuidmap and newgidmap must be able to gain privileges: run nova from a login shell, or reinstall them",
        );
    }

    let first = first_free_id(&files.join("\n"));
    let range = format!("{first}-{}", first + 65_535);
    problem("this user has none in /etc/subuid and /etc/subgid", sudo(&format!("usermod -v {range} -w {range} $USER")))
}

/// Returns whether one of the ranges in subuid(5) format belongs to this user, by name or by ID.
fn lists_current_user(ranges: &str) -> bool {
    let uid = geteuid();
    let name = User::from_uid(uid).ok().flatten().map(|user| user.name);

    let mut owners = ranges.lines().filter_map(|line| line.split(':').next());
    owners.any(|owner| owner == uid.to_string() || Some(owner) == name.as_deref())
}

/// Returns the first ID above all ranges in subuid(5) format. An overlap would share files between two users.
fn first_free_id(ranges: &str) -> u64 {
    let end = |line: &str| line.split(':').skip(1).map(|number| number.parse::<u32>().ok().map(u64::from)).sum();
    ranges.lines().filter_map::<u64, _>(end).fold(100_000, u64::max)
}

fn tun() -> Outcome {
    match open_device("/dev/net/tun") {
        Ok(()) => Ok("accessible".to_owned()),
        Err(ErrorKind::PermissionDenied) => problem("permission denied", sudo("chmod 666 /dev/net/tun")),
        Err(_) => problem("not available", sudo("modprobe tun")),
    }
}

fn landlock() -> Outcome {
    let ruleset = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    match ruleset.handle_access(AccessFs::from_all(ABI::V1)) {
        Ok(_) => Ok("confines the supervisors".to_owned()),
        Err(_) => problem(
            "not available, so the supervisors' file access is not confined",
            "boot Linux 5.13 or later with landlock in the lsm= list",
        ),
    }
}

fn dns_servers() -> Outcome {
    let servers =
        nova_daemon::net::resolv_conf::name_servers(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    if servers.is_empty() {
        return problem("only the names in /etc/hosts resolve", "add a nameserver line to /etc/resolv.conf");
    }
    Ok(servers.iter().map(|server| server.ip().to_string()).collect::<Vec<_>>().join(", "))
}

fn state_file_system(dir: &Path) -> Outcome {
    match file_system::check(dir) {
        Ok(()) => Ok("can hold nova's state".to_owned()),
        Err(error) => problem(error.to_string(), file_system::REMEDY),
    }
}

fn disk_space(dir: &Path) -> Outcome {
    // The directory is created on first use.
    let stat = dir.ancestors().find_map(|dir| statvfs(dir).ok());
    let free = stat.map_or(0, |stat| stat.blocks_available() * stat.fragment_size());
    if free < MIN_FREE_SPACE {
        return problem(format!("{} MiB free in {}", free >> 20, dir.display()), "nova images; nova rmi IMAGE");
    }
    Ok(format!("{} GiB free in {}", free >> 30, dir.display()))
}

fn open_device(path: &str) -> Result<(), ErrorKind> {
    File::options().read(true).write(true).open(path).map(drop).map_err(|error| error.kind())
}

/// Returns how to install this distribution's equivalent of a Debian package.
fn install_package(debian_name: &str) -> String {
    if let Some(manager) = PackageManager::detect()
        && let Some(package) = manager.package_name(debian_name)
    {
        return sudo(&manager.install_command(&[package]));
    }

    format!("install the equivalent of the Debian package {debian_name}")
}

fn sudo(command: &str) -> String {
    if geteuid().is_root() { command.to_owned() } else { format!("sudo {command}") }
}

fn open_files(home: &Path) -> Outcome {
    let of_node = pid_file::read(home).and_then(FileLimit::of_process);
    let limit = of_node.unwrap_or_else(FileLimit::current).get();
    if limit >= MIN_OPEN_FILES {
        return Ok(limit.to_string());
    }

    problem(
        format!("the hard limit is {limit} descriptors, so a microVM may not see all files of a large share"),
        "set `nofile` to 524288 in /etc/security/limits.conf, log in again, and run `nova node stop`",
    )
}

fn proxy() -> Outcome {
    match NetworkSettings::from_env() {
        Ok(settings) => Ok(settings.proxy.map_or("none".to_owned(), |proxy| proxy.to_string())),
        Err(error) => problem(format!("{error:#}"), "correct or unset https_proxy and HTTPS_PROXY"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposes_unused_subordinate_ids() {
        assert_eq!(first_free_id(""), 100_000);
        assert_eq!(first_free_id("b:165536:65536\n# comment\na:100000:65536\n"), 231_072);
    }
}
