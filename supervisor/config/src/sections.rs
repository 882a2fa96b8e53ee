//! Parsers for the sections of `supervisor.toml`. Each reads all of its keys before failing, so that every error is
//! reported.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use nova_daemon::audit::LogLimits;
use nova_daemon::config::{Document, Section, admin_socket, audit_file, file_poll_interval, metrics, run_as, sandbox};
use nova_daemon::report::Report;
use nova_model::{DEV_TRUST_DOMAIN, LoopbackMap};
use nova_proto::link::{GUEST_PORT, HOST_PORT, MIN_GUEST_PORT};
use nova_proto::uds::ROOT;
use strum::VariantNames;

use crate::file::SectionName;
use crate::identity::IdentityConfig;
use crate::{
    AuditConfig, BundleSource, Config, DnsSource, EndpointSource, FakeIpPolicy, GuestConfig, HttpSource,
    InterceptionConfig, Mode, NodeConfig, PolicyConfig, ResolverConfig, RouteConfig, ServiceTransport, SocketConfig,
    TrustConfig, credentials, egress, tables, value,
};

const DEFAULT_POLL_WAIT: Duration = Duration::from_secs(30);
/// Most intermediate proxies close idle connections sooner than this.
const MAX_POLL_WAIT: Duration = Duration::from_mins(5);
/// Default denial records per endpoint and second. At one kilobyte each, a flood writes less than a gigabyte per hour.
const DEFAULT_DENIALS_PER_SECOND: u32 = 200;
/// A higher value would be no limit in practice.
const MAX_DENIALS_PER_SECOND: u32 = 1_000_000;
/// From one record every two seconds up to more than any disk can take.
const BYTES_PER_HOUR_RANGE: std::ops::RangeInclusive<u64> = 1_000_000..=1_000_000_000_000_000;
/// A higher value is assumed to be a typo.
const MAX_WORKERS: u64 = 1024;
/// Longer than most processes run. One that reads its trust store only once and runs longer must be restarted.
const DEFAULT_POD_CA_LIFETIME: Duration = Duration::from_hours(90 * 24);
/// A shorter-lived CA could expire before the pod's app makes its first call.
const MIN_POD_CA_LIFETIME: Duration = Duration::from_hours(1);
/// Short enough to observe a renewal in a lab.
const MIN_DEV_POD_CA_LIFETIME: Duration = Duration::from_secs(1);

/// The `[node]` settings that other sections depend on.
#[derive(Clone, Copy)]
struct NodeContext {
    dev: bool,
    slot: u8,
}

pub(crate) fn parse(text: &str, file: &Path) -> Result<Config, Report> {
    let document = Document::new(text, file);
    let config = parse_sections(&document);
    document.finish()?;
    // Unreachable: `finish` has already returned an error for any missing value.
    config.ok_or_else(Report::default)
}

fn parse_sections(document: &Document<'_>) -> Option<Config> {
    document.deny_unknown_sections(SectionName::VARIANTS);
    let (node, run_dir, context) = parse_node(document);
    let endpoints = parse_endpoints(document);
    let policy = parse_policy(document);
    let (identity, trust) = parse_identity(document, context);
    let guests = parse_guests(document, context);
    let sockets = parse_sockets(document);
    let routes = parse_routes(document, context);
    let resolver = parse_resolver(document);
    let file_poll_interval = file_poll_interval(document);
    let audit = parse_audit(document);
    let admin_socket = admin_socket(document);
    let subnets = routes.as_ref().map_or(&[][..], RouteConfig::subnets);
    let metrics = metrics(document, context.slot, subnets);
    let sandbox = sandbox(document, context.dev);
    let lab_destinations = parse_lab(document, context);
    let certificates = tables::parse_certificates(document);
    let tokens = tables::parse_tokens(document, context.dev);
    let credentials = credentials::parse_credentials(document, context.dev);
    let egress = egress::parse_egress(document);
    let metrics_port = metrics.as_ref().map(|metrics| metrics.listen.port().saturating_sub(context.slot.into()));
    let host_services = crate::host_services::parse(document, metrics_port, subnets);
    let interception = parse_interception(document, context.dev);
    let identity_headers = parse_identity_headers(document);

    let node = node?;
    let guests = guests?;
    Some(Config {
        run_dir: run_dir.unwrap_or_else(|| default_run_dir(&node, &guests)),
        node,
        endpoints: endpoints?,
        policy: policy?,
        identity: identity?,
        trust,
        guests,
        sockets,
        routes: routes?,
        resolver,
        file_poll_interval,
        audit: audit?,
        admin_socket: admin_socket?,
        metrics,
        sandbox,
        lab_destinations,
        certificates,
        tokens,
        credentials,
        egress,
        host_services,
        interception,
        identity_headers,
    })
}

