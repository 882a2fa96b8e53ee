//! Fuzzes the Docker API's request to create a container. It must not set anything that only the ceiling may.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_docker_api::ContainerRequest;

fuzz_target!(|data: &[u8]| {
    let Ok(ContainerRequest { workload, .. }) = ContainerRequest::parse(data) else { return };
    let guest = &workload.guest;

    assert!(workload.grants.is_empty() && workload.secrets.is_empty());
    assert!(guest.runtime.is_none() && !guest.options.nested && guest.options.pids_limit != Some(0));
    assert!(guest.mounts.iter().filter_map(|mount| mount.host_path.as_ref()).all(|path| path.starts_with('/')));
});
