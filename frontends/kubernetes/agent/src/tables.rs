//! Operations on TOML tables.

use toml::{Table, Value};

/// Merges tables recursively. Any other value in `extra` replaces the one in `table`.
pub(crate) fn merge(table: &mut Table, extra: Table) {
    for (key, value) in extra {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(section)), Value::Table(value)) => merge(section, value),
            (_, value) => {
                table.insert(key, value);
            }
        }
    }
}
