//! Checks that [`ConfigFile`], the JSON Schema and the parser agree on every section, key and type.

use std::path::Path;

use nova_testkit::config_schema::ConfigSchema;
use nova_testkit::config_tables::{self, one_or_many};
use nova_testkit::json_schema::assert_published;
use serde_json::json;

use super::ConfigFile;
use crate::Config;

const BASE: &str = r#"
node = { id = "node-1", mode = "dev" }
endpoints = { file = "endpoints.yaml" }
policy = { bundle = "bundle.tar.gz", keys = "keys.json", store = "store" }
identity = { source = "files", dir = "svids", trust_domain = "prod.example" }
guests = { root = "guests", vsock = true, host_port = 16001, guest_port = 16080 }
audit = { file = "audit.jsonl" }
admin = { socket = "admin.sock" }
"#;

const PRODUCTION: &str = r#"
endpoints = { control = "agent.sock", novalet_uid = 7 }
sockets = { root = "sockets", broker = "broker.sock" }
routes = { mode = "managed", subnet = ["10.64.3.0/24", "fd00:64::/64"] }
metrics = { listen = "127.0.0.1:9464", allow_from = ["10.9.0.0/16"] }
sandbox = { allow_root = true, allow_no_landlock = true, read = ["/etc/extra"] }
certificates = [{ name = "web", chain = "web.pem", key = "web.key" }]
egress = { tls12 = false, proxy = "corp", direct = ["*.example"] }
proxies = [{ name = "corp", url = "https://proxy.test:1", ca = "ca.pem", credential = "login", allow_any_host = true }]
host_services = [{ name = "dns", address = "169.254.20.10:53" }]
interception = { chain = "ca.pem", key = "ca.key", lifetime = "7776000s", extra_roots = "roots.pem" }
headers = { identity = ["x-corp-*"] }
files = { poll_interval = "10s" }

[node]
id = "node-1"
mode = "production"
slot = 1
instance = "blue"
dedicated = "t/a"
workers = 2
deployment = "local"
uid = 100
gid = 100
run_dir = "run"

[policy]
url = "https://bundles.test/node-1"
ca = "ca.pem"
client_chain = "client.pem"
token_file = "bundle-token"
client_key = "client.key"
poll_wait = "20s"
keys = "keys.json"
key_id = "release"
store = "store"
stale_grace = "60s"
min_serial = 9

[identity]
source = "spire"
trust_domain = "prod.example"
socket = "spire.sock"
agent_uid = 7
selectors = ["k8s:pod-uid:{pod_uid}"]
supervisor_id = "spiffe://prod.example/supervisor"
federated = [{ trust_domain = "partner.example", bundle = "partner.pem", name = "partner" }]
crls = ["crls"]
crl_grace = "60s"
peer_grace = "5s"
max_ttl = "3600s"

[resolver]
servers = ["10.0.0.2:53", "[fd00::1]:5353"]
bind = "10.0.0.9"
loopback_names = ["host.test"]
fake_ip = "listed"
hosts = { "api.example" = ["10.1.1.1"] }
hosts_file = "hosts"
timeout = "750ms"
nat64 = ["64:ff9b:1:2::/96"]

[audit]
file = "audit.jsonl"
required = false
rotate_bytes = 100000000
retain_bytes = 500000000
retain_days = 7
retain_min_hours = 24
denials_per_second = 7
bytes_per_hour = 5000000

[[tokens]]
issuer = "https://issuer.test"
audiences = ["orders"]
jwks_url = "https://issuer.test/keys"
ca = "ca.pem"
algorithms = ["ES256", "EdDSA"]
leeway = "10s"
refresh = "60s"
max_age = "600s"

[credentials]
vault = "https://vault.test:8200"
ca = "ca.pem"
path = "kv/data/{tenant}/{workload}/{name}"
login = "jwt/nova"
refresh = "10s"
max_stale = "60s"
"#;

const SCHEMA: ConfigSchema = ConfigSchema {
    base: BASE,
    variants: &[
        PRODUCTION,
        "identity = { source = 'dev', ca_fd = 3, bundle_out = 'ca.pem' }",
        "sockets = {}",
        "sockets = { any_file_system = true }",
        "routes = { mode = 'loopback', subnet = '10.77.0.0/24', port = 20000 }",
        "routes = { mode = 'external' }",
        "routes = { mode = 'none' }",
        "resolver = { resolv_conf = 'resolv.conf', bind = 'workload', fake_ip = 'named_hosts' }",
        "resolver = { fake_ip = 'any_host' }",
        "lab = { allow_destinations = ['127.0.0.0/8'] }",
        "tokens = [{ issuer = 'i', audiences = ['a'], jwks = 'jwks.json', algorithms = ['RS256'] }]",
        "credentials = { dir = 'credentials' }",
        "credentials = { vault = 'unix:///run/vault.sock', vault_uid = 7, token_file = 'token' }",
    ],
    parse: |text| Config::parse(text, Path::new("supervisor.toml")).map(drop),
};

#[test]
fn parser_accepts_serialized_files() {
    SCHEMA.assert_round_trips::<ConfigFile>();
}

#[test]
fn has_same_keys_as_parser() {
    SCHEMA.assert_same_keys::<ConfigFile>();
}

#[test]
fn published_schema_is_current() {
    let page = include_str!("../../../../docs/reference/configuration.md");
    let required = ["node", "endpoints", "policy", "identity", "guests", "audit", "admin"];
    let mut schema = config_tables::generate("nova-supervisor configuration", page, &required);

    // The page has no rows for the contents of these two tables.
    let hosts = &mut schema["properties"]["resolver"]["properties"]["hosts"];
    hosts["additionalProperties"] = one_or_many(json!({"type": "string"}));
    hosts["additionalProperties"]["minItems"] = json!(1);

    let federated = &mut schema["properties"]["identity"]["properties"]["federated"];
    *federated = one_or_many(json!({
        "description": federated["description"],
        "type": "object",
        "additionalProperties": false,
        "required": ["trust_domain"],
        "properties": {
            "trust_domain": {"type": "string", "description": "The foreign trust domain, without `spiffe://`."},
            "bundle": {"type": "string", "description": "PEM file of its CAs. Optional with SPIRE."},
            "name": {"type": "string", "description": "The name that rules use in `external_ca`."},
        },
    }));

    assert_published("supervisor", &schema);
    SCHEMA.file_format("supervisor").assert_same_keys();
}

#[test]
#[ignore = "needs interop tools (Python with jsonschema)"]
fn published_schema_agrees_with_parser() {
    SCHEMA.file_format("supervisor").assert_same_verdicts();
}
