//! Checks that the source tree follows the structure described in ARCHITECTURE.md.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::{Source, contains_token, crate_sources, dependencies, document, files};

/// The supervisor's layers, lowest first. A module may import from its own layer and lower ones.
const LAYERS: [&[&str]; 8] = [
    &["reason", "identity"],
    &["config"],
    &["state", "tls", "guestlink", "net", "credentials", "gate", "headers", "bundles", "fetch", "tokens"],
    &["audit"],
    &["conn"],
    &["accept", "decide", "dial", "copy", "serve"],
    &["ingress", "egress", "control", "admin"],
    &["app", "cli"],
];

/// The workspace crates that each crate may depend on.
const CRATES: [(&str, &[&str]); 13] = [
    ("proto", &[]),
    ("daemon", &["nova-proto"]),
    ("policy", &["nova-daemon", "nova-proto"]),
    ("relay-guest", &["nova-proto"]),
    ("kata", &["nova-daemon", "nova-proto"]),
    ("admission", &["nova-daemon", "nova-proto"]),
    ("supervisor", &["nova-daemon", "nova-policy", "nova-proto"]),
    ("syscall-supervisor", &["nova-daemon", "nova-policy", "nova-proto"]),
    ("uds-csi", &["nova-daemon", "nova-proto"]),
    ("tests/testkit", &["nova-daemon", "nova-policy", "nova-proto", "nova-relay", "nova-supervisor"]),
    ("node/agent", &["nova-daemon", "nova-kata", "nova-policy", "nova-proto", "nova-syscall-supervisor"]),
    (
        "tests",
        &["nova-daemon", "nova-agent", "nova-policy", "nova-proto", "nova-relay", "nova-supervisor", "nova-uds-csi"],
    ),
    ("xtask", &[]),
];

