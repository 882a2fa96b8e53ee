//! Resource limits. See getrlimit(2).

use nova_proto::container::UlimitName;
use rustix::process::{Resource, getrlimit};

/// Returns this process's hard limit, which bounds that of a container on the same kernel.
pub fn hard_limit(name: UlimitName) -> u64 {
    let resource = match name {
        UlimitName::As => Resource::As,
        UlimitName::Core => Resource::Core,
        UlimitName::Cpu => Resource::Cpu,
        UlimitName::Data => Resource::Data,
        UlimitName::Fsize => Resource::Fsize,
        UlimitName::Locks => Resource::Locks,
        UlimitName::Memlock => Resource::Memlock,
        UlimitName::Msgqueue => Resource::Msgqueue,
        UlimitName::Nice => Resource::Nice,
        UlimitName::Nofile => Resource::Nofile,
        UlimitName::Nproc => Resource::Nproc,
        UlimitName::Rss => Resource::Rss,
        UlimitName::Rtprio => Resource::Rtprio,
        UlimitName::Rttime => Resource::Rttime,
        UlimitName::Sigpending => Resource::Sigpending,
        UlimitName::Stack => Resource::Stack,
    };
    getrlimit(resource).maximum.unwrap_or(u64::MAX)
}
