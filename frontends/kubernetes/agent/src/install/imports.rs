//! Adds an entry to `imports` in containerd's main configuration file, and removes it.
//!
//! The addition is one piece of marked text. Removing it restores the file byte for byte without a backup, and keeps
//! any changes that an administrator has made in between.

use anyhow::Context;
use toml_edit::{Document, DocumentMut, Item, Value};

const MARKER: &str = "# added by nova\n";
/// The main file of a node that had none.
const NEW_FILE: &str = "version = 3 # created by nova\n";

/// Returns the main file with `path` in its imports.
pub(super) fn add(main: Option<&str>, path: &str) -> anyhow::Result<String> {
    let mut text = main.unwrap_or(NEW_FILE).to_owned();
    let [key, element] = additions(path);
    match Document::parse(text.clone())?.get("imports") {
        None => text.insert_str(0, &key),
        Some(imports) => {
            let span = imports.as_array().and_then(|array| array.span()).context("`imports` is not an array")?;
            text.insert_str(span.start + 1, &element);
        }
    }

    Ok(text)
}

/// Returns the main file without `path` in its imports, or `None` if [`add`] created it.
pub(super) fn remove(main: &str, path: &str) -> anyhow::Result<Option<String>> {
    let mut text = main.to_owned();
    for addition in additions(path) {
        text = text.replacen(&addition, "", 1);
    }

    // Another tool may have reformatted the file, and containerd stops loading imports at a missing one.
    let mut document: DocumentMut = text.parse()?;
    if let Some(imports) = document.as_table_mut().get_mut("imports").and_then(Item::as_array_mut)
        && imports.iter().any(|import| import.as_str() == Some(path))
    {
        imports.retain(|import| import.as_str() != Some(path));
        text = document.to_string();
    }

    if text == NEW_FILE { Ok(None) } else { Ok(Some(text)) }
}

/// Returns the text to insert in a file without `imports`, and in one that has it.
fn additions(path: &str) -> [String; 2] {
    let path = Value::from(path);
    [format!("imports = [{path}] {MARKER}"), format!("{path}, {MARKER}")]
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "/etc/containerd/conf.d/nova.toml";

    #[test]
    fn removal_restores_every_byte() {
        for main in [
            None,
            Some(""),
            Some("# comment\r\nversion   = 2\r\n[grpc]\r\n  uid = 0"),
            Some("version = 3\nimports = []\n"),
            Some("imports = [ # mine\n  'a.toml' ,\n]\n[plugins.x]\nimports = ['b']\n"),
        ] {
            let added = add(main, PATH).unwrap();
            assert_eq!(added.parse::<toml::Table>().unwrap()["imports"][0].as_str(), Some(PATH), "{added}");
            assert_eq!(remove(&added, PATH).unwrap().as_deref(), main);
        }
    }

    #[test]
    fn removal_keeps_later_changes() {
        let edited = add(None, PATH).unwrap() + "root = '/data'\n";
        assert_eq!(remove(&edited, PATH).unwrap().unwrap(), format!("{NEW_FILE}root = '/data'\n"));
        let reformatted = format!("imports = ['a.toml', '{PATH}']\n");
        assert_eq!(remove(&reformatted, PATH).unwrap().unwrap(), "imports = ['a.toml']\n");
    }
}