/// Returns a directory under `[guests] root`, which both instances share. The leading dot avoids collisions with pod
/// UIDs. A dedicated instance runs as a different user and gets its own.
fn default_run_dir(node: &NodeConfig, guests: &GuestConfig) -> PathBuf {
    let suffix = node.dedicated.as_ref().map(|workload| format!("-{workload}").replace('/', ".")).unwrap_or_default();
    guests.root.join(format!(".supervisor{suffix}"))
}

fn parse_identity_headers(document: &Document<'_>) -> Vec<String> {
    let mut section = document.optional_section("headers");
    let names = section.list("identity", value::header_pattern);
    section.finish();
    names
}

fn parse_node(document: &Document<'_>) -> (Option<NodeConfig>, Option<PathBuf>, NodeContext) {
    let mut section = document.section("node");
    let id = section.required("id", value::dns_name, "set the name that this node's bundles are signed for");
    let mode = section.optional("mode", value::mode);
    let slot = section.optional("slot", value::number(0..=1)).map_or(0, |slot| u8::from(slot == 1));
    let instance = section.optional("instance", value::dns_name);
    let dedicated = section.optional("dedicated", value::workload);
    let workers = section.optional("workers", value::number(1..=MAX_WORKERS)).and_then(|n| usize::try_from(n).ok());
    let deployment = section.optional("deployment", value::deployment).unwrap_or_default();
    let run_as = run_as(&mut section);
    let run_dir = section.optional_file("run_dir");
    section.finish();

    // Treat an invalid mode as dev, so that dev-only settings do not cause follow-up errors.
    let is_mode_invalid = mode.is_none() && document.section_has("node", "mode");
    let context = NodeContext { dev: is_mode_invalid || mode == Some(Mode::Dev), slot };

    let config = id.map(|id| NodeConfig {
        id,
        mode: mode.unwrap_or(Mode::Production),
        instance: instance.unwrap_or_else(|| if slot == 0 { "a".into() } else { "b".into() }),
        slot,
        dedicated,
        workers: workers.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, Into::into)),
        run_as,
        deployment,
    });
    (config, run_dir, context)
}

fn parse_endpoints(document: &Document<'_>) -> Option<EndpointSource> {
    let mut section = document.section("endpoints");
    let control = section.optional_file("control").and_then(|path| section.check_socket_path("control", path));
    let file = section.optional_file("file");
    match (section.has("control"), section.has("file")) {
        (true, true) => section.reject("file", "conflicts with control", "keep exactly one of control and file"),
        (false, false) if section.is_present() => {
            let remedy = "add control = \"<novalet's socket>\" or file = \"endpoints.yaml\"";
            section.reject("", "has no source of endpoints", remedy);
        }
        _ => {}
    }

    let novalet_uid = if section.has("control") {
        section.optional("novalet_uid", value::id(0..=u32::MAX - 1))
    } else {
        section.reject_without(&["novalet_uid"], "control");
        None
    };

    section.finish();
    let control = control.map(|socket| EndpointSource::Control { socket, novalet_uid: novalet_uid.unwrap_or(0) });
    control.or(file.map(|path| EndpointSource::File { path }))
}

