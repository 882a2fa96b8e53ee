//! External tools used by the demo, tests and benchmarks. To add one, add a row to [`TOOLS`].

pub(crate) mod apt;
pub(crate) mod cache;
pub(crate) mod kernel;
pub(crate) mod llvm;
mod packages;
pub(crate) mod pinned;
mod spire;
pub(crate) mod system;

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

use self::Tool::{Cached, GoClients, Kernel, Library, NodePackages, Package, Packages};
use self::ToolSet::{
    Agents, Arm64, Bench, Build, BundleServer, Cluster, Collector, Dist, Images, Installation, Interop, Kubernetes,
    Kvm, Lab, LocalDemo, Memcheck, Microvm, Namespaces, Nova, Registry, Spire, Switch, Systemd, TokenServers,
};
use self::packages::PackageSet;
use self::pinned::Pinned;
use crate::arch::Arch;
use crate::{paths, report};

/// A set of tools that are used together.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ToolSet {
    /// Libraries that nova's own programs link
    Build,
    /// util-linux and iproute2
    Namespaces,
    /// Programs that the lab and the examples call
    Lab,
    /// QEMU and a guest kernel
    Microvm,
    /// Programs that `nova` runs, besides QEMU
    Nova,
    /// The servers that `demo local` puts into images
    LocalDemo,
    /// A container registry, image tools, and the servers in test images
    Registry,
    /// Builders of the images in the compatibility table
    Images,
    /// Proxies that the benchmarks compare against
    Bench,
    /// The server for policy bundles
    BundleServer,
    /// Third-party clients and servers, OPA and Vault
    Interop,
    /// The SPIRE server and agent
    Spire,
    /// Keycloak, MinIO and boto3
    TokenServers,
    /// A Kubernetes node, kubectl and helm
    Kubernetes,
    /// The rest of a Kubernetes cluster, and the tools that build its images
    Cluster,
    /// The OpenTelemetry Collector
    Collector,
    /// Valgrind
    Memcheck,
    /// Open vSwitch
    Switch,
    /// Builders of the release files
    Dist,
    /// Programs that set up an installation, and build its example node agent
    Installation,
    /// A container with systemd, for testing the Debian package
    Systemd,
    /// An emulated host with KVM
    Kvm,
    /// An emulated arm64 host
    Arm64,
    /// Coding agents and the MCP SDKs
    Agents,
}

