//! Checks that the source tree follows the structure described in ARCHITECTURE.md.

use std::collections::BTreeSet;
use std::path::Path;

use crate::source::files::{ImportGraph, import_graph, sibling_graph};
use crate::source::{Source, contains_token, crate_sources, dependencies, document, linked_members, members, root};

/// The documents that describe the code's structure.
const MAPS: [&str; 8] = [
    "ARCHITECTURE.md",
    "common/README.md",
    "frontends/agent/README.md",
    "frontends/kubernetes/README.md",
    "frontends/local/README.md",
    "policy/README.md",
    "relay-guest/README.md",
    "supervisor/README.md",
];

/// Crates that must not be linked into a binary, directly or through other workspace crates.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 5] = [
    ("supervisor", &["nova-policy", "nova-profile", "nova-agent"]),
    ("syscall-supervisor", &["nova-engine", "nova-supervisor", "rustls"]),
    ("frontends/agent/agent", &["nova-engine", "nova-supervisor"]),
    ("frontends/kubernetes/csi", &["nova-model", "nova-bundle"]),
    ("relay-guest", &["nova-daemon", "rustls"]),
];

/// The only crates in the supervisors' directories that a front end may link. The other contracts are in `proto`.
const SUPERVISOR_CONTRACTS: [&str; 2] = ["supervisor/config", "syscall-supervisor/config"];

