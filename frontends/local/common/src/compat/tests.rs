use nova_proto::container::TmpfsOptions;

use super::*;

#[test]
fn publishes_on_loopback_by_default() {
    for (text, expected) in [
        ("80", "127.0.0.1:0>80"),
        ("8080:80/tcp", "127.0.0.1:8080>80"),
        ("0.0.0.0:8080-8090:80", "0.0.0.0:8080>80"),
        ("[::1]::80-81", "[::1]:0>80 [::1]:0>81"),
        ("65534-65535:80-81", "127.0.0.1:65534>80 127.0.0.1:65535>81"),
    ] {
        let ports = parse_published(text).unwrap();
        let ports: Vec<_> = ports.iter().map(|port| format!("{}>{}", port.listen, port.target)).collect();
        assert_eq!(ports.join(" "), expected);
    }

    for text in ["", "0", "host:80:80", "65535:80-81", "90-80", "1-257", "70000:80", "80/sctp"] {
        assert!(matches!(parse_published(text), Err(SettingError::Invalid(_))), "{text}");
    }
    assert!(is_udp("1-9999:1-9999/UDP"));
}

#[test]
fn exposes_lowest_ports_of_image() {
    let declared: Vec<_> = (1..=300).rev().map(|port| format!("{port}/tcp")).collect();
    let mut workload = WorkloadSpec { exposed: parse_exposed("300").unwrap(), ..WorkloadSpec::default() };
    workload.published = parse_published("80").unwrap();

    for _ in 0..2 {
        let notes = expose_declared(&mut workload, declared.iter().map(String::as_str));
        assert!(notes[0].contains("from 255 up"), "{notes:?}");
        check(&workload).unwrap();
    }
}

#[test]
fn distinguishes_paths_from_volumes() {
    let source = |text| parse_volume(text).map(|mount| (mount.host_path, mount.volume, mount.read_only));
    assert_eq!(source(".:/src:cached"), Ok((Some(".".into()), None, false)));
    assert_eq!(source("a/b:/src:z,ro"), Ok((Some("a/b".into()), None, true)));
    assert_eq!(source("data:/data:rw"), Ok((None, Some("data".into()), false)));
    assert_eq!(source("/data"), Ok((None, Some(String::new()), false)));

    for text in [":/data", "data:relative", "data", ".:/src:noexec", ".:/src:ro,rw"] {
        assert!(source(text).is_err(), "{text}");
    }
}

#[test]
fn parses_mount_options() {
    let tmpfs = TmpfsOptions { size: Some(1024), mode: Some(0o700), ..TmpfsOptions::default() };
    assert_eq!(parse_tmpfs("/t:exec,noexec,size=1k,mode=700").unwrap().tmpfs, tmpfs);
    assert_eq!(parse_mount("type=tmpfs,dst=/t,tmpfs-size=1k,tmpfs-mode=700").unwrap().tmpfs, tmpfs);
    assert_eq!(parse_mount("src=a,dst=/a,ro,volume-nocopy").unwrap(), parse_volume("a:/a:ro,nocopy").unwrap());
    assert!(parse_tmpfs("/t:mode=9").is_err() && parse_mount("type=bind,dst=/a").is_err());
}

#[test]
fn refuses_host_access() {
    for (text, refusal) in [
        ("/var/run/docker.sock:/s:ro", Refusal::DockerSocket),
        ("./engine:/var/run/docker.sock", Refusal::DockerSocket),
        ("/dev/dri:/dev/dri", Refusal::Devices),
        ("/proc:/host/proc:ro", Refusal::KernelFiles),
    ] {
        assert_eq!(parse_volume(text), Err(refusal.into()));
    }

    for text in ["vm.max_map_count=1", "kernel.core_pattern=x", "net.ipv4.tcp_/../../vm/x=1"] {
        assert_eq!(parse_sysctl(text), Err(Refusal::Sysctl.into()));
    }
}

#[test]
fn classifies_security_options() {
    let mut options = ContainerOptions::default();
    for (text, expected) in [
        ("no-new-privileges:true", Ok(None)),
        ("seccomp=unconfined", Ok(Some(Ignored::Unconfined))),
        ("label:disable", Ok(Some(Ignored::Unconfined))),
        ("seccomp=./strict.json", Err(Refusal::SecurityProfile.into())),
        ("label=type:svirt_t", Err(Refusal::SecurityProfile.into())),
    ] {
        assert_eq!(apply_security_option(&mut options, text), expected, "{text}");
    }
    assert!(options.no_new_privileges);
}

#[test]
fn merges_capabilities_like_docker() {
    let merge = |add: &str, drop: &str| {
        let cap_add = vec![parse_capability(add).unwrap()];
        let cap_drop = vec![parse_capability(drop).unwrap()];
        ContainerOptions { cap_add, cap_drop, ..ContainerOptions::default() }.capabilities()
    };

    assert_eq!(merge("chown", "all"), ["CAP_CHOWN"]);
    assert_eq!(merge("ALL", "audit_write"), SAFE_CAPABILITIES[1..]);
    assert_eq!(merge("KILL", "CAP_KILL"), SAFE_CAPABILITIES);
    assert!(merge("SYS_ADMIN", "ALL").is_empty());
    assert!(parse_capability("CHWON").is_err());
}

#[test]
fn warns_only_about_withheld_settings() {
    let mut workload = WorkloadSpec::default();
    let options = &mut workload.guest.options;
    options.cap_add = vec!["CAP_CHOWN".into(), "CAP_NET_ADMIN".into()];
    options.ulimits = ["nofile=-1", "memlock=-1"].map(|text| parse_ulimit(text).unwrap()).into();
    options.sysctls = ["net.ipv4.ip_forward=1", "net.core.somaxconn=9"].map(|text| parse_sysctl(text).unwrap()).into();
    workload.guest.mounts = ["/a:/a:rslave", "/b:/b:rprivate"].map(|text| parse_volume(text).unwrap()).into();

    let notes = warnings(&workload);
    assert_eq!(notes.len(), 4, "{notes:?}");
    for (note, expected) in notes.iter().zip([": CAP_NET_ADMIN", "nofile", "ip_forward", "\"/a\""]) {
        assert!(note.contains(expected), "{note}");
    }
}

#[test]
fn parses_docker_sizes() {
    assert_eq!(["20M", "1.5G", "2GiB", "268435456"].map(parse_memory), [Ok(20), Ok(1536), Ok(2048), Ok(256)]);
    assert!(["512", "5m", "m", "1x", "-1g"].map(parse_memory).iter().all(Result::is_err));
}