/// An external tool, classified by how it is installed.
pub(crate) enum Tool {
    /// A program name or absolute path, and the Debian package that provides it.
    Package(&'static str, &'static str),
    /// A file in the C compiler's library path, and the Debian package that provides it.
    Library(&'static str, &'static str),
    /// Debian's cloud kernel, unpacked into the cache.
    Kernel,
    /// The container runtime and etcd, unpacked into the cache.
    NodePackages,
    Cached(&'static Pinned),
    /// npm, PyPI or conda-forge packages in the cache.
    Packages(&'static PackageSet),
    /// The test clients in `tests/clients/go`.
    GoClients,
}

pub(crate) const TOOLS: &[(&[ToolSet], Tool)] = &[
    // The guest programs are static.
    (&[Build, Lab, Nova], Library("libc.a", "libc6-dev")),
    (&[Lab, Microvm, TokenServers], Package("curl", "curl")),
    (&[Namespaces], Package("ip", "iproute2")),
    (&[Interop, Microvm, Switch], Package("ping", "iputils-ping")),
    (&[Lab, Kvm], Package("openssl", "openssl")),
    (&[Namespaces], Package("setpriv", "util-linux")),
    (&[Lab], Package("/usr/bin/python3", "python3")),
    (&[Microvm], Package(Arch::HOST.qemu(), nova_distro::QEMU_PACKAGE)),
    (&[Interop, Microvm, Registry], Package("busybox", "busybox-static")),
    (&[Bench], Package("haproxy", "haproxy")),
    (&[Bench], Cached(&pinned::ENVOY)),
    (&[Agents, Bench, Interop, TokenServers], Package("pip3", "python3-pip")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/requests/api.py", "python3-requests")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/jsonschema/validators.py", "python3-jsonschema")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/authlib/consts.py", "python3-authlib")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/flask/app.py", "python3-flask")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/socks.py", "python3-socks")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/httpx/_api.py", "python3-httpx")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/h2/config.py", "python3-h2")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/aiohttp/client.py", "python3-aiohttp")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/gunicorn/config.py", "python3-gunicorn")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/grpc/__init__.py", "python3-grpcio")),
    (&[Arm64, Interop, Kvm], Package("faketime", "faketime")),
    (&[Interop], Package("strace", "strace")),
    (&[Interop], Package("ntpdig", "ntpsec-ntpdig")),
    (&[Interop], Package("dig", "bind9-dnsutils")),
    (&[Interop], Package("/usr/lib/python3/dist-packages/statsd/__init__.py", "python3-statsd")),
    (&[Namespaces], Package("sysctl", "procps")),
    (&[Bench, BundleServer, LocalDemo, Interop, Registry], Package("nginx", "nginx")),
    (&[Interop], Package("apache2", "apache2-bin")),
    // `redis-server` is the same binary as `redis-check-rdb`.
    (&[LocalDemo, Interop, Registry], Package("redis-check-rdb", "redis-tools")),
    (&[Interop], Package("pg_ctlcluster", "postgresql")),
    (&[Agents, Interop], Package("node", "nodejs")),
    (&[Agents, Interop], Package("npm", "npm")),
    (&[Images, Interop, Nova], Package("git", "git")),
    // The JDK is needed because the Java clients run from source.
    (&[Images, Interop, TokenServers], Package("javac", "default-jdk-headless")),
    (&[Memcheck], Package("valgrind", "valgrind")),
    (&[Switch], Package("ovs-vswitchd", "openvswitch-switch")),
    (&[Switch], Package("ethtool", "ethtool")),
    (&[Microvm, Nova], Package("crun", "crun")),
    (&[Registry], Package("bwrap", "bubblewrap")),
    (&[Registry], Package("bindfs", "bindfs")),
    (&[Nova], Package("mksquashfs", "squashfs-tools")),
    (&[Arm64, Nova], Package("mkfs.ext4", "e2fsprogs")),
    (&[Nova], Package("newuidmap", "uidmap")),
    // virtiofsd links these two libraries.
    (&[Nova], Library("libseccomp.so", "libseccomp-dev")),
    (&[Nova], Library("libcap-ng.so", "libcap-ng-dev")),
    (&[Nova], Cached(&pinned::VIRTIOFSD)),
    (&[Nova], Package("help2man", "help2man")),
    (&[Registry], Package("docker-registry", "docker-registry")),
    (&[Registry], Package("tmux", "tmux")),
    (&[Registry], Package("skopeo", "skopeo")),
    (&[Registry], Package("/usr/lib/python3/dist-packages/statsd/__init__.py", "python3-statsd")),
    (&[Registry], Package("/usr/lib/python3/dist-packages/ntplib.py", "python3-ntplib")),
    (&[Registry], Package("umoci", "umoci")),
    (&[Registry], Package("buildah", "buildah")),
    (&[Images], Package("podman", "podman")),
    (&[Arm64, Images, Kvm, Systemd], Package("mmdebstrap", "mmdebstrap")),
    (&[Kvm], Package("ssh", "openssh-client")),
    (&[Arm64], Package(Arch::Aarch64.qemu(), "qemu-system-arm")),
    (&[Arm64], Package("depmod", "kmod")),
    (&[Microvm], Kernel),
    // These verify and unpack the guest kernel.
    (&[Interop, Microvm], Package("gpgv", "gpgv")),
    (&[Interop, Microvm], Package("xz", "xz-utils")),
    (&[Interop], Package("gpg", "gpg")),
    (&[Interop], Package("gpg-agent", "gpg-agent")),
    (&[Microvm], Cached(&pinned::VHOST)),
    (&[Interop], Cached(&pinned::VAULT)),
    (&[Interop], Cached(&pinned::OPA)),
    (&[Collector, Interop], Package("jq", "jq")),
    (&[Collector], Cached(&pinned::OTELCOL)),
    (&[Interop], Cached(&pinned::PROMETHEUS)),
    (&[Interop], Cached(&pinned::H2SPEC)),
    (&[Interop], Cached(&pinned::GRPCURL)),
    (&[Interop], Cached(&pinned::CSI_SANITY)),
    // The example node agent has the same dependencies.
    (&[Installation, Interop], GoClients),
    (&[Spire], Cached(&pinned::SPIRE)),
    (&[TokenServers], Cached(&pinned::KEYCLOAK)),
    (&[TokenServers], Cached(&pinned::MINIO)),
    (&[TokenServers], Packages(&packages::BOTO3)),
    (&[Kubernetes], NodePackages),
    (&[Kubernetes], Cached(&pinned::KUBERNETES)),
    (&[Kubernetes], Cached(&pinned::KUBECTL)),
    (&[Dist, Kubernetes], Cached(&pinned::HELM)),
    (&[Cluster], Cached(&pinned::CONTAINERD)),
    (&[Cluster], Cached(&pinned::COREDNS)),
    (&[Cluster], Cached(&pinned::TRAEFIK)),
    (&[Cluster], Package("iptables", "iptables")),
    (&[Arm64, Cluster, Dist, Installation, Kvm], Package("strip", "binutils")),
    (&[Installation], Package("protoc", "protobuf-compiler")),
    (&[Installation], Package("systemd-sysusers", "systemd")),
    (&[Dist], Package("dpkg-shlibdeps", "dpkg-dev")),
    (&[Dist], Cached(&pinned::DEB)),
    (&[Dist], Cached(&pinned::SYFT)),
    (&[Systemd], Package("systemd-nspawn", "systemd-container")),
    (&[Systemd], Package("/usr/share/doc/python3-seccomp/copyright", "python3-seccomp")),
    (&[Agents], Packages(&packages::MCP_PYTHON)),
    (&[Agents], Packages(&packages::MCP_TYPESCRIPT)),
    (&[Agents], Packages(&packages::CODEX)),
    (&[Agents], Packages(&packages::AIDER)),
    (&[Registry], Packages(&packages::GIT)),
    (&[Interop], Packages(&packages::NODEJS)),
];

