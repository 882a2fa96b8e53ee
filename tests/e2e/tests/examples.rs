//! What the documents say, held against the programs: the example runs, every command in a document exists, and the
//! operator's reference knows every key, reason and field of the sources.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use nova_supervisor::config::Config;

/// Binaries that the documents name. xtask checks its own commands.
const PROGRAMS: [&str; 8] = [
    "nova-supervisor",
    "nova-syscall-supervisor",
    "nova-policy",
    "nova-admission",
    "nova-relay",
    "nova-uds-csi",
    "nova-agent",
    "nova-lab",
];
/// Documents with commands.
const DOCUMENTS: [&str; 10] = [
    "README.md",
    "examples/standalone/README.md",
    "examples/node/README.md",
    "docs/kata.md",
    "docs/novalet.md",
    "docs/operator.md",
    "docs/profiles.md",
    "docs/sockets.md",
    "docs/syscalls.md",
    "docs/upgrade.md",
];
/// Documents that `cargo xtask` writes; a fresh copy may not have them yet.
const GENERATED_DOCUMENTS: [&str; 1] = ["docs/benchmarks.md"];
/// What the example prints, step by step.
const STEPS: [&str; 13] = [
    "configuration and endpoints are checked: no mistakes",
    "the node is ready: yes",
    "guest x reads an order: 200",
    "the app sees who calls: yes",
    "guest x reads an invoice: 403",
    "the app has seen it: no",
    "replay says that it would be refused now too: yes",
    "guest x reads the invoice without a restart: 200",
    "replay says that it would pass now: yes",
    "the partner reads an order: 200",
    "the same name from another CA: refused",
    "no certificate: refused",
    "the audit log says why: yes",
];
/// The example takes seconds; this is for a machine that does ten other things.
const TIMEOUT_SECONDS: &str = "240";
/// Loopback of its own, and no capability at all: what the example needs is what any user has.
const DROP_PRIVILEGES: &str =
    "ip link set lo up && exec setpriv --bounding-set=-all --inh-caps=-all --no-new-privs -- \"$@\"";

#[test]
#[ignore = "e2e: needs user namespaces, curl and openssl"]
fn standalone_example_runs_unprivileged() {
    let temp_dir = tempfile::Builder::new().prefix("nova-ex").tempdir().expect("a folder");
    let output = Command::new("timeout")
        .args(["--kill-after=10", TIMEOUT_SECONDS, "unshare", "--user", "--map-root-user", "--net", "--"])
        .args(["sh", "-c", DROP_PRIVILEGES, "sh"])
        .arg(root().join("examples/standalone/try.sh"))
        .arg(programs())
        .env("TMPDIR", temp_dir.path())
        .stdin(Stdio::null())
        .output()
        .expect("timeout and unshare are installed");
    let (stdout, stderr) = output_text(&output);
    assert!(output.status.success(), "the example failed:\n{stdout}\n{stderr}");
    let steps: Vec<&str> = stdout.lines().filter_map(|line| line.strip_prefix("ok: ")).collect();
    assert_eq!(steps, STEPS, "{stderr}");
    let leftovers: Vec<_> = std::fs::read_dir(temp_dir.path()).expect("readable").collect();
    assert!(leftovers.is_empty(), "left behind: {leftovers:?}");
}

#[test]
#[ignore = "e2e: needs user namespaces, curl and openssl"]
fn node_example_and_readme_commands_run() {
    let example = blocks(&read("examples/node/README.md"));
    // What the example does not do itself: questions to a node that runs.
    let readme = read("README.md");
    let operate = readme.split_once("## Operate it").expect("a heading").1.split("\n## ").next().unwrap_or_default();
    let extra_commands: Vec<String> = commands(operate).into_iter().filter(|line| !example.contains(line.as_str())).collect();
    assert!(extra_commands.len() >= 4, "{extra_commands:?}");
    let temp_dir = tempfile::Builder::new().prefix("nova-ex").tempdir().expect("a folder");
    // The binaries are built, and beside this test. On a busy machine a relay may not listen yet when somebody calls it.
    let prelude = format!(
        "mount -t tmpfs none /run\nip link set lo up\ncargo() {{ :; }}\nexport PATH={}:$PATH\n\
         curl() {{ command curl --retry 6 --retry-connrefused \"$@\"; }}\n",
        programs().display()
    );
    let script = format!("set -eux\n{prelude}{example}\n{}\necho done with it\n", extra_commands.join("\n"));
    let output = Command::new("timeout")
        .args(["--kill-after=10", TIMEOUT_SECONDS, "unshare", "--user", "--map-root-user", "--net", "--mount"])
        // Whatever is left running ends with the shell.
        .args(["--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", &script])
        .current_dir(root())
        .env("TMPDIR", temp_dir.path())
        .env_remove("http_proxy")
        .env_remove("no_proxy")
        .stdin(Stdio::null())
        .output()
        .expect("timeout and unshare are installed");
    let (stdout, stderr) = output_text(&output);
    assert!(output.status.success() && stdout.ends_with("done with it\n"), "it failed:\n{stdout}\n{stderr}");
    assert!(stdout.contains("no mistakes\n"), "{stdout}");
}

