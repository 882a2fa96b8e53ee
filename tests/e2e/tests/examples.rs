//! Checks the documentation against the programs: the examples run, documented commands exist, links resolve, and the
//! reference covers every config key, reason and audit field.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use nova_audit::{Reason, SyscallReason};
use nova_proto::phase::PhaseReason;
use nova_supervisor_config::Config;
use nova_testkit::programs::stdout_stderr;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};
use strum::VariantNames;

use crate::source::{document as read, root};

/// Binaries used in the documentation. xtask checks its own commands.
const PROGRAMS: [&str; 9] = [
    "nova-conform",
    "nova-supervisor",
    "nova-syscall-supervisor",
    "nova-policy",
    "nova-controller",
    "nova-relay",
    "nova-uds-csi",
    "nova-agent",
    "nova-lab",
];
/// An unknown config key or section that resembles no valid one.
const PROBE: &str = "zzzzzzzzzzzz";
/// Expected output of the standalone example, one entry per step.
const STEPS: [&str; 13] = [
    "configuration and endpoints are checked: configuration is valid",
    "the node is ready: yes",
    "guest x reads an order: 200",
    "the app receives the caller's identity: yes",
    "guest x reads an invoice: 403",
    "the denied request reached the app: no",
    "replay still denies the request: yes",
    "guest x reads the invoice without a restart: 200",
    "replay now allows the request: yes",
    "the partner reads an order: 200",
    "the same SPIFFE ID from another CA: rejected",
    "no certificate: rejected",
    "the audit log records the reason: yes",
];
/// The example takes seconds. This allows for a heavily loaded machine.
const TIMEOUT_SECONDS: &str = "240";
/// Brings up loopback and drops all capabilities, to show that the example runs as an ordinary user.
const DROP_PRIVILEGES: &str =
    "ip link set lo up && exec setpriv --bounding-set=-all --inh-caps=-all --no-new-privs -- \"$@\"";

#[test]
#[ignore = "needs user namespaces and lab tools"]
fn standalone_example_runs_unprivileged() {
    let temp_dir = tempfile::Builder::new().prefix("nova-ex").tempdir().unwrap();
    let output = Command::new("timeout")
        .args(["--kill-after=10", TIMEOUT_SECONDS, "unshare", "--user", "--map-root-user", "--net", "--"])
        .args(["sh", "-c", DROP_PRIVILEGES, "sh"])
        .arg(root().join("examples/standalone/try.sh"))
        .arg(programs())
        .env("TMPDIR", temp_dir.path())
        .stdin(Stdio::null())
        .output()
        .expect("failed to run timeout; is it installed?");

    let (stdout, stderr) = stdout_stderr(&output);
    assert!(output.status.success(), "the example failed:\n{stdout}\n{stderr}");

    let steps: Vec<&str> = stdout.lines().filter_map(|line| line.strip_prefix("ok: ")).collect();
    assert_eq!(steps, STEPS, "{stderr}");

    let leftovers: Vec<_> = std::fs::read_dir(temp_dir.path()).unwrap().collect();
    assert!(leftovers.is_empty(), "left behind: {leftovers:?}");
}

#[test]
#[ignore = "needs user namespaces and lab tools"]
fn node_tutorial_runs() {
    run_guide(&code_blocks(&read("docs/node/tutorial.md"), "sh").concat());
}

#[test]
#[ignore = "needs user namespaces and lab tools"]
fn ghostunnel_guide_runs() {
    run_guide(&code_blocks(&read("docs/node/ghostunnel.md"), "sh").concat());
}

#[test]
fn cookbook_verdicts_hold() {
    let page = read("docs/node/cookbook.md");
    let dir = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-ec", script]).env("PATH", programs()).current_dir(dir.path()).output().unwrap()
    };

    let files = code_blocks(&page, "yaml");
    let verdicts = code_blocks(&page, "text");
    let commands = commands(&page);
    assert!(verdicts.len() >= 10 && files.len() == verdicts.len() + 1, "a recipe lacks its rules or verdicts");

    std::fs::write(dir.path().join("endpoints.yaml"), &files[0]).unwrap();
    let lint = "nova-policy lint --rules rules.yaml --workloads endpoints.yaml";
    for (index, (rules, verdicts)) in files[1..].iter().zip(verdicts).enumerate() {
        std::fs::write(dir.path().join("rules.yaml"), rules).unwrap();

        // The key and the sample query belong to the first recipe.
        let build = if index == 0 { commands.join("\n") } else { commands[1].clone() };
        let output = shell(&format!("{lint}\n{build}"));
        assert!(output.status.success(), "{rules}{output:?}");

        for (verdict, pair) in verdicts.lines().map(|line| line.split_once(' ').unwrap()) {
            let output = shell(&format!("nova-policy decide --bundle bundle.tar.gz --pair '{}'", pair.trim()));
            assert_eq!(output.status.code(), Some(if verdict == "allow" { 0 } else { 2 }), "{pair}: {output:?}");
        }
    }
}