#[test]
fn crates_follow_dependency_rule() {
    let mut violations = Vec::new();
    for from in members() {
        for to in linked_members(&from) {
            if !may_link(&from, &to) {
                violations.push(format!("{from} must not link {to}"));
            }
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(linked_members("frontends/local/cli").iter().any(|dir| dir == "frontends/agent/kata"));
}

#[test]
fn dependency_rule_rejects_violations() {
    for (from, to) in [
        ("supervisor", "frontends/kubernetes/csi"),
        ("common/model", "frontends/agent/agent"),
        ("frontends/local/cli", "supervisor"),
        ("frontends/local/cli", "supervisor/identity"),
        ("frontends/agent/agent", "syscall-supervisor"),
        ("frontends/agent/agent", "relay-guest"),
        ("frontends/agent/agent", "frontends/local/api"),
        ("frontends/kubernetes/agent", "frontends/local/api"),
        ("frontends/local/node", "frontends/kubernetes/api"),
        ("frontends/local/cli", "frontends/kubernetes/controller"),
    ] {
        assert!(!may_link(from, to), "{from} may link {to}");
    }
}

#[test]
fn supervisor_imports_respect_layers() {
    // The document's table is the definition of the layers, top first.
    let document = document("ARCHITECTURE.md");
    let table = document.split("\n## ").find(|section| section.starts_with("Supervisor modules")).unwrap();
    let layers: Vec<&str> = table.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
    let layer = |module: &str| {
        layers.iter().position(|layer| *layer == module).unwrap_or_else(|| panic!("add {module} to ARCHITECTURE.md"))
    };
    let graph = sibling_graph(&crate_sources("supervisor"));

    for (from, imports) in graph.iter().filter(|(from, _)| !from.contains("::")) {
        for (to, import) in imports {
            assert!(layer(from) < layer(to), "{from} imports {to}, which is in a higher layer ({import})");
        }
    }

    assert!(graph["proxy"].contains_key("authz"), "the import graph is incomplete");
}

#[test]
fn modules_are_acyclic() {
    let mut cycles = Vec::new();
    for dir in members() {
        let sources = crate_sources(&dir);
        let graphs = [import_graph(&sources), sibling_graph(&sources)];
        cycles.extend(graphs.iter().filter_map(first_cycle).map(|cycle| format!("{dir}: {cycle}")));
    }
    assert!(cycles.is_empty(), "{}", cycles.join("\n"));
}

#[test]
fn crate_dependencies_respect_layers() {
    for dir in members().into_iter().filter(|dir| !dir.starts_with("tests/")) {
        let linked = dependencies(&dir);
        let rules = FORBIDDEN_DEPENDENCIES.iter().filter(|(name, _)| *name == dir).flat_map(|(_, names)| *names);
        for name in rules.chain(&["nova-testkit"]) {
            assert!(!linked.contains(*name), "{dir} must not depend on {name}");
        }
    }

    assert!(!dependencies("tests/programs").contains("nova-testkit"), "guest images must not include the test kit");
    assert!(dependencies("frontends/agent/agent").contains("jsonwebtoken"), "indirect dependencies are missing");
}

#[test]
fn only_kubernetes_crates_link_its_libraries() {
    for dir in members().into_iter().filter(|dir| !dir.starts_with("frontends/kubernetes/")) {
        let linked = dependencies(&dir);
        assert!(!["kube", "k8s-openapi", "schemars"].iter().any(|name| linked.contains(*name)), "{dir}");
    }
    assert!(dependencies("frontends/kubernetes/controller").contains("schemars"));
}

#[test]
fn confines_unsafe_to_sys_modules() {
    let sources: Vec<Source> = members().iter().flat_map(|dir| crate_sources(dir)).collect();
    assert_only_in(&sources, &["unsafe {", "unsafe fn", "unsafe impl", "allow(unsafe_code"], |source| {
        source.path.starts_with("common/alloc/") || source.module_path().iter().any(|module| module == "sys")
    });
}

#[test]
fn only_net_creates_sockets() {
    let constructors = ["TcpStream::connect", "TcpSocket::new", "UdpSocket::bind", "Socket::new(", "TcpListener::bind"];
    assert_only_in(&supervisor_sources(), &constructors, |source| is_in_module(source, "net"));
}

#[test]
fn only_dial_connects_upstream() {
    let sources = supervisor_sources();
    for tokens in [&["outbound::connect", "outbound::{"][..], &["ping::send"]] {
        assert_only_in(&sources, tokens, |source| is_in_module(source, "dial"));
    }
}

#[test]
fn only_authz_calls_the_engine() {
    assert_only_in(&supervisor_sources(), &["Evaluator"], |source| is_in_module(source, "authz"));
}

#[test]
fn confines_grpc_to_control_and_spire() {
    let sources = supervisor_sources();
    assert_only_in(&sources, &["nova_proto::control"], |source| is_in_module(source, "control"));
    let is_spire = |source: &Source| source.path.starts_with("supervisor/identity/src/source/spire/");
    assert_only_in(&sources, &["spire_api::"], is_spire);
    assert_only_in(&sources, &["tonic::"], |source| is_in_module(source, "control") || is_spire(source));
}

#[test]
fn architecture_doc_matches_sources() {
    let maps = MAPS.map(document).concat();
    let sources: Vec<Source> = members().iter().flat_map(|dir| crate_sources(dir)).collect();

    let mut undefined: Vec<_> = quoted_paths(&maps).collect();
    undefined.retain(|path| !sources.iter().any(|source| source.defines(path)));
    assert!(undefined.is_empty(), "not defined: {undefined:?}");

    for span in maps.split('`').skip(1).step_by(2) {
        let is_path = span.split_once('/').is_some_and(|(top, _)| !top.is_empty() && root().join(top).is_dir());
        assert!(!is_path || root().join(span).exists(), "{span} does not exist");
    }

    for dir in members().iter().filter(|dir| !dir.starts_with("tests/")) {
        assert!(maps.contains(&format!("`{dir}`")), "add {dir} to a table of crates");
    }
}

#[test]
fn sizes_of_trusted_code_are_current() {
    let document = document("ARCHITECTURE.md");
    let table = document.split("\n## ").find(|section| section.starts_with("Trusted code")).unwrap();
    let mut unlisted = members();

    for row in table.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
        let stated = cells[2].parse::<usize>().unwrap() * 1000;

        let crates = unlisted.extract_if(.., |dir| Path::new(dir).starts_with(cells[1]));
        let actual: usize = crates.filter(|dir| dir != "supervisor/kube").map(|dir| count_lines(&dir)).sum();
        assert!(stated.abs_diff(actual) <= 500 + actual / 10, "{} now has {actual} lines", cells[1]);
    }

    assert!(unlisted.iter().all(|dir| dir == "xtask" || dir.starts_with("tests/")), "{unlisted:?}");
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

    let graph = import_graph(&sources);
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

    let found = first_cycle(&import_graph(&sources));
    assert_eq!(found.as_deref(), Some("src/a.rs (B) > src/b.rs (C) > src/c.rs (A) > src/a.rs"));
}

#[test]
fn reports_cycle_between_directories() {
    let sources = [
        Source::new("src/lib.rs", "mod a;\nmod b;"),
        Source::new("src/a/mod.rs", "mod x;\npub mod y;"),
        Source::new("src/a/x.rs", "use crate::b::B;"),
        Source::new("src/a/y.rs", "pub struct Y;"),
        Source::new("src/b.rs", "pub struct B(crate::a::y::Y);"),
    ];
    assert_eq!(first_cycle(&import_graph(&sources)), None);

    let found = first_cycle(&sibling_graph(&sources));
    assert_eq!(found.as_deref(), Some("a (B in src/a/x.rs) > b (Y in src/b.rs) > a"));
}

/// Returns the sources of the supervisor and of the libraries in its directory.
fn supervisor_sources() -> Vec<Source> {
    let mut dirs = members();
    dirs.retain(|dir| dir.split('/').next() == Some("supervisor") && dir != "supervisor/kube");
    dirs.iter().flat_map(|dir| crate_sources(dir)).collect()
}

/// Returns whether `source` belongs to a top-level module of the supervisor itself.
fn is_in_module(source: &Source, module: &str) -> bool {
    source.path.starts_with("supervisor/src/") && source.module == module
}

fn count_lines(dir: &str) -> usize {
    crate_sources(dir).iter().flat_map(|source| source.code.lines()).filter(|line| !line.trim().is_empty()).count()
}

/// The dependency rule of ARCHITECTURE.md, for the directories of two crates.
fn may_link(from: &str, to: &str) -> bool {
    let from_parts: Vec<&str> = from.split('/').collect();
    let to_parts: Vec<&str> = to.split('/').collect();

    match (from_parts.as_slice(), to_parts.as_slice()) {
        (["tests" | "xtask", ..], _) => true,
        (_, ["tests" | "xtask" | "relay-guest", ..]) => false,
        (["frontends", ..], ["supervisor" | "syscall-supervisor", ..]) => SUPERVISOR_CONTRACTS.contains(&to),
        (["frontends", ..], ["frontends", "agent", ..]) => true,
        (["frontends", "local", "cli"], ["frontends", "kubernetes", "api"]) => true,
        (["frontends", own, ..], ["frontends", other, ..]) => own == other,
        (_, ["frontends", ..]) => false,
        _ => true,
    }
}

/// Returns the `::`-separated paths in a document's code spans, without the crate name.
fn quoted_paths(text: &str) -> impl Iterator<Item = Vec<&str>> {
    let is_name = |part: &&str| !part.is_empty() && part.chars().all(|c| c.is_alphanumeric() || c == '_');
    let paths = text.split('`').skip(1).step_by(2).map(|quoted| quoted.split("::").collect::<Vec<_>>());
    paths
        .filter(move |parts| parts.len() > 1 && parts.iter().all(is_name))
        .map(|parts| parts.into_iter().filter(|part| !part.starts_with("nova_")).collect())
}

/// Returns the first import cycle, formatted as `a (import) > b (import) > a`.
fn first_cycle(graph: &ImportGraph) -> Option<String> {
    let mut finished = BTreeSet::new();
    graph.keys().find_map(|start| find_cycle(graph, start, &mut Vec::new(), &mut finished))
}

fn find_cycle<'a>(
    graph: &'a ImportGraph,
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

/// Asserts that `tokens` occur in allowed files, so that they are not stale, and nowhere else.
fn assert_only_in(sources: &[Source], tokens: &[&str], allowed: impl Fn(&Source) -> bool) {
    let mut users =
        sources.iter().filter(|source| tokens.iter().any(|token| contains_token(&source.code, token))).peekable();
    assert!(users.peek().is_some(), "none of {tokens:?} is used; update this test");
    let violations: Vec<&str> = users.filter(|source| !allowed(source)).map(|source| source.path.as_str()).collect();
    assert!(violations.is_empty(), "{tokens:?} must not be used in {violations:?}");
}