#[test]
fn standalone_config_fits_ten_lines() {
    let lines = read("examples/standalone/supervisor.toml").lines().filter(|line| !line.trim().is_empty()).count();
    assert!(lines <= 10, "{lines} lines");
}

#[test]
fn standalone_readme_matches_script() {
    let script = read("examples/standalone/try.sh");
    let known_programs = ["openssl", "nova-policy", "nova-supervisor", "nova-agent", "nova-relay", "nova-lab", "sed", "curl"];
    let mut missing = Vec::new();
    for line in commands(&read("examples/standalone/README.md")) {
        let Some(program) = line.split_whitespace().next().filter(|word| known_programs.contains(word)) else { continue };
        // The script adds where output goes, and takes a relay's input from a variable.
        let line = line.trim_end_matches('&').trim_end();
        let expected = line.strip_prefix("curl -i ").unwrap_or(line.strip_prefix("nova-relay < ").unwrap_or(line));
        if !script.contains(expected) {
            missing.push(format!("{program}: {line}"));
        }
    }
    assert!(missing.is_empty(), "not in try.sh:\n{}", missing.join("\n"));
}

#[test]
fn documented_commands_exist() {
    let mut errors = Vec::new();
    for document in DOCUMENTS {
        for line in commands(&read(document)) {
            if let Some(diagnostic) = check_command(&line) {
                errors.push(format!("{document}: {line}: {diagnostic}"));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn documented_configs_parse() {
    let (reference, example) = (read("docs/operator.md"), read("examples/node/supervisor.toml"));
    let blocks: Vec<&str> =
        reference.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("toml\n")).collect();
    assert!(blocks.len() >= 3, "{blocks:?}");
    for block in blocks {
        // Sections that it does not show are those of the example.
        let is_shown = |section: &&str| section.lines().any(|line| line.starts_with('[') && block.contains(line));
        let others: Vec<&str> = example.split("\n\n").filter(|section| !is_shown(section)).collect();
        let text = format!("{block}\n{}", others.join("\n\n"));
        if let Err(report) = Config::parse(&text, Path::new("/etc/nova/supervisor.toml")) {
            panic!("{report}\n{text}");
        }
    }
}

#[test]
fn documents_every_config_key() {
    let reference = read("docs/operator.md");
    let keys = configuration_keys();
    assert!(keys.len() >= 10 && keys["[node]"].contains("uid"), "the reader of the sources finds too little: {keys:?}");
    for (section, keys) in keys {
        let heading = format!("### `{section}`");
        let text = reference.split_once(&heading).unwrap_or_else(|| panic!("no heading {heading}")).1;
        let rows = text.split("\n##").next().unwrap_or_default();
        let documented: BTreeSet<String> = first_cells(rows);
        assert_eq!(documented, keys, "the keys of {section}");
    }
}

#[test]
fn documents_every_audit_reason() {
    let sources = read("supervisor/src/reason.rs");
    let labels = sources.split_once("fn as_str").expect("as_str").1.split("\n    }\n").next().expect("its body");
    let labels: BTreeSet<String> =
        labels.lines().filter_map(|line| Some(line.split_once("=> \"")?.1.split('"').next()?.to_owned())).collect();
    assert!(labels.len() > 30, "the reader of the sources finds too little: {labels:?}");
    let documented = first_cells(section("docs/operator.md", "## Reasons"));
    assert_eq!(documented, labels);
}

#[test]
fn documents_every_audit_field() {
    let sources = read("supervisor/src/audit/line.rs");
    let serializer = sources.split_once("impl Serialize for Line").expect("the writer").1;
    let mut fields = BTreeSet::new();
    for call in [".serialize_entry(\"", "text(&mut map, \"", "known(&mut map, \""] {
        fields.extend(serializer.split(call).skip(1).filter_map(|rest| rest.split('"').next()).map(str::to_owned));
    }
    assert!(fields.len() > 20, "the reader of the sources finds too little: {fields:?}");
    // The log itself adds it to each line.
    fields.insert("previous".to_owned());
    assert_eq!(first_cells(section("docs/operator.md", "## Audit log")), fields);
}

#[test]
fn documents_endpoint_and_bundle_reasons() {
    let listed = [
        ("supervisor/src/control/why.rs", "## Phases of an endpoint"),
        ("policy/bundle/src/error.rs", "## Bundles"),
        ("supervisor/src/policy/bundles/refusal.rs", "## Bundles"),
    ];
    for (file, heading) in listed {
        let documented = first_cells(section("docs/operator.md", heading));
        for line in read(file).lines() {
            let Some((_, rest)) = line.split_once("=> \"") else { continue };
            let label = rest.split('"').next().unwrap_or_default();
            let family = label.split_once('_').map(|(first, _)| format!("{first}_*")).unwrap_or_default();
            let known = documented.contains(label) || documented.contains(&family);
            assert!(label.is_empty() || known, "{file}: {label} is not in \"{heading}\" of docs/operator.md");
        }
    }
}

#[test]
fn agent_doc_lists_valid_reasons() {
    let source = read("supervisor/src/control/why.rs");
    let reasons: BTreeSet<&str> = source
        .split("=> \"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next())
        .filter(|label| !label.is_empty())
        .collect();
    let documented = first_cells(section("docs/novalet.md", "## What a supervisor refuses"));
    assert!(documented.len() > 20, "the reader of the page finds too little: {documented:?}");
    let unknown: Vec<_> = documented.iter().filter(|name| !reasons.contains(name.as_str())).collect();
    assert!(unknown.is_empty(), "no supervisor says {unknown:?}");
    // Those of what an agent sends; others are about what a supervisor waits for.
    let missing: Vec<_> = reasons.iter().filter(|name| name.starts_with("bad_") && !documented.contains(**name)).collect();
    assert!(missing.is_empty(), "not in docs/novalet.md: {missing:?}");
}

#[test]
fn documents_syscall_keys_and_reasons() {
    let reference = read("docs/syscalls.md");
    let literals_after = |file: &str, calls: &[&str]| -> BTreeSet<String> {
        let source = read(file);
        let source = source.split("#[cfg(test)]").next().unwrap_or_default();
        let names = calls.iter().flat_map(|call| source.split(call).skip(1)).filter_map(|rest| rest.split('"').next());
        names.map(str::to_owned).collect()
    };
    let mut names = literals_after("syscall-supervisor/src/config.rs", &[".optional(\"", ".required(\"", "file(\""]);
    names.extend(literals_after("syscall-supervisor/src/judge.rs", &["&str = \""]));
    names.extend(literals_after("syscall-supervisor/profile/src/decide.rs", &["=> \""]));
    assert!(names.len() > 25, "the reader of the sources finds too little: {names:?}");
    let missing: Vec<_> = names.iter().filter(|name| !reference.contains(&format!("`{name}`"))).collect();
    assert!(missing.is_empty(), "not in docs/syscalls.md: {missing:?}");
}

#[test]
fn readme_has_non_goals_and_valid_paths() {
    let readme = read("README.md");
    for goal in ["UDP and QUIC", "multi-tenant nodes", "transparent capture", "GPUs", "storage traffic"] {
        assert!(readme.contains(goal), "{goal}");
    }
    for document in ["README.md", "ARCHITECTURE.md"] {
        let text = read(document);
        let quoted = text.split('`').skip(1).step_by(2);
        let paths = quoted.filter(|word| word.ends_with(".rs") || (word.contains('/') && word.ends_with(".md")));
        for path in paths.filter(|path| !path.contains(['*', ' ', '{']) && !GENERATED_DOCUMENTS.contains(path)) {
            assert!(root().join(path).exists(), "{document} names {path}, which does not exist");
        }
    }
}

#[test]
fn documents_static_guest_builds() {
    let manifest = read("relay-guest/Cargo.toml");
    let programs = manifest.split("[[bin]]\nname = \"").skip(1).filter_map(|rest| rest.split('"').next());
    let programs: BTreeSet<&str> = programs.collect();
    for document in ["README.md", "docs/kata.md"] {
        let text = read(document);
        let (built, loop_body) = text.split_once("for program in ").and_then(|split| split.1.split_once("; do\n")).expect(document);
        assert_eq!(built.split(' ').collect::<BTreeSet<_>>(), programs, "{document}");
        assert!(loop_body.split("done").next().unwrap_or_default().contains("+crt-static"), "{document}");
    }
}

/// What is wrong with a command line of a document, if it is one of ours.
fn check_command(line: &str) -> Option<String> {
    let words: Vec<&str> =
        line.split_whitespace().take_while(|word| !["&", "&&", "|", "<", ">"].contains(word)).collect();
    let program = *words.first()?;
    if !PROGRAMS.contains(&program) || words.len() == 1 {
        return None;
    }
    let is_subcommand =
        |word: &&&str| word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') && !word.starts_with('-');
    let mut subcommand: Vec<&str> = words[1..].iter().take_while(is_subcommand).copied().collect();
    let mut output = help(program, &subcommand);
    // The last word may be an argument instead of a sub-command.
    if !output.status.success() && subcommand.len() > 1 {
        subcommand.pop();
        output = help(program, &subcommand);
    }
    let (stdout, stderr) = output_text(&output);
    if !output.status.success() {
        return Some(format!("{program} {} is no command: {stderr}", subcommand.join(" ")));
    }
    let options = words.iter().filter(|word| word.starts_with("--"));
    let unknown = options.map(|word| word.split('=').next().unwrap_or(word)).find(|option| !stdout.contains(option));
    if let Some(option) = unknown {
        return Some(format!("has no option {option}"));
    }
    // Values are read before the help is printed.
    let as_written = help(program, &words[1..]);
    (!as_written.status.success()).then(|| output_text(&as_written).1)
}

fn help(program: &str, subcommand: &[&str]) -> Output {
    let path = programs().join(program);
    Command::new(&path).args(subcommand).arg("--help").stdin(Stdio::null()).output().expect("the program starts")
}

/// All blocks marked `sh`, one after the other.
fn blocks(document: &str) -> String {
    document.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("sh\n")).collect()
}

/// The lines of all blocks marked `sh`.
fn commands(document: &str) -> Vec<String> {
    blocks(document).lines().map(|line| line.trim().to_owned()).filter(|line| !line.is_empty()).collect()
}

/// Every configuration key by section, from the calls that read them.
fn configuration_keys() -> BTreeMap<String, BTreeSet<String>> {
    let supervisor = ["sections", "sockets", "tables", "egress", "credentials"]
        .map(|file| read(&format!("supervisor/src/config/{file}.rs")))
        .concat();
    let common = read("common/daemon/src/config/common.rs").replace("\npub fn ", "\nfn ");
    let identity = read("supervisor/src/identity/source/mod.rs").replace("\n    pub fn read(", "\nfn identity_source(");
    let spire = read("supervisor/src/identity/source/spire/mod.rs")
        .replace("\n    pub(super) fn read(", "\nfn identity_source(");
    let source = supervisor + &common + &identity + &spire;
    let mut keys: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for function in source.replace("\npub(super) fn ", "\nfn ").split("\nfn ").skip(1) {
        let name = function.split(['(', '<']).next().unwrap_or_default();
        let section_call = ["document.section(\"", "document.optional_section(\"", "document.tables(\""]
            .iter()
            .find_map(|call| Some((*call, function.split_once(call)?.1.split('"').next()?)));
        // Some sections are read by more than one function.
        let section = match (section_call, name) {
            (Some(("document.tables(\"", table)), _) => format!("[[{table}]]"),
            (Some((_, section)), _) => format!("[{section}]"),
            (None, "key_source") => "[[tokens]]".to_owned(),
            (None, "vault_store") => "[credentials]".to_owned(),
            (None, "run_as") => "[node]".to_owned(),
            (None, "audit_file") => "[audit]".to_owned(),
            (None, "bundle_source") => "[policy]".to_owned(),
            (None, "identity_source" | "own_domain" | "trust") => "[identity]".to_owned(),
            (None, _) => continue,
        };
        let entry = keys.entry(section).or_default();
        for call in [
            ".required(\"",
            ".optional(\"",
            ".list(\"",
            ".table_of_lists(\"",
            "(&mut section, \"",
            "path(section, \"",
            "file(\"",
        ] {
            let found = function.split(call).skip(1).filter_map(|rest| rest.split('"').next());
            entry.extend(found.map(str::to_owned));
        }
    }
    keys
}

/// The names in backquotes in the first column of a Markdown table.
fn first_cells(text: &str) -> BTreeSet<String> {
    let cells = text.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

fn section(document: &str, heading: &str) -> &'static str {
    let text = read(document);
    let rest = text.split_once(&format!("\n{heading}\n")).unwrap_or_else(|| panic!("no {heading} in {document}")).1;
    rest.split("\n## ").next().unwrap_or_default().to_owned().leak()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn output_text(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the workspace").to_owned()
}

/// Returns the directory of the workspace's binaries.
fn programs() -> &'static Path {
    let dir = Path::new(env!("CARGO_BIN_EXE_nova-lab")).parent().expect("a directory");
    for program in PROGRAMS {
        assert!(dir.join(program).exists(), "{program} is not built; run `cargo test --workspace`");
    }
    dir
}
