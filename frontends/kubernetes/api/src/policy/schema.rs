//! The structural schema of a Policy.
//!
//! The API server prunes unknown fields and nulls, and a rule without a misspelled condition would allow more. So every
//! object preserves unknown fields and every value is nullable, and the controller's parser reports them.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use super::PolicySpec;

/// Maximum number of rules in one Policy.
const MAX_RULES: usize = 1000;

impl JsonSchema for PolicySpec {
    fn schema_name() -> Cow<'static, str> {
        "PolicySpec".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let description = "Each rule allows one caller to reach one destination. Everything else is denied.";
        json_schema!({
            "type": "object",
            "description": "The rules. An unknown field makes the Policy invalid.",
            "x-kubernetes-preserve-unknown-fields": true,
            "required": ["rules"],
            "properties": {
                "rules": {"type": "array", "description": description, "maxItems": MAX_RULES, "items": rule()},
            },
        })
    }
}

fn rule() -> Value {
    let grpc = json!({"services": texts("Fully qualified service names."), "methods": texts("Default: all methods.")});
    let icmp = json!({"types": texts("Only echo."), "rate_per_s": typed("integer", "Maximum messages per second.")});
    let mcp = json!({
        "tools": texts("Tool names, or * for all."),
        "methods": texts("Further JSON-RPC methods, such as resources/read."),
    });
    let properties = json!({
        "id": text("Audit records name the rule POLICY--ID. Default: its index."),
        "from": object("The callers. Set one of workload, labels, ordinary_pods, external_ca, jwt and cidr.", from()),
        "to": object("The destination. Set one of workload, labels, service, external, host_service and cidr.", to()),
        "http": object("The allowed HTTP requests. Without http or grpc, the rule allows any bytes.", http()),
        "grpc": object("The allowed gRPC calls.", grpc),
        "mcp": object("The allowed MCP messages, with http. Wider rules then do not apply to this server.", mcp),
        "icmp": object("The allowed ICMP messages, with to.protocol icmp.", icmp),
        "upgrade": texts("The allowed HTTP upgrades. Only websocket."),
        "credential": text("Name of a Credential for an external host. Only a client certificate works without http."),
        "additional_credentials": texts("Further Credentials. Several injected ones need the placeholder form."),
        "app_credentials": text("The app's own credentials in requests to an external host: allow, remove or deny."),
        "get_body": text("A body on GET and HEAD requests to an external host: allow or deny."),
        "tls": text("TLS to the destination: originate, passthrough, none or intercept."),
        "sni": text("Whether passthrough TLS must carry a server name: required or optional."),
        "audit": typed("boolean", "Allow and log the requests that the rule would deny."),
    });

    let mut rule = object("A rule.", properties);
    rule["required"] = json!(["from", "to"]);
    rule["nullable"] = false.into();
    rule
}

fn from() -> Value {
    let pods = json!({"namespace": text("Default: that of the Policy."), "labels": labels()});
    let claims = object("Required claims, each with one value or a list of values.", json!({}));
    let jwt = json!({"issuer": text("The token's issuer."), "subject": text("The token's subject."), "claims": claims});
    json!({
        "workload": text("Name of a ServiceAccount, or * for all."),
        "labels": labels(),
        "namespace": text("The callers' namespace, which must allow the call too. Default: that of the Policy."),
        "ordinary_pods": object("Pods outside nova, which are identified by their addresses.", pods),
        "cidr": text("Range of client addresses. By itself, it admits clients outside nova."),
        "external_ca": text("Name of an external CA in the chart's values. Requires uri, dns or cn."),
        "uri": text("A SPIFFE ID in the client's certificate, or a prefix followed by /*."),
        "dns": text("A DNS name in the client's certificate, or *. followed by a suffix."),
        "cn": text("The common name of the client's certificate."),
        "jwt": object("Clients with a matching bearer token, on a port with mode tls.", jwt),
    })
}

fn to() -> Value {
    json!({
        "workload": text("Name of a ServiceAccount, or * for all."),
        "labels": labels(),
        "service": text("Name of a Service."),
        "namespace": text("The destination's namespace, which must allow the call too. Default: that of the Policy."),
        "external": text("A DNS name outside the cluster, *. followed by a suffix, or * for any public host."),
        "host_service": text("Name of an entry in the chart's hostServices."),
        "cidr": text("Range of addresses that may be dialed literally."),
        "port": {
            "x-kubernetes-int-or-string": true,
            "nullable": true,
            "description": "Port number. Pods and Services also accept a port name, or * for all declared ports.",
        },
        "port_numbers": {
            "type": "array",
            "items": {"type": "integer"},
            "nullable": true,
            "description": "The numbers that a pod's named port may have.",
        },
        "aliases": texts("For workload: host names that replace its short name. Prefer a Service."),
        "protocol": text("For external and cidr: tcp (the default), udp or icmp."),
        "ca": text("Name of the external CA that issues the external host's certificate."),
        "spiffe_id": text("The SPIFFE ID that the external host must present instead of its DNS name."),
        "addresses": texts("Private ranges that the external host may resolve to."),
        "via": text("Name of a parent proxy in the supervisor's configuration."),
    })
}

fn http() -> Value {
    json!({
        "methods": texts("HTTP methods, or *."),
        "paths": texts("Patterns such as /exact/path, /prefix/** and /a/*/b."),
        "encoded_slash": typed("boolean", "Also match paths that contain %2F."),
        "encoded_percent": typed("boolean", "Also match paths with %25 before two hex digits."),
        "empty_segments": typed("boolean", "Also match paths that contain //."),
        "literal_paths": typed("boolean", "For object stores: match and forward paths verbatim."),
    })
}

fn labels() -> Value {
    let mut labels = typed("object", "Selects the pods that have all of these labels.");
    labels["additionalProperties"] = json!({"type": "string", "nullable": true});
    labels
}

pub(crate) fn object(description: &str, properties: Value) -> Value {
    let mut object = typed("object", description);
    object["x-kubernetes-preserve-unknown-fields"] = true.into();
    object["properties"] = properties;
    object
}

pub(crate) fn texts(description: &str) -> Value {
    let mut list = typed("array", description);
    list["items"] = json!({"type": "string"});
    list
}

pub(crate) fn text(description: &str) -> Value {
    typed("string", description)
}

pub(crate) fn typed(kind: &str, description: &str) -> Value {
    json!({"type": kind, "description": description, "nullable": true})
}