fn parse_policy(document: &Document<'_>) -> Option<PolicyConfig> {
    let mut section = document.section("policy");
    let source = parse_bundle_source(&mut section);
    let keys = section.file("keys", "set the path of the verifier keys, a JSON object {kid: [alg, PEM]}");
    let key_id = section.optional("key_id", value::owned_text);
    let store = section.file("store", "set the path of a directory for the last good bundles");
    let stale_grace = section.optional("stale_grace", value::duration).unwrap_or(Duration::from_hours(24));
    let min_serial = section.optional("min_serial", value::number(0..=u64::MAX)).unwrap_or(0);
    section.finish();
    Some(PolicyConfig { source: source?, keys: keys?, key_id, store: store?, stale_grace, min_serial })
}

fn parse_bundle_source(section: &mut Section<'_>) -> Option<BundleSource> {
    if !section.has("url") {
        section.reject_without(&["ca", "client_chain", "client_key", "token_file", "poll_wait"], "url");
        section.ignore(&["url"]);
        let remedy = "set the path of the signed bundle, such as \"bundle.tar.gz\", or add url";
        return section.file("bundle", remedy).map(BundleSource::File);
    }

    if section.has("bundle") {
        section.reject("bundle", "conflicts with url", "keep exactly one of bundle and url");
        section.ignore(&["bundle"]);
    }

    let url = section.optional("url", value::resource_url);
    let ca = section.optional_file("ca");

    let poll_wait = section.optional("poll_wait", value::duration).unwrap_or(DEFAULT_POLL_WAIT);
    if poll_wait > MAX_POLL_WAIT {
        section.reject("poll_wait", "is longer than 5 minutes", "use \"30s\", or at most \"5m\"");
    }

    let tls = url.as_ref().is_none_or(|url| matches!(url.transport, ServiceTransport::Tls { .. }));
    for key in ["ca", "client_chain"] {
        if section.has(key) && !tls {
            section.reject(key, "has no effect without https://", "remove it, or set url to an https:// address");
        }
    }

    let client = section.optional_file("client_chain").zip(section.optional_file("client_key"));
    for (key, other) in [("client_chain", "client_key"), ("client_key", "client_chain")] {
        if section.has(key) && !section.has(other) {
            section.reject(key, format!("requires {other}"), "set both, or remove it");
        }
    }

    // Any local user could take over a loopback port.
    let token_file = section.optional_file("token_file");
    let is_plaintext = url.as_ref().is_some_and(|url| matches!(url.transport, ServiceTransport::Plain { .. }));
    if token_file.is_some() && is_plaintext {
        section.reject("token_file", "would be sent in plaintext", "set url to an https:// or unix:// address");
    }

    url.map(|url| BundleSource::Http(HttpSource { url, ca, client, token_file, poll_wait }))
}

fn parse_identity(document: &Document<'_>, context: NodeContext) -> (Option<IdentityConfig>, TrustConfig) {
    let mut section = document.section("identity");
    let identity = IdentityConfig::read(&mut section, context.dev);
    let trust_domain = identity.as_ref().map_or(DEV_TRUST_DOMAIN, IdentityConfig::trust_domain);
    let provides_federated = identity.as_ref().is_none_or(IdentityConfig::provides_federated_bundles);
    let trust = tables::parse_trust(&mut section, trust_domain, provides_federated);
    section.finish();
    (identity, trust)
}

fn parse_guests(document: &Document<'_>, context: NodeContext) -> Option<GuestConfig> {
    let mut section = document.section("guests");
    let root = section.file("root", "set the directory that holds one socket directory per pod");
    let vsock = section.optional("vsock", value::flag).unwrap_or(false);
    let ports = || value::id(MIN_GUEST_PORT..=u32::MAX - 1);
    let host_port = section.optional("host_port", ports()).unwrap_or(HOST_PORT + u32::from(context.slot));
    let guest_port = section.optional("guest_port", ports()).unwrap_or(GUEST_PORT);
    section.finish();
    Some(GuestConfig { root: root?, vsock, host_port, guest_port })
}

