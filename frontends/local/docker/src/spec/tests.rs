use super::*;

fn parse(body: &Value) -> Result<ContainerRequest> {
    ContainerRequest::parse(body.to_string().as_bytes())
}

#[test]
fn copies_no_host_variable() {
    let request = parse(&json!({"Env": ["PATH", "A=1=2"]})).unwrap();
    assert_eq!(json!(request.workload.guest.env), json!({"A": "1=2"}));
}

#[test]
fn ignores_zero_values() {
    let host = json!({"Memory": 0, "PidsLimit": -1, "Devices": [], "KernelMemory": 0, "MemorySwappiness": -1});
    let request = parse(&json!({"HostConfig": host, "User": "", "Cmd": null})).unwrap();

    assert!(request.workload.guest == GuestSpec::default());
    assert!(request.warnings.is_empty());
}

#[test]
fn refuses_unenforced_settings() {
    for host in [
        json!({"Privileged": true}),
        json!({"NetworkMode": "host"}),
        json!({"PidMode": "container:other"}),
        json!({"Devices": [{"PathOnHost": "/dev/kvm"}]}),
        json!({"Binds": ["/var/run/docker.sock:/s"]}),
        json!({"Binds": ["~:/home"]}),
        json!({"PortBindings": {"53/sctp": [{}]}}),
        json!({"MaskedPaths": ["/etc"]}),
        json!({"Runtime": "runsc"}),
        json!({"SecurityOpt": ["seccomp={}"]}),
        json!({"readonlyrootfs": true}),
        json!({"Mounts": [{"Type": "bind", "Source": "/a", "Target": "/a", "Readonly": true}]}),
        json!({"Mounts": [{"Type": "volume", "Target": "/a", "VolumeOptions": {"DriverConfig": {"Options": {"o": "bind"}}}}]}),
    ] {
        assert!(parse(&json!({"hostConfig": host})).is_err(), "{host}");
    }
}

#[test]
fn skips_udp_ports() {
    let request = parse(&json!({"HostConfig": {"PortBindings": {"53/udp": [{}], "80/tcp": [{}]}}})).unwrap();

    assert!(request.workload.published.iter().map(|port| port.target).eq([80]));
    assert!(request.warnings[0].contains("53/udp"));
}

#[test]
fn reads_networks_in_any_case() {
    let request = parse(&json!({"networkingConfig": {"endpointsConfig": {"inner": {}}}})).unwrap();
    assert!(request.endpoints.keys().eq(["inner"]));
}

#[test]
fn rejects_unknown_nova_label() {
    assert!(parse(&json!({"Labels": {"Nova.allow": ""}})).is_err());
    assert!(parse(&json!({"Labels": {"nova.alow": ""}})).is_err());
    assert!(parse(&json!({"Labels": {"nova.secret": "A@example.com,file=/etc/passwd"}})).is_err());
}
