//! The app's hosts file and environment variables.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use nix::unistd::geteuid;
use nova_linux::files::create_world_readable;
use nova_proto::guest::GuestConfig;
use nova_trust_files::TrustFiles;

/// Default `PATH` of the app.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Variable holding the path of the egress proxy socket. Dependency sockets are in the same directory.
pub(super) const EGRESS_SOCKET_VAR: &str = "NOVA_EGRESS_SOCKET";
/// Variable from which every JVM reads options.
pub(super) const JAVA_OPTIONS_VAR: &str = "JAVA_TOOL_OPTIONS";
const PASSWD_PATH: &str = "/etc/passwd";

/// Renders the hosts file. The guest has no resolver, so the proxy resolves all other names.
pub(super) fn render_hosts(config: &GuestConfig) -> String {
    let mut text = format!("127.0.0.1 localhost\n{} {}\n", config.workload_ip, config.hostnames().join(" "));
    for dependency in &config.relay.dependencies {
        let _ = writeln!(text, "{} {}", dependency.guest_ip, dependency.host);
    }
    text
}

/// Writes a world-readable hosts file.
pub(crate) fn write_hosts(path: &Path, config: &GuestConfig) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        create_world_readable(parent)?;
    }
    fs::write(path, render_hosts(config))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
}

/// Builds the app's environment from the built-in variables and the configured overrides. Nothing is inherited.
pub fn environment(config: &GuestConfig, trust: Option<&TrustFiles>) -> BTreeMap<String, String> {
    let http = format!("http://127.0.0.1:{}", config.relay.proxy_port);

    // `127.0.0.1` is listed separately for clients that do not support CIDR ranges.
    let no_proxy = format!("localhost,127.0.0.1,127.0.0.0/8,0.0.0.0,{}", config.workload_ip);
    let uid = config.app_uid.unwrap_or_else(|| geteuid().as_raw());
    let defaults = [
        ("PATH", PATH.to_owned()),
        ("HOME", home_dir(&fs::read(PASSWD_PATH).unwrap_or_default(), uid)),
        ("HTTP_PROXY", http.clone()),
        ("http_proxy", http.clone()),
        ("HTTPS_PROXY", http.clone()),
        ("https_proxy", http.clone()),
        // The port also speaks SOCKS5, but Python's httpx fails to create a client for a SOCKS URL unless SOCKS support
        // is installed.
        ("ALL_PROXY", http.clone()),
        ("all_proxy", http.clone()),
        // Python's aiohttp reads only these for WebSockets.
        ("WS_PROXY", http.clone()),
        ("WSS_PROXY", http.clone()),
        // Yarn 2 and later read only their own variables.
        ("YARN_HTTP_PROXY", http.clone()),
        ("YARN_HTTPS_PROXY", http),
        // Node.js (22.21 and later) and Perl's LWP read the standard ones only when asked to.
        ("NODE_USE_ENV_PROXY", "1".to_owned()),
        ("PERL_LWP_ENV_PROXY", "1".to_owned()),
        ("NO_PROXY", no_proxy.clone()),
        ("no_proxy", no_proxy),
        ("NOVA_WORKLOAD_IP", config.workload_ip.to_string()),
    ];

    let defaults = defaults.into_iter().map(|(name, value)| (name.to_owned(), value));
    let socket = config.proxy_socket().map(|path| (EGRESS_SOCKET_VAR.to_owned(), path.display().to_string()));
    let mut variables: BTreeMap<_, _> = defaults.chain(socket).chain(config.env.clone()).collect();
    if let Some(trust) = trust {
        trust.add_to(&mut variables);
    }

    // The JVM uses the last value of a property, so the configured options win.
    let java = [
        Some(java_proxy_options(config)),
        trust.map(TrustFiles::java_options),
        config.env.get(JAVA_OPTIONS_VAR).cloned(),
    ];

    variables.insert(JAVA_OPTIONS_VAR.to_owned(), java.into_iter().flatten().collect::<Vec<_>>().join(" "));
    variables
}

/// Returns the system properties that select the proxy: the JVM ignores the usual variables.
fn java_proxy_options(config: &GuestConfig) -> String {
    let port = config.relay.proxy_port;
    let workload_ip = config.workload_ip;
    format!(
        "-Dhttp.proxyHost=127.0.0.1 -Dhttp.proxyPort={port} -Dhttps.proxyHost=127.0.0.1 -Dhttps.proxyPort={port} \
         -Dhttp.nonProxyHosts=localhost|127.*|0.0.0.0|{workload_ip} -Daether.connector.http.useSystemProperties=true"
    )
}

/// Returns the home directory of `uid`, defaulting to `/` as container runtimes do.
fn home_dir(passwd: &[u8], uid: u32) -> String {
    let passwd = String::from_utf8_lossy(passwd);
    let uid = uid.to_string();
    // Name, password, uid, gid, comment, home, shell.
    let mut rows = passwd.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let row = rows.find(|row| row.get(2) == Some(&uid.as_str()));
    row.and_then(|row| row.get(5).copied()).filter(|home| !home.is_empty()).unwrap_or("/").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::init::config::tests::sample;

    #[test]
    fn sets_hosts_and_proxy_variables() {
        assert_eq!(render_hosts(&sample()), "127.0.0.1 localhost\n10.64.3.11 x\n127.0.1.1 db.t.nova\n");
        let environment = environment(&sample(), None);
        for name in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "WS_PROXY", "WSS_PROXY"] {
            assert_eq!(environment[name], "http://127.0.0.1:3128");
        }

        for name in ["NO_PROXY", "no_proxy"] {
            assert_eq!(environment[name], "localhost,127.0.0.1,127.0.0.0/8,0.0.0.0,10.64.3.11");
        }

        assert_eq!(environment["K"], "V");
        assert!(!environment.contains_key("NOVA_EGRESS_SOCKET"), "egress_dir is not set");
        assert!(!environment.values().any(|value| value.contains("000102030405")), "the boot token leaked");
    }

    #[test]
    fn configured_java_options_come_last() {
        let config = GuestConfig { env: [(JAVA_OPTIONS_VAR.to_owned(), "-Xmx1g".to_owned())].into(), ..sample() };
        let options = &environment(&config, None)[JAVA_OPTIONS_VAR];
        assert!(options.contains("-Dhttps.proxyPort=3128 ") && options.ends_with(" -Xmx1g"), "{options}");
    }

    #[test]
    fn sets_home_from_passwd() {
        let passwd = b"root:x:0:0:root:/root:/bin/sh\nb\xfccher:x:999:999::/var/lib/b:/bin/sh\nnobody:x:7:7:::\n";
        for (uid, expected) in [(0, "/root"), (999, "/var/lib/b"), (7, "/"), (64002, "/")] {
            assert_eq!(home_dir(passwd, uid), expected, "{uid}");
        }
        let config = GuestConfig { env: [("HOME".to_owned(), "/own".to_owned())].into(), ..sample() };
        assert_eq!(environment(&config, None)["HOME"], "/own");
    }

    #[test]
    fn sets_egress_socket_variable() {
        let config = GuestConfig { egress_dir: Some("/run/nova/egress".into()), ..sample() };
        assert_eq!(environment(&config, None)["NOVA_EGRESS_SOCKET"], "/run/nova/egress/egress.sock");
    }
}