fn parse_routes(document: &Document<'_>, context: NodeContext) -> Option<RouteConfig> {
    let mut section = document.optional_section("routes");
    let mode = section.optional("mode", value::one_of(&["external", "managed", "loopback", "none"]));
    let routes = match mode {
        None if section.has("mode") => {
            section.ignore(&["subnet", "port"]);
            None
        }
        Some("loopback") => parse_loopback_routes(&mut section, context),
        Some("managed") => {
            section.reject_without(&["port"], "mode = \"loopback\"");
            parse_managed_routes(&mut section)
        }
        _ => {
            section.reject_without(&["subnet"], "mode = \"managed\"");
            section.reject_without(&["port"], "mode = \"loopback\"");
            Some(if mode == Some("none") { RouteConfig::None } else { RouteConfig::External })
        }
    };

    section.finish();
    routes
}

fn parse_managed_routes(section: &mut Section<'_>) -> Option<RouteConfig> {
    let subnets = section.required("subnet", value::subnets, "set the node's delegated subnet")?;
    if subnets.iter().any(|subnet| subnet.network().is_loopback()) {
        let remedy = "set the node's delegated subnet, or mode = \"none\" for addresses that are already local";
        section.reject("subnet", "is the machine's own loopback network", remedy);
    }
    Some(RouteConfig::Managed { subnets })
}

fn parse_loopback_routes(section: &mut Section<'_>, context: NodeContext) -> Option<RouteConfig> {
    if context.slot != 0 {
        section.reject("mode", "does not let two instances share listeners", "remove slot from [node]");
    }
    let subnet = section.required("subnet", value::nominal_subnet, "set the subnet of the workload addresses");
    let port = section.required("port", value::number(1..=65_535), "set a TCP port that is unused on this host");

    let map = LoopbackMap::new(subnet?, u16::try_from(port?).ok()?);
    if map.is_none() {
        section.reject("port", "is too high for one port per /24 of the subnet", "set a lower port");
    }
    map.map(RouteConfig::Loopback)
}

fn parse_resolver(document: &Document<'_>) -> ResolverConfig {
    let mut section = document.optional_section("resolver");
    let servers = section.list("servers", value::dns_server);
    let resolv_conf = section.optional_file("resolv_conf");
    if section.has("servers") && section.has("resolv_conf") {
        section.reject("resolv_conf", "conflicts with servers", "keep only one of them");
    }

    let bind = section.optional("bind", |source| match source.as_str() {
        Some("workload") => Ok(DnsSource::Workload),
        _ => value::ip(source).map(DnsSource::Address),
    });

    let loopback_names = section.list("loopback_names", value::dns_name);
    let fake_ip = match section.optional("fake_ip", value::one_of(&["listed", "named_hosts", "any_host"])) {
        Some("named_hosts") => FakeIpPolicy::NamedHosts,
        Some("any_host") => FakeIpPolicy::AnyHost,
        _ => FakeIpPolicy::Listed,
    };

    let mut hosts = section.table_of_lists("hosts", value::ip);
    for (name, addresses) in &mut hosts {
        let name_is_host = !name.is_empty()
            && name.len() <= 253
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'));
        if !name_is_host {
            section.reject("hosts", format!("{name:?} is not a host name"), "use names such as \"api.example.com\"");
        } else if addresses.is_empty() {
            section.reject("hosts", format!("{name} has no address"), "give it an IP address or a list of them");
        }

        *name = name.trim_end_matches('.').to_ascii_lowercase();
    }

    let hosts_file = section.optional_file("hosts_file");
    let timeout = section.optional("timeout", value::duration).unwrap_or(Duration::from_secs(5));
    let nat64 = section.list("nat64", value::nat64);
    section.finish();
    ResolverConfig { servers, resolv_conf, bind, hosts, hosts_file, timeout, nat64, loopback_names, fake_ip }
}