#[test]
fn standalone_config_fits_ten_lines() {
    let lines = read("examples/standalone/supervisor.toml").lines().filter(|line| !line.trim().is_empty()).count();
    assert!(lines <= 10, "{lines} lines");
}

#[test]
fn standalone_readme_matches_script() {
    let script = collapse_whitespace(&read("examples/standalone/try.sh").replace("\\\n", " "));
    let known_programs =
        ["openssl", "nova-policy", "nova-supervisor", "nova-agent", "nova-relay", "nova-lab", "sed", "curl"];
    let mut missing = Vec::new();
    for line in commands(&read("examples/standalone/README.md")) {
        let Some(program) = line.split_whitespace().next().filter(|word| known_programs.contains(word)) else {
            continue;
        };

        // The script adds output redirection, and reads the relay's input from a variable.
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
    let mut checked = 0;
    for (path, text) in markdown_files() {
        for line in commands(&text) {
            checked += usize::from(line.starts_with("nova-"));
            errors.extend(check_command(&line).map(|error| format!("{path}: {line}: {error}")));
        }
    }

    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(checked > 50, "found only {checked} commands");
}

#[test]
fn documented_configs_parse() {
    let example: toml::Table = read("deploy/etc/supervisor-a.toml").parse().unwrap();
    let mut checked = 0;
    for (path, text) in markdown_files() {
        if !path.starts_with("docs/") {
            continue;
        }
        for block in code_blocks(&text, "toml") {
            // Take the sections that the block omits from the example.
            let mut config = example.clone();
            config.extend(block.parse::<toml::Table>().unwrap());
            if let Err(report) = Config::parse(&config.to_string(), Path::new("/etc/nova/supervisor.toml")) {
                panic!("{path}: {report}\n{block}");
            }
            checked += 1;
        }
    }

    assert!(checked >= 8, "found only {checked} configurations");
}

#[test]
fn documents_every_config_key() {
    let reference = read("docs/reference/configuration.md");
    let mut documented = BTreeMap::new();
    for text in reference.split("\n## `").skip(1) {
        let header = text.split('`').next().unwrap();
        let keys = first_cells(text, "Key");
        assert_eq!(keys, accepted_names(&format!("{header}\n{PROBE} = 1")), "keys of {header}");
        documented.insert(header.trim_matches(['[', ']']).to_owned(), keys);
    }

    assert!(documented["node"].contains("uid"));
    assert_eq!(documented.into_keys().collect::<BTreeSet<_>>(), accepted_names(&format!("[{PROBE}]")));
}

#[test]
fn documents_every_audit_reason() {
    assert_eq!(first_cells(&read("docs/reference/reasons.md"), "Reason"), variant_labels::<Reason>());
}

#[test]
fn documents_every_audit_field() {
    let schema: serde_json::Value = serde_json::from_str(&read("docs/schemas/audit.schema.json")).unwrap();
    let fields: BTreeSet<_> = schema["$defs"]["network"]["properties"].as_object().unwrap().keys().cloned().collect();
    assert_eq!(first_cells(&read("docs/reference/audit-log.md"), "Field"), fields);
}

#[test]
fn documents_endpoint_and_bundle_reasons() {
    let listed = [
        (phase_reasons(), "docs/reference/phases.md"),
        (reason_labels("policy/bundle/src/error.rs"), "docs/reference/bundles.md"),
        (reason_labels("policy/engine/src/engine/mod.rs"), "docs/reference/bundles.md"),
        (reason_labels("supervisor/src/policy/bundles/rejection.rs"), "docs/reference/bundles.md"),
    ];
    for (labels, page) in listed {
        let documented = first_cells(&read(page), "Reason");
        for label in labels {
            let family = label.split_once('_').map(|(first, _)| format!("{first}_*")).unwrap_or_default();
            assert!(documented.contains(&label) || documented.contains(&family), "{label} is not in {page}");
        }
    }
}

#[test]
fn markdown_links_resolve() {
    let mut errors = Vec::new();
    let mut checked = 0;
    for (path, text) in markdown_files() {
        for link in relative_links(&text) {
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let page = root().join(&path);
            let target = if file.is_empty() { page } else { page.with_file_name(file) };
            if !resolves(&target, anchor) {
                errors.push(format!("{path}: {link}"));
            } else if path.starts_with("docs/") && file.matches("../").count() >= path.matches('/').count() {
                errors.push(format!("{path}: {link} is in neither the rendered book nor an installation"));
            }

            checked += 1;
        }
    }

    assert!(errors.is_empty(), "broken links:\n{}", errors.join("\n"));
    assert!(checked > 100, "found only {checked} links");
}

/// Covers error messages, comments, the chart, the alerts and the units.
#[test]
fn pages_named_in_sources_exist() {
    let mut errors = Vec::new();
    let mut checked = 0;
    for (path, text) in text_files() {
        for (start, _) in text.match_indices("docs/") {
            let word = text[start..].split(|c: char| !c.is_alphanumeric() && !"/.#_-".contains(c)).next().unwrap();
            let link = word.trim_end_matches('.');
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));

            let is_url = text[..start].rsplit(char::is_whitespace).next().unwrap().contains("https://");
            if is_url || !is_markdown(file) {
                continue;
            }

            if !resolves(&root().join(file), anchor) {
                errors.push(format!("{path}: {link}"));
            }
            checked += 1;
        }
    }

    assert!(errors.is_empty(), "missing pages or headings:\n{}", errors.join("\n"));
    assert!(checked > 100, "found only {checked} references");
}

