//! Shared helpers for TLS interception tests: the policy, and the app's side of a tunnel.

use std::io::{self, Read, Write};
use std::sync::Arc;

use nova_identity::DevCa;
use nova_testkit::pki::Ca;
use nova_testkit::{
    GuestStream, HttpResponse, Node, NodeOptions, POD_X, Upstream, boot_token, issue_cert, read_response,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion};

pub(crate) const INTERCEPTED_HOST: &str = "look.test";
pub(crate) const OPAQUE_HOST: &str = "opaque.test";
pub(crate) const PORT: u16 = 9443;
pub(crate) const RULES: &str = "
external_cas: [{name: web-ca, pem_file: web-ca.pem}]
rules:
  - {id: look, tenant: t, from: {workload: x}, to: {external: look.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}, http: {methods: [GET, POST], paths: ['/v1/**']}, tls: intercept}
  - {id: look-dep, tenant: t, from: {workload: x}, to: {external: dep.test, port: 5432, ca: web-ca, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/v1/**']}, tls: intercept}
  - {id: look-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: ['/v1/**']}, tls: intercept}
  - {id: no-look, tenant: t, from: {workload: x}, to: {external: api.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: opaque, tenant: t, from: {workload: x}, to: {external: opaque.test, port: 9443, addresses: [NET.80/32]}}
  - {id: b-plain, tenant: t, from: {workload: b}, to: {external: plain.test, port: 8080, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/**']}, tls: none}
";
pub(crate) const ADDED_RULE: &str = "  - {id: later, tenant: t, from: {workload: x}, to: {external: later.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/v1/**']}, tls: intercept}\n";

pub(crate) fn options() -> NodeOptions {
    let hosts =
        [INTERCEPTED_HOST, OPAQUE_HOST, "later.test"].map(|name| (name.to_owned(), "NET.80".to_owned())).to_vec();
    NodeOptions { rules: RULES.to_owned(), hosts, ..NodeOptions::default() }
}

pub(crate) fn with_offline_root() -> NodeOptions {
    let sections = "[interception]\nchain = \"above.pem\"\nkey = \"above.key\"\n".to_owned();
    NodeOptions { sections, prepare: write_intermediate_ca, ..options() }
}

/// Starts a node and the upstream of [`INTERCEPTED_HOST`].
pub(crate) fn start(options: NodeOptions) -> (Node, Upstream) {
    let node = Node::start_with(options);
    let upstream = start_upstream(&node, INTERCEPTED_HOST);
    (node, upstream)
}

/// Subscribes as `pod` and returns the first trust bundle, without acknowledging it.
pub(crate) fn fetch_trust_bundle(node: &Node, pod: &str) -> Option<String> {
    read_trust_update(&mut subscribe_trust(node, pod))
}

/// Opens a guest link that receives trust bundle updates.
pub(crate) fn subscribe_trust(node: &Node, pod: &str) -> GuestStream {
    node.guest(pod).dial(6, boot_token(pod), "")
}

/// Reads the next length-prefixed PEM trust bundle.
pub(crate) fn read_trust_update(link: &mut GuestStream) -> Option<String> {
    let mut length = [0; 4];
    link.read_exact(&mut length).ok()?;
    let mut pem = vec![0; usize::try_from(u32::from_be_bytes(length)).unwrap()];
    link.read_exact(&mut pem).ok()?;
    Some(String::from_utf8(pem).unwrap())
}

/// Reads the next trust bundle and acknowledges it as installed.
pub(crate) fn install_trust_update(link: &mut GuestStream) -> String {
    let pem = read_trust_update(link).unwrap();
    link.send([1]);
    pem
}

pub(crate) fn client_config(pem: &str) -> Arc<ClientConfig> {
    client_config_with_versions(pem, rustls::DEFAULT_VERSIONS)
}

pub(crate) fn client_config_with_versions(
    pem: &str,
    versions: &[&'static SupportedProtocolVersion],
) -> Arc<ClientConfig> {
    let mut store = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        store.add(certificate.unwrap()).expect("a root");
    }

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions).unwrap();
    let mut config = builder.with_root_certificates(store).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
}

pub(crate) fn client_config_with_alpn(pem: &str, alpn: &str) -> Arc<ClientConfig> {
    let mut config = Arc::unwrap_or_clone(client_config(pem));
    config.alpn_protocols = vec![alpn.into()];
    Arc::new(config)
}

pub(crate) fn tls_client(config: &Arc<ClientConfig>, name: &str) -> ClientConnection {
    ClientConnection::new(Arc::clone(config), ServerName::try_from(name.to_owned()).unwrap()).unwrap()
}

/// Opens a CONNECT tunnel from x and consumes the 200 response.
pub(crate) fn open_tunnel(node: &Node, host: &str, port: u16) -> GuestStream {
    node.open_tunnel(POD_X, &format!("{host}:{port}"))
}

pub(crate) type TunnelTls = StreamOwned<ClientConnection, GuestStream>;

pub(crate) fn handshake(mut link: GuestStream, config: &Arc<ClientConfig>, name: &str) -> io::Result<TunnelTls> {
    let mut client = tls_client(config, name);
    while client.is_handshaking() {
        if let Err(error) = client.complete_io(&mut link) {
            // Flush the alert before closing the link.
            while client.wants_write() && client.write_tls(&mut link).is_ok() {}
            let _ = link.read_remaining();
            return Err(error);
        }
    }

    Ok(StreamOwned::new(client, link))
}

/// Opens a tunnel to `name` on [`PORT`] and performs the app's TLS handshake in it.
pub(crate) fn connect_tls(node: &Node, config: &Arc<ClientConfig>, name: &str) -> io::Result<TunnelTls> {
    handshake(open_tunnel(node, name, PORT), config, name)
}

pub(crate) fn send_request(tls: &mut TunnelTls, method: &str, path: &str, host: &str) -> HttpResponse {
    write!(tls, "{method} {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").unwrap();
    read_response(tls).unwrap()
}

pub(crate) fn start_upstream(node: &Node, name: &str) -> Upstream {
    Upstream::https(&node.addr(80, PORT), &issue_cert(&node.web_ca, "spiffe://web/host", name))
}

pub(crate) fn client_hello(config: &Arc<ClientConfig>, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    tls_client(config, name).write_tls(&mut bytes).unwrap();
    bytes
}

/// Writes an intermediate CA's chain and key. The root's key is discarded, as with an offline root.
pub(crate) fn write_intermediate_ca(dir: &std::path::Path, _: &DevCa) {
    use std::os::unix::fs::PermissionsExt;

    let long_lived = |params: &mut rcgen::CertificateParams| params.not_after = rcgen::date_time_ymd(4096, 1, 1);
    let root = Ca::with("offline root", long_lived);
    let intermediate = root.intermediate("intermediate of node-1", long_lived);
    std::fs::write(dir.join("above.pem"), format!("{}{}", intermediate.pem(), root.pem())).unwrap();
    std::fs::write(dir.join("above.key"), intermediate.key_pem()).unwrap();
    std::fs::set_permissions(dir.join("above.key"), std::fs::Permissions::from_mode(0o400)).unwrap();
}