#[test]
fn supervisor_imports_respect_layers() {
    let mut violations = Vec::new();
    for (from, uses) in module_graph() {
        let Some(layer) = layer_of(&from) else {
            violations.push(format!("module {from} is not assigned to a layer"));
            continue;
        };
        for (to, file) in uses {
            if layer_of(&to).is_some_and(|target_layer| target_layer > layer) {
                violations.push(format!("{from} imports {to} from a higher layer ({file})"));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn supervisor_modules_are_acyclic() {
    assert_eq!(first_cycle(&module_graph()), None, "import cycle");
}

#[test]
fn crate_files_are_acyclic() {
    for (dir, _) in CRATES {
        assert_eq!(first_cycle(&files::import_graph(&crate_sources(dir))), None, "import cycle");
    }
}

#[test]
fn crate_dependencies_respect_layers() {
    for (dir, allowed) in CRATES {
        for dependency in dependencies(dir) {
            assert!(
                !dependency.starts_with("nova-") || allowed.contains(&dependency.as_str()),
                "{dir} must not depend on {dependency}"
            );
        }
    }
}

#[test]
fn confines_unsafe_to_sys_modules() {
    let all: Vec<Source> = CRATES.iter().flat_map(|(dir, _)| crate_sources(dir)).collect();
    assert_only_in(&all, &["unsafe {", "unsafe fn", "unsafe impl", "allow(unsafe_code"], |source| {
        source.path.ends_with("sys.rs") || source.path.contains("/sys/")
    });
}

#[test]
fn only_net_creates_sockets() {
    let constructors = ["TcpStream::connect", "TcpSocket::new", "UdpSocket::bind", "Socket::new(", "TcpListener::bind"];
    assert_only_in(&crate_sources("supervisor"), &constructors, |source| source.module == "net");
}

#[test]
fn only_dial_connects_upstream() {
    assert_only_in(&crate_sources("supervisor"), &["outbound::connect", "outbound::{", "ping::echo"], |source| {
        source.module == "dial"
    });
}

#[test]
fn only_decide_calls_the_engine() {
    assert_only_in(&crate_sources("supervisor"), &["Evaluator", ".evaluate("], |source| source.module == "decide");
}

#[test]
fn confines_grpc_to_control_and_spire() {
    let sources = crate_sources("supervisor");
    assert_only_in(&sources, &["nova_proto::control"], |source| source.module == "control");
    let is_spire = |source: &Source| source.path.contains("/identity/source/spire");
    assert_only_in(&sources, &["nova_proto::delegated_identity"], is_spire);
    assert_only_in(&sources, &["tonic::"], |source| source.module == "control" || is_spire(source));
}

#[test]
fn architecture_doc_matches_sources() {
    let document = document("ARCHITECTURE.md");
    let sources: Vec<Source> = ["supervisor", "syscall-supervisor", "daemon", "policy", "relay-guest", "kata", "proto"]
        .iter()
        .flat_map(|dir| crate_sources(dir))
        .collect();
    let mut violations: Vec<String> = quoted_paths(&document)
        .filter(|path| !sources.iter().any(|source| source.defines(path)))
        .map(|path| format!("{} is not defined", path.join("::")))
        .collect();
    for module in LAYERS.concat() {
        let exists = sources.iter().any(|source| source.module == module);
        if exists && !document.contains(&format!("| `{module}` |")) {
            violations.push(format!("module {module} is missing from the table"));
        }
    }
    assert!(violations.is_empty(), "ARCHITECTURE.md: {}", violations.join("\n"));
}

#[test]
fn parses_all_import_forms() {
    let source = Source::new(
        "src/dial/http.rs",
        "use crate::{audit::Line, state::{endpoint::Endpoint, table}};\n\
         // crate::comment::is_no_import\n\
         fn f() { crate::net::bind(); super::super::decide::decide() }\n\
         #[cfg(test)]\nmod tests { use crate::app::App; }\n",
    );
    let found: Vec<String> = source.uses().into_iter().collect();
    assert_eq!(found, ["audit", "decide", "net", "state"]);
}

#[test]
fn resolves_imports_to_defining_file() {
    let sources = [
        Source::new("src/lib.rs", "pub mod net;\nmod dial;\npub use net::{stream::Stream as Link, Port};"),
        Source::new(
            "src/net/mod.rs",
            "mod stream;\npub mod port;\npub use self::{port::*, stream::Stream};\npub struct Net;",
        ),
        Source::new(
            "src/net/stream.rs",
            "use super::Net;\nuse super::port;\nfn f() -> port::Port {}\npub struct Stream;",
        ),
        Source::new("src/net/port.rs", "pub struct Port;\n#[cfg(test)]\nmod tests { use crate::dial::Dial; }"),
        Source::new("src/dial.rs", "use crate::{Link, Port, net};\nfn f() { net::Net; }\npub struct Dial;"),
        Source::new("src/main.rs", "use crate::dial::Dial;"),
    ];
    let graph = files::import_graph(&sources);
    let found: Vec<String> = graph
        .iter()
        .map(|(from, to)| format!("{from}: {}", to.keys().cloned().collect::<Vec<_>>().join(" ")))
        .collect();
    let dial = "src/dial.rs: src/net/mod.rs src/net/port.rs src/net/stream.rs";
    assert_eq!(found, [dial, "src/net/stream.rs: src/net/port.rs"]);
}

#[test]
fn reports_cycle_between_files() {
    let sources = [
        Source::new("src/lib.rs", "mod a;\nmod b;\nmod c;"),
        Source::new("src/a.rs", "use crate::b::B;\npub struct A;"),
        Source::new("src/b.rs", "use crate::c;\nfn f() { c::C; }\npub struct B;"),
        Source::new("src/c.rs", "pub struct C(super::a::A);"),
    ];
    let found = first_cycle(&files::import_graph(&sources));
    assert_eq!(found.as_deref(), Some("src/a.rs (B) > src/b.rs (C) > src/c.rs (A) > src/a.rs"));
}

/// Returns the `::`-separated paths that appear in backticks in a Markdown document.
fn quoted_paths(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let quoted = text.split('`').skip(1).step_by(2);
    let paths = quoted.map(|quoted| quoted.split(['(', ' ']).next().unwrap_or_default());
    let is_name = |part: &&str| !part.is_empty() && part.chars().all(|c| c.is_alphanumeric() || c == '_');
    let parts = paths.map(|path| {
        path.trim_start_matches("nova_policy::").trim_start_matches("nova_daemon::").split("::").collect::<Vec<_>>()
    });
    parts.filter(move |parts| parts.len() > 1 && parts.iter().all(is_name))
}

fn layer_of(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

/// Returns the supervisor's module import graph, with one example file for each edge.
fn module_graph() -> BTreeMap<String, BTreeMap<String, String>> {
    let mut graph: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for source in crate_sources("supervisor") {
        if ["lib", "main"].contains(&source.module.as_str()) {
            continue;
        }
        let uses = graph.entry(source.module.clone()).or_default();
        for to in source.uses() {
            if to != source.module {
                uses.entry(to).or_insert_with(|| source.path.clone());
            }
        }
    }
    graph
}

/// Returns the first import cycle, formatted as `a (import) > b (import) > a`.
fn first_cycle(graph: &files::ImportGraph) -> Option<String> {
    let mut finished = BTreeSet::new();
    graph.keys().find_map(|start| find_cycle(graph, start, &mut Vec::new(), &mut finished))
}

fn find_cycle<'a>(
    graph: &'a files::ImportGraph,
    node: &'a str,
    path: &mut Vec<(&'a str, &'a str)>,
    finished: &mut BTreeSet<&'a str>,
) -> Option<String> {
    if let Some(start) = path.iter().position(|(visited, _)| *visited == node) {
        let steps: Vec<String> = path[start..].iter().map(|(from, import)| format!("{from} ({import})")).collect();
        return Some(format!("{} > {node}", steps.join(" > ")));
    }
    if !finished.insert(node) {
        return None;
    }
    graph.get(node).into_iter().flatten().find_map(|(to, import)| {
        path.push((node, import));
        let found = find_cycle(graph, to, path, finished);
        path.pop();
        found
    })
}

fn assert_only_in(sources: &[Source], tokens: &[&str], allowed: impl Fn(&Source) -> bool) {
    let violations: Vec<String> = sources
        .iter()
        .filter(|source| !allowed(source))
        .flat_map(|source| {
            tokens.iter().filter(|token| contains_token(&source.code, token)).map(move |token| (source, token))
        })
        .map(|(source, token)| format!("{} contains `{token}`", source.path))
        .collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