#[test]
fn summary_lists_every_page() {
    let files = markdown_files();
    let pages = files.keys().filter_map(|path| path.strip_prefix("docs/")).filter(|page| *page != "SUMMARY.md");
    let listed: BTreeSet<String> = relative_links(&files["docs/SUMMARY.md"]).collect();
    assert_eq!(listed, pages.map(str::to_owned).collect());
}

#[test]
fn documents_syscall_keys_and_reasons() {
    let reference = read("docs/reference/syscalls.md");
    let scrape =
        |file: &str, prefixes: &[&str]| literals_after(read(file).split("#[cfg(test)]").next().unwrap(), prefixes);
    let mut names = scrape("syscall-supervisor/config/src/lib.rs", &[".optional(\"", ".required(\"", "file(\""]);
    names.extend(variant_labels::<SyscallReason>());
    assert!(names.len() > 25, "too few names found in the source: {names:?}");

    let missing: Vec<_> = names.iter().filter(|name| !reference.contains(&format!("`{name}`"))).collect();
    assert!(missing.is_empty(), "not in docs/reference/syscalls.md: {missing:?}");
}

#[test]
fn readme_is_short_and_valid() {
    let readme = read("README.md");
    assert!(readme.lines().count() < 160, "move details to docs/");

    for goal in ["inbound UDP", "GPUs", "storage traffic"] {
        assert!(readme.contains(goal), "{goal}");
    }

    for document in ["README.md", "ARCHITECTURE.md"] {
        let text = read(document);
        let quoted = text.split('`').skip(1).step_by(2);
        let paths = quoted.filter(|word| word.ends_with(".rs") || (word.contains('/') && word.ends_with(".md")));
        for path in paths.filter(|path| !path.contains(['*', ' ', '{'])) {
            assert!(root().join(path).exists(), "{document} names {path}, which does not exist");
        }
    }
}

