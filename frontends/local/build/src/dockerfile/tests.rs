use super::*;

fn parse(text: &str) -> Result<Template, ScanError> {
    Template::parse(text, &[("GIVEN".to_owned(), "2".to_owned())].into(), "amd64")
}

fn images(text: &str, target: Option<&str>) -> Result<String, ScanError> {
    Ok(Vec::from_iter(parse(text)?.base_images(target)?).join(" "))
}

#[test]
fn finds_base_images() {
    for (text, expected) in [
        ("FROM scratch", ""),
        ("\u{feff}from \\\r\n# comment\r\n\r\n  a as a\r\nFROM A", "a"),
        ("# escape=`\nFROM `\n a", "a"),
        ("ARG GIVEN=1 B=\"b\"\nARG C=${B}:$GIVEN\nFROM $C", "b:2"),
        ("ARG UNUSED=${A%b}\nFROM a:${GIVEN:-${TARGETARCH}}${TARGETOS:+-x}", "a:amd64-x"),
        ("FROM --platform=$BUILDPLATFORM a\nFROM b\nCOPY --from=0 / /\nCOPY --link --from=c / /", "a b c"),
        ("FROM a\nRUN --mount=type=bind,from=b,target=/b cp --from=c", "a b"),
        ("FROM --platform=linux/s390x unused\nFROM a", "a"),
        ("FROM a\nRUN psql <<-'END'\nFROM users\n\tEND\nRUN echo ' <<X'\nCOPY --from=b / /", "a b"),
    ] {
        assert_eq!(images(text, None).unwrap(), expected, "{text}");
    }

    assert_eq!(images("FROM a AS first\nFROM b", Some("first")).unwrap(), "a");
}

#[test]
fn reports_unusable_dockerfiles() {
    assert_eq!(images("COPY --from=a / /", None), Err(ScanError::NoStage));
    assert_eq!(images("FROM a", Some("b")), Err(ScanError::UnknownTarget("b".into())));
    assert_eq!(images("FROM --platform=linux/s390x a", None), Err(ScanError::ForeignPlatform("linux/s390x".into())));

    let doubling = format!("ARG A=a\n{}FROM $A", "ARG A=$A$A\n".repeat(64));
    let nested = format!("FROM {}", "${A:-".repeat(100_000));
    for text in [&doubling, &nested, "FROM ${A%b}"] {
        assert!(matches!(images(text, None), Err(ScanError::Expansion(_))));
    }
}

#[test]
fn replaces_only_images() {
    let text = "# a\nFROM a AS a\nRUN a \\\n a\nFROM b\nRUN --mount=from=A,dst=/a --mount=from=b,dst=/b <<E\nb\nE\n";
    let replacements = [("a".into(), "1".into()), ("b".into(), "2".into())].into();

    let expected =
        "# a\nFROM 1 AS a\nRUN a \\\n a\nFROM 2\nRUN --mount=from=a,dst=/a --mount=from=2,dst=/b <<E\nb\nE\n";
    assert_eq!(parse(text).unwrap().render(&replacements), expected);
}

#[test]
fn ignores_like_docker() {
    let rules = "#note\n /.env \r\n**/*.py[co]\n*.md\n!README.md\n./data/\n!data/*/keep\nlog?/**\n(a)+";
    let rules = IgnoreRules::parse(rules).unwrap();

    for path in [".env", "a.pyc", "a/b\n/c.pyo", "a.md", "data", "data/a/b", "logs/a/b", "(a)+"] {
        assert!(rules.excludes(path), "{path}");
    }
    for path in ["", "#note", "a/.env", ".envrc", "a.py", "a/b.md", "README.md", "data/a/keep/b", "logs", "a"] {
        assert!(!rules.excludes(path), "{path}");
    }

    assert_eq!(
        ["data", "data/a", "data/a/b", "logs"].map(|dir| rules.may_include_below(dir)),
        [true, true, false, false]
    );
    assert!(IgnoreRules::parse("[a").is_err());
}
