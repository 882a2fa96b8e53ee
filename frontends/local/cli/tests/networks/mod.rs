//! A developer's network, as an ordinary user: proxies, private CAs, VPNs and servers on the host.

mod connections;
mod direct_link;
mod name_servers;
mod peers;
mod port_forward;

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::{fs, thread};

use nova_testkit::namespaces::ip;
use nova_testkit::oci::{Layer, busybox};

use crate::common::{Host, UPSTREAM, replace_file};
use crate::grants::{RUN, curl, denied, image};

/// Starts a server that responds with 200, and tunnels CONNECT to the internet. Returns the heads of its requests.
fn serve(address: &str) -> Receiver<String> {
    let listener = TcpListener::bind(address).unwrap();
    let (heads, received) = mpsc::channel();

    thread::spawn(move || {
        for client in listener.incoming() {
            let heads = heads.clone();
            thread::spawn(move || respond(client?, &heads));
        }
    });
    received
}

fn respond(mut client: TcpStream, heads: &Sender<String>) -> io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}

    heads.send(head.clone()).unwrap();
    client.write_all(b"HTTP/1.0 200 OK\r\n\r\n")?;

    if head.starts_with("CONNECT") {
        let mut upstream = TcpStream::connect((UPSTREAM, 443))?;
        let mut writer = upstream.try_clone()?;
        thread::spawn(move || io::copy(&mut reader, &mut writer));
        io::copy(&mut upstream, &mut client)?;
    }
    client.shutdown(Shutdown::Write)
}