impl Tool {
    /// Returns the name shown to users.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Package(_, package) | Library(_, package) => system::package_name(package),
            Kernel => "the guest kernel",
            NodePackages => "containerd",
            Cached(tool) => tool.name,
            Packages(set) => set.name,
            GoClients => "nova-clients",
        }
    }

    /// Returns the name of its Debian package, if the host's package manager installs it.
    pub(crate) fn package(&self) -> Option<&'static str> {
        match self {
            Package(_, package) | Library(_, package) => Some(package),
            _ => None,
        }
    }

    /// Returns the tool's path if it is installed.
    pub(crate) fn find(&self) -> Option<PathBuf> {
        match self {
            Package(program, _) => paths::find(program),
            Library(file, _) => find_library(file),
            Kernel => kernel::find(Arch::HOST).map(|kernel| kernel.image),
            NodePackages => apt::node_dir(),
            Cached(tool) => tool.find(),
            Packages(set) => set.find(),
            GoClients => Some(paths::work_dir("bin").ok()?.join(self.name())).filter(|path| path.is_file()),
        }
    }

    /// Installs the tool if necessary. System packages are installed in one batch by [`system::install`] instead.
    pub(crate) fn install(&self) -> anyhow::Result<()> {
        match self {
            Package(..) | Library(..) => Ok(()),
            Kernel => kernel::install(Arch::HOST).map(drop),
            NodePackages if apt::node_dir().is_some() => Ok(()),
            NodePackages => apt::unpack_node(),
            Cached(tool) => tool.install().map(drop),
            Packages(set) => set.install(),
            // Always rebuilt, because the sources may have changed. Go's build cache makes that cheap.
            GoClients => {
                let mut build = paths::go("build").context(self.name())?;
                build.arg("-o").arg(paths::work_dir("bin")?.join(self.name()));
                report::command("building the Go clients", build.current_dir(paths::root().join("tests/clients/go")))
                    .map(drop)
            }
        }
    }
}

fn find_library(file: &str) -> Option<PathBuf> {
    let output = report::quiet(Command::new("cc").arg(format!("-print-file-name={file}"))).ok()?;
    // The compiler prints the name unchanged if it finds no such file.
    Some(PathBuf::from(output.trim())).filter(|path| path.is_absolute())
}

#[cfg(test)]
mod tests {
    use nova_distro::PackageManager;

    use super::*;

    #[test]
    fn first_commands_are_portable() {
        // The tools of `install`, `demo` and the default tier of `test`.
        let sets = [Build, LocalDemo, Lab, Microvm, Namespaces, Nova];

        for (_, tool) in TOOLS.iter().filter(|(needs, _)| needs.iter().any(|set| sets.contains(set))) {
            let is_portable = match tool {
                Package(_, name) | Library(_, name) => PackageManager::Dnf.package_name(name).is_some(),
                Kernel => true,
                Cached(tool) => pinned::BUNDLED.iter().any(|bundled| bundled.name == tool.name),
                NodePackages | Packages(_) | GoClients => false,
            };
            assert!(is_portable, "{} needs Debian, Go or micromamba", tool.name());
        }
    }
}
