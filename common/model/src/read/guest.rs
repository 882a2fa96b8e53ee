//! Parses an endpoint's `backend` and `guest` sections.

use std::collections::{BTreeMap, BTreeSet};

use nova_proto::uds::SocketFile;

use crate::env::check_variable;
use crate::port::parse_socket_file;
use crate::yaml::{Map, Reader};
use crate::{Backend, Launch};

pub(super) fn backend(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<Backend> {
    let node = map.get("backend")?;
    let map = reader.map(node, "backend", &["vsock_cid", "hybrid", "uds"])?;
    let read_u32 = |reader: &mut Reader<'_>, node, name: &str| {
        u32::try_from(reader.number(node, name, 0..=u64::from(u32::MAX))?).ok()
    };
    match (map.get("vsock_cid"), map.get("hybrid"), map.get("uds")) {
        (Some(node), None, None) => {
            let backend = Backend::vsock(read_u32(reader, node, "vsock_cid")?);
            backend.map_err(|message| reader.fail(node.position, message, "use the CID of the guest")).ok()
        }
        (None, None, Some(node)) => {
            let map = reader.map(node, "uds", &["file"])?;
            let file = reader.require(&map, "file", "app.sock")?;
            let file =
                reader.parse_with(file, "file", "use the name of a socket file, without a path", SocketFile::new);
            Some(Backend::Uds { file: file? })
        }
        (None, Some(node), None) => {
            let map = reader.map(node, "hybrid", &["file", "half_close", "vmm_uid", "vmm_gid"])?;
            let file = reader.require(&map, "file", "v.sock").and_then(|node| {
                reader.parse_with(node, "file", "use the name of a socket file, without a path", parse_socket_file)
            });
            let half_close = map.get("half_close").and_then(|node| reader.flag(node, "half_close")).unwrap_or(false);
            let vmm_uid = map.get("vmm_uid").and_then(|node| read_u32(reader, node, "vmm_uid"));
            // The group is only used by the agent that creates the directory. The supervisor checks
            // the UID.
            let _vmm_gid = map.get("vmm_gid").and_then(|node| read_u32(reader, node, "vmm_gid"));
            Some(Backend::Hybrid { file: file?, vmm_uid, half_close })
        }
        _ => {
            reader.fail(map.position, "backend must have exactly one kind", "specify one of vsock_cid, hybrid, uds");
            None
        }
    }
}

/// Reads the launch parameters. `credentials` lists the credentials that the pod may use, if known.
pub(super) fn launch(reader: &mut Reader<'_>, map: &Map<'_>, credentials: Option<&BTreeSet<String>>) -> Option<Launch> {
    let node = map.get("guest")?;
    let keys = ["image", "command", "memory_mib", "env", "runtime_class", "identity_front"];
    let map = reader.map(node, "guest", &keys)?;
    let is_container = check_runtime(reader, &map);
    let image = map.get("image").and_then(|node| reader.text(node, "image", 256)).map(str::to_owned);
    let mut command = Vec::new();
    if let Some(list) = map.get("command") {
        for item in reader.list(list, "command", 256) {
            command.extend(reader.text(item, "the argument", 4096).map(str::to_owned));
        }
    }
    let memory = map.get("memory_mib").and_then(|node| reader.number(node, "memory_mib", 64..=1_048_576));
    let mut env = BTreeMap::new();
    if let Some(map) = map.get("env").and_then(|node| reader.any_map(node, "env")) {
        for (name, position, value) in map.iter() {
            if let Some(text) = reader.text(value, "the variable", 4096) {
                if let Some(diagnostic) = check_variable(name, text, credentials) {
                    reader.fail(position, diagnostic.message, diagnostic.remedy);
                }
                env.insert(name.to_owned(), text.to_owned());
            }
        }
    }
    let memory_mib = memory.and_then(|value| u32::try_from(value).ok()).unwrap_or(256);
    Some(Launch { image, command, memory_mib, env, is_container })
}

/// Validates `runtime_class`, and returns whether the app is an externally managed container.
///
/// A spec format shared by several runtimes names the intended one. A spec for another runtime must
/// not start here, and ours must not start elsewhere, where the guest would get a network without
/// any policy.
fn check_runtime(reader: &mut Reader<'_>, map: &Map<'_>) -> bool {
    let classes = [("nova-runtime", false), ("container", true)];
    let is_container = map.get("runtime_class").and_then(|node| reader.choice(node, "runtime_class", &classes));
    if let Some(node) = map.get("identity_front")
        && reader.flag(node, "identity_front") == Some(true)
    {
        let remedy = "remove it: the supervisor terminates TLS for the workload and enforces the policy";
        reader.fail(node.position, "identity_front is incompatible with nova-runtime", remedy);
    }
    is_container.unwrap_or(false)
}