/// Runs documented commands as root of a private host, and returns their output. Panics if one fails.
fn run_guide(commands: &str) -> String {
    let temp_dir = tempfile::Builder::new().prefix("nova-ex").tempdir().unwrap();

    // The binaries are already built, so stub out cargo.
    let prelude = "set -eux\nmount -t tmpfs none /run\nip link set lo up\ncargo() { :; }";
    let script = format!("{prelude}\nexport PATH={}:$PATH\n{commands}\necho finished\n", programs().display());
    let output = Command::new("timeout")
        .args(["--kill-after=10", TIMEOUT_SECONDS, "unshare", "--user", "--map-root-user", "--net", "--mount"])
        // The PID namespace kills any remaining processes when the shell exits.
        .args(["--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", &script])
        .current_dir(root())
        .env("TMPDIR", temp_dir.path())
        .env_remove("http_proxy")
        .env_remove("no_proxy")
        .stdin(Stdio::null())
        .output()
        .expect("failed to run timeout; is it installed?");

    let (stdout, stderr) = stdout_stderr(&output);
    assert!(output.status.success() && stdout.ends_with("finished\n"), "the commands failed:\n{stdout}\n{stderr}");
    stdout
}

/// Checks a documented command line and returns an error message if it is invalid. Ignores third-party commands.
fn check_command(line: &str) -> Option<String> {
    let mut open_quote = None;
    let is_separator = |character: char| {
        match open_quote {
            None if matches!(character, '"' | '\'') => open_quote = Some(character),
            Some(quote) if quote == character => open_quote = None,
            _ => {}
        }
        character == ' ' && open_quote.is_none()
    };

    let words = line.split(is_separator).filter(|word| !word.is_empty());
    let words: Vec<&str> = words.take_while(|word| !["&", "&&", "|", "<", ">", "2>", "#"].contains(word)).collect();
    let program = *words.first()?;
    let needs_no_state = matches!(words[..], ["nova", "doctor" | "completions", ..]);

    if program == "nova" && !needs_no_state {
        // After the image, `--help` would go to the container. Without a state directory, nova stops after parsing.
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &words.join(" ")]).env("PATH", programs()).env("NOVA_HOME", "/dev/null/nova");
        let (_, stderr) = stdout_stderr(&shell.stdin(Stdio::null()).output().unwrap());
        let lacks_log = words.contains(&"--log") && stderr.starts_with("nova: cannot read");
        let is_parsed = stderr.contains("/dev/null/nova") || stderr.contains("kubectl is not on PATH") || lacks_log;
        return (!is_parsed).then_some(stderr);
    }

    if !(PROGRAMS.contains(&program) || needs_no_state) || words.len() == 1 {
        return None;
    }

    let is_subcommand =
        |word: &&&str| word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') && !word.starts_with('-');
    let mut subcommand: Vec<&str> = words[1..].iter().take_while(is_subcommand).copied().collect();
    let mut output = help(program, &subcommand);

    // The last word may be an argument rather than a subcommand.
    if !output.status.success() && subcommand.len() > 1 {
        subcommand.pop();
        output = help(program, &subcommand);
    }

    let (stdout, stderr) = stdout_stderr(&output);
    if !output.status.success() {
        return Some(format!("{program} {} is not a command: {stderr}", subcommand.join(" ")));
    }

    let options = words.iter().filter(|word| word.starts_with("--"));
    let unknown = options.map(|word| word.split('=').next().unwrap_or(word)).find(|option| !stdout.contains(option));
    if let Some(option) = unknown {
        return Some(format!("unknown option {option}"));
    }

    // clap validates argument values before it prints the help.
    let as_written = help(program, &words[1..]);
    (!as_written.status.success()).then(|| stdout_stderr(&as_written).1)
}

fn help(program: &str, subcommand: &[&str]) -> Output {
    let path = programs().join(program);
    Command::new(&path).args(subcommand).arg("--help").env_remove("COLUMNS").stdin(Stdio::null()).output().unwrap()
}

/// Returns the text of every Markdown file in the workspace, by relative path.
pub(crate) fn markdown_files() -> BTreeMap<String, String> {
    text_files().into_iter().filter(|(path, _)| is_markdown(path)).collect()
}

fn is_markdown(path: &str) -> bool {
    Path::new(path).extension().is_some_and(|extension| extension == "md")
}

/// Returns every UTF-8 file outside hidden and build directories, by relative path.
fn text_files() -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    let mut pending = vec![root().to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let path = entry.path();
            let name = entry.file_name().into_string().unwrap();
            if entry.file_type().unwrap().is_dir() && !name.starts_with('.') && name != "target" {
                pending.push(path);
            } else if let Ok(text) = std::fs::read_to_string(&path) {
                let relative = path.strip_prefix(root()).unwrap().display().to_string();
                files.insert(relative, text);
            }
        }
    }

    files
}

