//! The merge rules of the Compose specification, for override files and `extends`.

use std::collections::HashSet;
use std::path::Path;

use serde_json::{Map, Value, json};

/// JSON pointers to the keys of a service that take a mapping, or a list of `KEY[=VALUE]`.
const MAPPINGS: [&str; 8] =
    ["/annotations", "/build/args", "/build/labels", "/depends_on", "/environment", "/labels", "/networks", "/sysctls"];
/// JSON pointers to those that take a list, or its only item.
const LISTS: [&str; 6] = ["/env_file", "/label_file", "/tmpfs", "/x-nova/allow", "/x-nova/presets", "/x-nova/secrets"];

/// Converts the keys of a service that have several forms to the one that can be merged.
pub(crate) fn normalize(service: &mut Value) {
    if let Some(build) = service.get_mut("build").filter(|build| build.is_string()) {
        *build = json!({"context": build.take()});
    }

    for pointer in MAPPINGS {
        if let Some(value) = service.pointer_mut(pointer)
            && let Some(mapping) = to_mapping(value)
        {
            *value = mapping.into();
        }
    }

    for pointer in LISTS {
        if let Some(value) = service.pointer_mut(pointer).filter(|value| value.is_string()) {
            *value = json!([value.take()]);
        }
    }

    if let Some(hosts) = service.get_mut("extra_hosts")
        && let Some(list) = to_host_list(hosts)
    {
        *hosts = list.into();
    }
}

/// Merges mappings, appends lists, and replaces other values. Readers keep the last mount for each target.
pub(crate) fn merge(base: &mut Value, other: Value) {
    match (base, other) {
        (Value::Object(base), Value::Object(other)) => {
            for (key, value) in other {
                let is_command = matches!(key.as_str(), "command" | "entrypoint" | "test");
                match base.get_mut(&key) {
                    // A service can have the name of a command's key.
                    Some(existing) if !is_command || existing.is_object() => merge(existing, value),
                    _ => _ = base.insert(key, value),
                }
            }
        }
        (Value::Array(base), Value::Array(other)) => {
            let repeated: HashSet<_> = other.iter().collect();
            base.retain(|item| !repeated.contains(item));
            base.extend(other);
        }
        (_, Value::Null) => {}
        (base, other) => *base = other,
    }
}

/// Removes the value at `path`.
pub(crate) fn clear(value: &mut Value, path: &[String]) {
    match path {
        [] => *value = Value::Null,
        [key] => _ = value.as_object_mut().and_then(|entries| entries.remove(key)),
        [key, rest @ ..] => {
            if let Some(child) = value.get_mut(key) {
                clear(child, rest);
            }
        }
    }
}

/// Makes the host paths of an included project absolute.
pub(crate) fn rebase_project(project: &mut Value, dir: &Path) {
    for service in children(project, "services") {
        rebase_service(service, dir);
    }

    for section in ["secrets", "configs"] {
        for definition in children(project, section) {
            rebase(definition.get_mut("file"), dir);
        }
    }
    for volume in children(project, "volumes") {
        rebase(volume.pointer_mut("/driver_opts/device"), dir);
    }
}

/// Makes the host paths of a [normalized](normalize) service absolute.
pub(crate) fn rebase_service(service: &mut Value, dir: &Path) {
    if let Some(Value::Object(build)) = service.get_mut("build") {
        rebase(Some(build.entry("context").or_insert_with(|| ".".into())), dir);
    }

    for key in ["env_file", "label_file"] {
        for file in children(service, key) {
            rebase(if file.is_object() { file.get_mut("path") } else { Some(file) }, dir);
        }
    }

    for mount in children(service, "volumes") {
        if mount["type"] == "bind" {
            rebase(mount.get_mut("source"), dir);
        } else if mount.as_str().is_some_and(|text| text.starts_with('.')) {
            rebase(Some(mount), dir);
        }
    }
}

/// Returns whether a build context or an included file is a URL.
pub(crate) fn is_remote(location: &str) -> bool {
    location.contains("://") || location.starts_with("git@")
}

fn rebase(value: Option<&mut Value>, dir: &Path) {
    if let Some(Value::String(path)) = value
        && !path.starts_with('~')
        && !is_remote(path)
    {
        *path = dir.join(&*path).to_string_lossy().into_owned();
    }
}

fn children<'a>(parent: &'a mut Value, key: &str) -> Vec<&'a mut Value> {
    match parent.get_mut(key) {
        Some(Value::Array(items)) => items.iter_mut().collect(),
        Some(Value::Object(entries)) => entries.values_mut().collect(),
        _ => Vec::new(),
    }
}

fn to_mapping(list: &Value) -> Option<Map<String, Value>> {
    let mut mapping = Map::new();
    for item in list.as_array()?.iter().filter(|item| !item.is_null() && **item != "") {
        let text = item.as_str()?;
        match text.split_once('=') {
            Some((key, value)) => mapping.insert(key.to_owned(), value.into()),
            None => mapping.insert(text.to_owned(), Value::Null),
        };
    }
    Some(mapping)
}

fn to_host_list(hosts: &Value) -> Option<Vec<String>> {
    let mut list = Vec::new();
    for (name, addresses) in hosts.as_object()? {
        for address in addresses.as_array().map_or(std::slice::from_ref(addresses), Vec::as_slice) {
            list.push(format!("{name}={}", address.as_str()?));
        }
    }
    Some(list)
}