fn parse_audit(document: &Document<'_>) -> Option<AuditConfig> {
    let mut section = document.section("audit");
    let file = audit_file(&mut section);
    let required = section.optional("required", value::flag).unwrap_or(true);
    let limits = LogLimits::parse(&mut section);
    let denials_per_second = section
        .optional("denials_per_second", value::id(1..=MAX_DENIALS_PER_SECOND))
        .unwrap_or(DEFAULT_DENIALS_PER_SECOND);
    let bytes_per_hour = section.optional("bytes_per_hour", value::number(BYTES_PER_HOUR_RANGE));
    section.finish();
    Some(AuditConfig { file: file?, required, limits, denials_per_second, bytes_per_hour })
}

fn parse_lab(document: &Document<'_>, context: NodeContext) -> Vec<IpNet> {
    let mut section = document.optional_section("lab");
    if section.is_present() && !context.dev {
        let remedy = "remove the section, or set mode = \"dev\" in [node]";
        section.reject("", "lab exceptions bypass the address guard and are not allowed in production", remedy);
    }

    let destinations = section.list("allow_destinations", value::subnet);
    section.finish();
    destinations
}

fn parse_interception(document: &Document<'_>, dev: bool) -> InterceptionConfig {
    let mut section = document.optional_section("interception");
    let chain = section.optional_file("chain");
    let key = section.optional_file("key");
    if section.has("chain") && !section.has("key") {
        let remedy = "add key: the intermediate's private key in PEM, with mode 0400 or 0600";
        section.reject("chain", "requires key", remedy);
    } else if section.has("key") && !section.has("chain") {
        section.reject("key", "requires chain", "add chain: a PEM file with the intermediate first and its root last");
    }

    let lifetime = section.optional("lifetime", value::duration).unwrap_or(DEFAULT_POD_CA_LIFETIME);
    if lifetime < if dev { MIN_DEV_POD_CA_LIFETIME } else { MIN_POD_CA_LIFETIME } {
        let remedy =
            "use \"90d\": a process that reads its trust store only once works for at least half of the lifetime";
        section.reject("lifetime", "is shorter than an hour", remedy);
    }

    let extra_roots = section.optional_file("extra_roots");
    section.finish();
    InterceptionConfig { intermediate: chain.zip(key), lifetime, extra_roots }
}

fn parse_sockets(document: &Document<'_>) -> Option<SocketConfig> {
    let mut section = document.optional_section("sockets");
    let root = section.optional_file("root").unwrap_or_else(|| PathBuf::from(ROOT));

    let broker = section.optional_file("broker").and_then(|path| section.check_socket_path("broker", path));
    let any_file_system = section.optional("any_file_system", value::flag).unwrap_or(false);
    if any_file_system && section.has("broker") {
        section.reject("any_file_system", "has no effect with broker, which does its own check", "remove it");
    }

    let is_present = section.is_present();
    section.finish();
    is_present.then_some(SocketConfig { root, broker, any_file_system })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Option<SocketConfig>, String> {
        let document = Document::new(text, Path::new("/etc/nova/supervisor.toml"));
        let sockets = parse_sockets(&document);
        document.finish().map(|()| sockets).map_err(|report| report.to_string())
    }

    #[test]
    fn parses_sockets_section() {
        assert_eq!(read(""), Ok(None));
        let default = SocketConfig { root: ROOT.into(), broker: None, any_file_system: false };
        assert_eq!(read("[sockets]\n"), Ok(Some(default)));
        let broker = read("[sockets]\nbroker = \"/run/nova/broker.sock\"\n").unwrap().unwrap();
        assert_eq!(broker.broker.as_deref(), Some(Path::new("/run/nova/broker.sock")));
        let both = read("[sockets]\nbroker = \"/run/b.sock\"\nany_file_system = true\n").unwrap_err();
        assert!(both.contains("sockets.any_file_system"), "{both}");
    }
}