/// Returns the contents of the fenced code blocks in `language`.
pub(crate) fn code_blocks(markdown: &str, language: &str) -> Vec<String> {
    let mut events = Parser::new(markdown);
    let mut blocks = Vec::new();
    while let Some(event) = events.next() {
        if matches!(event, Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(info))) if &*info == language) {
            blocks.push(text_until(&mut events, TagEnd::CodeBlock));
        }
    }

    blocks
}

/// Returns the commands in all `sh` code blocks, with continuation lines joined.
fn commands(markdown: &str) -> Vec<String> {
    let script = code_blocks(markdown, "sh").concat().replace("\\\n", " ");
    script.lines().map(collapse_whitespace).filter(|line| !line.is_empty()).collect()
}

fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn relative_links(markdown: &str) -> impl Iterator<Item = String> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) if !dest_url.contains(':') => {
            Some(dest_url.into_string())
        }
        _ => None,
    })
}

/// Returns whether a file exists and, unless `anchor` is empty, has that heading.
fn resolves(file: &Path, anchor: &str) -> bool {
    file.exists() && (anchor.is_empty() || anchors(&std::fs::read_to_string(file).unwrap()).contains(anchor))
}

/// Returns the anchors that mdBook and GitHub generate for the headings.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut events = Parser::new(markdown);
    let mut anchors = BTreeSet::new();
    while let Some(event) = events.next() {
        if let Event::Start(Tag::Heading { level, .. }) = event {
            let title = text_until(&mut events, TagEnd::Heading(level)).to_lowercase().replace(' ', "-");
            anchors.insert(title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect());
        }
    }

    anchors
}

fn text_until(events: &mut Parser<'_>, end: TagEnd) -> String {
    let inner = events.take_while(|event| *event != Event::End(end));
    inner
        .filter_map(|event| match event {
            Event::Text(text) | Event::Code(text) => Some(text.into_string()),
            _ => None,
        })
        .collect()
}

/// Returns the backticked names in the first column of the tables whose first heading is `heading`.
pub(crate) fn first_cells(markdown: &str, heading: &str) -> BTreeSet<String> {
    let start = format!("\n| {heading} |");
    let rows = markdown.split(&start).skip(1).flat_map(|table| table.lines().take_while(|row| !row.is_empty()).skip(2));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// Returns the names that the config parser offers in place of [`PROBE`] in `config`.
fn accepted_names(config: &str) -> BTreeSet<String> {
    let Err(report) = Config::parse(config, Path::new("supervisor.toml")) else { panic!("accepted {config}") };
    let unknown = report.problems.iter().find(|problem| problem.subject.ends_with(PROBE)).expect(config);
    unknown.remedy.split_once("expected one of: ").unwrap().1.split(", ").map(str::to_owned).collect()
}

fn variant_labels<T: VariantNames>() -> BTreeSet<String> {
    T::VARIANTS.iter().map(|label| (*label).to_owned()).collect()
}

/// Omits the empty label, and the variants whose own label is never reported.
fn phase_reasons() -> BTreeSet<String> {
    variant_labels::<PhaseReason>().into_iter().filter(|label| !matches!(&**label, "" | "socket" | "unknown")).collect()
}

/// Returns the strings of the match arms in the file's `reason` method.
fn reason_labels(file: &str) -> BTreeSet<String> {
    let source = read(file);
    let method = source.split_once("fn reason").unwrap().1.split("\n    }\n").next().unwrap();
    let labels = literals_after(method, &["=> \""]);
    assert!(labels.len() > 5, "too few labels found in {file}: {labels:?}");
    labels
}

/// Returns the string literals that follow any of `prefixes`, which end with the opening quote.
fn literals_after(source: &str, prefixes: &[&str]) -> BTreeSet<String> {
    let rests = prefixes.iter().flat_map(|prefix| source.split(prefix).skip(1));
    rests.filter_map(|rest| rest.split('"').next()).map(str::to_owned).collect()
}

/// Returns the directory of the workspace's binaries.
fn programs() -> &'static Path {
    let dir = Path::new(env!("CARGO_BIN_EXE_nova-lab")).parent().unwrap();
    for program in PROGRAMS {
        assert!(dir.join(program).exists(), "{program} is not built; run `cargo test --workspace`");
    }
    dir
}