/// Restarts the node with `variables`, and then the workload `app`.
fn restart_with(host: &Host, variables: &[(&str, &str)]) {
    host.nova("node stop");
    let output = host.output(host.command("start app").envs(variables.iter().copied()));
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn uses_https_proxy() {
    const PROXY: (&str, &str) = ("HTTPS_PROXY", "http://me:p%40ssword@localhost:3128");

    let Some(host) = Host::enter(&uses_https_proxy).map(Host::rootless) else { return };
    let heads = serve("127.0.0.1:3128");
    let image = image(&host);
    let flags = "--dedicated --stop-timeout 0 --secret KEY@api.example.com --allow pypi.org --allow *";
    let mut run = host.command(&format!("{RUN} -d --name app {flags} {image} sleep 9999"));

    let output = host.output(run.envs([PROXY, ("NO_PROXY", ".org"), ("KEY", "s3cr3t-value")]));
    assert!(output.code == Some(0) && output.stderr.contains("NOVA_TRUST_PROXY"), "{output:?}");

    assert!(curl(&host, "--oauth2-bearer nova_credential_key https://api.example.com/"));
    assert_eq!(host.requests()[0]["headers"]["authorization"], "Bearer s3cr3t-value");
    let head = heads.try_recv().unwrap();
    assert!(head.starts_with("CONNECT api.example.com:443") && head.contains("Basic bWU6cEBzc3dvcmQ="), "{head}");

    assert!(curl(&host, "https://pypi.org/"));
    denied(&host, &format!("-k https://{UPSTREAM}/"));
    let unnamed = denied(&host, "https://other.example.com/");
    assert_eq!(host.json(&format!("why --json {unnamed}"))["flag"], "--allow other.example.com:443");

    for proxy in ["host.docker.internal:3128", "proxy.example.com:3128"] {
        let id = denied(&host, &format!("-x {proxy} https://other.example.com/"));
        assert!(host.json(&format!("why --json {id}"))["flag"].is_null());
        assert!(host.error(&format!("allow --yes {id}")).contains("your proxy"));
    }

    let hidden = denied(&host, "http://loopback.example.com:2375/");
    assert!(host.json(&format!("why --json {hidden}"))["advice"].as_str().unwrap().contains("your intranet"));
    assert_eq!(host.nova("suggest app"), "");
    assert!(heads.try_recv().is_err());

    assert!(host.try_nova(&format!("{RUN} --rm {image} true")).stderr.contains("HTTPS_PROXY has changed"));

    restart_with(&host, &[PROXY, ("NOVA_TRUST_PROXY", "1")]);
    assert!(curl(&host, "https://other.example.com/"));
    assert!(heads.try_recv().unwrap().starts_with("CONNECT other.example.com:443"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn fake_ip_needs_named_host() {
    let Some(host) = Host::enter(&fake_ip_needs_named_host).map(Host::rootless) else { return };
    ip("address add 198.18.0.1/15 dev uplink");
    host.internet_ip("address add 198.18.0.7/15 dev eth0");
    replace_file("/etc/hosts", "198.18.0.7 pypi.org api.example.com other.example.com\n");
    host.nova(&format!("{RUN} -d --name app --stop-timeout 0 --preset pypi --allow * {} sleep 9999", image(&host)));

    assert!(curl(&host, "https://pypi.org/simple/a"));
    denied(&host, "https://other.example.com/");

    host.nova(&format!("allow --yes {}", denied(&host, "https://api.example.com/")));
    assert!(curl(&host, "https://api.example.com/"));

    restart_with(&host, &[("NOVA_TRUST_PROXY", "1")]);
    assert!(curl(&host, "https://other.example.com/"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn resolves_names_into_synthetic_range() {
    let Some(host) = Host::enter(&resolves_names_into_synthetic_range).map(Host::rootless) else { return };
    let flags = format!("--allow api.example.com --synthetic-range 11.254.0.0/16 {}", image(&host));
    host.nova(&format!("{RUN} -d --name app --stop-timeout 0 {flags} sleep 9999"));

    assert!(host.nova("exec app nslookup -type=a api.example.com").contains("11.254.0.1"));
    assert!(curl(&host, "https://api.example.com/"));
    denied(&host, "https://other.example.com/");

    for (range, expected) in [("11.0.0.0/8", "from /15 to /20"), ("10.77.0.0/16", "contains")] {
        let error = host.error(&format!("{RUN} {} true", flags.replace("11.254.0.0/16", range)));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn guest_trusts_private_ca() {
    const BUNDLE: &str = "etc/ssl/certs/ca-certificates.crt";

    let Some(host) = Host::enter(&guest_trusts_private_ca).map(Host::rootless) else { return };
    let layer = Layer::new().program("curl").file(BUNDLE, 0o644, fs::read(format!("/{BUNDLE}")).unwrap());
    let layer = layer.file("own.pem", 0o644, fs::read(format!("/{BUNDLE}")).unwrap());
    let image = busybox().layer(layer).env("NODE_EXTRA_CA_CERTS=/own.pem").write(&host.dir().join("curl"));

    let script = "env -i curl -fsS https://api.example.com && curl -fsS --cacert $NODE_EXTRA_CA_CERTS https://pypi.org";
    assert_eq!(host.nova(&format!("{RUN} --rm --allow * {image} sh -c '{script}'")), "ok\nok\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn grants_one_host_port() {
    let Some(host) = Host::enter(&grants_one_host_port).map(Host::rootless) else { return };
    let _granted = [serve("127.0.0.1:11434"), serve("[::1]:11435")];
    let other = serve("0.0.0.0:11436");
    let flags = "--allow *:11436 -p 8080:80";
    host.nova(&format!("{RUN} -d --name app {flags} {} httpd -f -h /etc", image(&host)));

    let id = denied(&host, "host.docker.internal:11434");
    assert_eq!(host.nova("suggest app"), "");
    assert!(host.nova(&format!("allow --yes {id}")).contains("Warning"));
    assert!(curl(&host, "host.docker.internal:11434"));

    host.nova("allow app 'GET http://host.docker.internal:11435/v1' host.docker.internal:8080");
    assert!(curl(&host, "host.docker.internal:11435/v1"));
    denied(&host, "host.docker.internal:11435/admin");
    denied(&host, "host.docker.internal:8080/passwd");

    denied(&host, "host.docker.internal:11436");
    denied(&host, "11.0.0.1:11436");
    host.nova("allow app *.docker.internal:11436");
    denied(&host, "host.docker.internal:11436");
    assert!(other.try_recv().is_err());

    assert!(host.error("allow app 11.0.0.1:11436").contains("host.docker.internal:PORT"));
}
