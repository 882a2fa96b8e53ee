//! Reads the `Release` and `Packages` files of a Debian archive, which have the format of deb822(5).

/// An entry of a `Packages` file.
pub(super) struct Package {
    pub(super) name: String,
    pub(super) version: String,
    /// Names of the packages that it depends on.
    pub(super) depends: Vec<String>,
    pub(super) file: ListedFile,
}

/// A file that an index lists.
pub(super) struct ListedFile {
    /// Path below the archive's base URL.
    pub(super) path: String,
    /// Its digest, in lowercase hexadecimal.
    pub(super) sha256: String,
}

/// The parts of a cleartext signature (RFC 9580, section 7), such as an `InRelease` file.
pub(super) struct SignedText {
    pub(super) text: String,
    /// The signatures, in ASCII armor.
    pub(super) signature: String,
}

impl SignedText {
    /// Splits a message. Its text must not be dash-escaped, which deb822 never is.
    pub(super) fn parse(message: &str) -> Option<Self> {
        let (_headers, rest) = message.split_once("\n\n")?;
        let (text, signature) = rest.split_at(rest.find("\n-----BEGIN PGP SIGNATURE-----")?);

        // The signature does not cover trailing whitespace.
        let lines: Vec<_> = text.split('\n').map(str::trim_ascii_end).collect();
        Some(Self { text: lines.join("\n"), signature: signature.trim_start().to_owned() })
    }
}

/// Returns all versions of the package `name`.
pub(super) fn find_packages(packages: &str, name: &str) -> impl Iterator<Item = Package> {
    let stanzas = packages.split("\n\n");
    stanzas.filter(move |stanza| field(stanza, "Package") == Some(name)).filter_map(parse_package)
}

/// Returns the SHA-256 digest that a `Release` file gives for `path`.
pub(super) fn release_digest<'a>(release: &'a str, path: &str) -> Option<&'a str> {
    let (_, section) = release.split_once("\nSHA256:\n")?;
    let mut rows = section.lines().take_while(|line| line.starts_with(' '));

    let row = rows.find(|row| row.split_whitespace().nth(2) == Some(path))?;
    row.split_whitespace().next()
}

/// Returns the value of a single-line field.
pub(super) fn field<'a>(stanza: &'a str, name: &str) -> Option<&'a str> {
    stanza.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

fn parse_package(stanza: &str) -> Option<Package> {
    let relations = field(stanza, "Depends").unwrap_or_default().split(',');
    let depends = relations.filter_map(|relation| relation.split_whitespace().next());

    Some(Package {
        name: field(stanza, "Package")?.to_owned(),
        version: field(stanza, "Version")?.to_owned(),
        depends: depends.map(str::to_owned).collect(),
        file: ListedFile { path: field(stanza, "Filename")?.to_owned(), sha256: field(stanza, "SHA256")?.to_owned() },
    })
}
