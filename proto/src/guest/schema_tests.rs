//! Generates `docs/schemas/guest.schema.json` from the types. Their doc comments become the descriptions.

use std::{env, fs};

use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;

use super::GuestConfig;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/schemas/guest.schema.json");

#[test]
fn published_schema_is_current() {
    let settings = SchemaSettings::draft2020_12().with_transform(RecursiveTransform(tidy));
    let mut schema = settings.into_generator().into_root_schema_for::<GuestConfig>();
    schema.insert("title".to_owned(), "nova guest configuration".into());

    let generated = serde_json::to_string_pretty(&schema).unwrap() + "\n";
    if env::var_os("UPDATE_SCHEMA").is_some() {
        fs::write(PATH, &generated).unwrap();
    }

    assert!(fs::read_to_string(PATH).unwrap() == generated, "run this test with UPDATE_SCHEMA=1");
}

/// Removes formats such as `uint32`, which strict validators reject, and joins the lines of descriptions.
fn tidy(schema: &mut Schema) {
    schema.remove("format");

    if let Some(description) = schema.get_mut("description") {
        let text = description.as_str().unwrap().replace('\n', " ");
        assert!(!text.contains("[`") && !text.contains("`None`"), "describe it without Rust names: {text}");
        *description = text.into();
    }
}
