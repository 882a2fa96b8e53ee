//! No Dockerfile or `.dockerignore` causes a panic, and each base image that is found is also replaced.

use std::collections::BTreeMap;

use nova_build::dockerfile::{IgnoreRules, Template};

/// Reads the input as both kinds of file.
pub fn check(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(rules) = IgnoreRules::parse(&text) {
        assert!(!rules.excludes(""));
        rules.may_include_below(&text);
    }

    let Ok(template) = Template::parse(&text, &BTreeMap::new(), "amd64") else { return };
    let unchanged = template.render(&BTreeMap::new());
    for name in template.base_images(None).unwrap_or_default() {
        let longer = format!("{name}-replaced");
        assert!(template.render(&[(name, longer)].into()).len() > unchanged.len());
    }
}
