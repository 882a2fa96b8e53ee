//! Table-driven numeric and boolean settings. One table gives each setting's key, default and range, for both files and
//! control messages.

use std::ops::RangeInclusive;
use std::time::Duration;

use nova_daemon::report::InvalidFieldError;
use serde_json::Value;

/// Defines a settings struct from rows of the form `field: type = default, "key" in range;`.
macro_rules! settings {
    ($(#[$doc:meta])* $name:ident {
        $($(#[$field_doc:meta])* $field:ident: $ty:ty = $default:expr, $key:literal in $range:expr;)*
    }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $ty,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        impl $name {
            /// The keys of all settings.
            pub const KEYS: &'static [&'static str] = &[$($key),*];

            /// Sets `key` to a number or a boolean.
            ///
            /// # Errors
            /// Fails if the key is unknown or the value is out of range.
            pub fn set(&mut self, key: &str, value: &serde_json::Value) -> Result<(), nova_daemon::report::InvalidFieldError> {
                match key {
                    $($key => self.$field = $crate::settings::read($key, value, $range)?,)*
                    _ => return Err($crate::settings::unknown_key(key, Self::KEYS)),
                }
                Ok(())
            }

            /// Returns the settings that differ from their defaults, in configuration file form.
            pub fn overrides(&self) -> serde_json::Map<String, serde_json::Value> {
                let mut overrides = serde_json::Map::new();
                let default = Self::default();
                $(if self.$field != default.$field {
                    overrides.insert($key.to_owned(), $crate::settings::Setting::write(&self.$field));
                })*
                overrides
            }
        }
    };
}
pub(super) use settings;

/// A type that a setting can have. Durations are written in milliseconds.
pub(super) trait Setting: Sized {
    /// Converts from a JSON number or boolean. The caller checks the range.
    fn read(value: &Value) -> Option<Self>;
    /// The inverse of `read`.
    fn write(&self) -> Value;
    /// Returns the remedy for an invalid value.
    fn remedy(range: &RangeInclusive<u64>) -> String {
        format!("write a whole number from {} to {}", range.start(), range.end())
    }
}

pub(super) fn read<T: Setting>(
    key: &'static str,
    value: &Value,
    range: RangeInclusive<u64>,
) -> Result<T, InvalidFieldError> {
    let in_range = value.as_u64().is_none_or(|number| range.contains(&number));
    if in_range && let Some(setting) = T::read(value) {
        return Ok(setting);
    }

    let display_value = match value.as_str() {
        Some(text) => text.chars().take(40).collect(),
        None => value.to_string(),
    };
    Err(InvalidFieldError::new(key, format!("{key} {display_value:?} is not in range"), T::remedy(&range)))
}

pub(super) fn unknown_key(key: &str, known: &[&str]) -> InvalidFieldError {
    InvalidFieldError::new("", format!("unknown key {key:?}"), format!("known keys: {}", known.join(", ")))
}

macro_rules! impl_integer_setting {
    ($($ty:ty),*) => {$(
        impl Setting for $ty {
            fn read(value: &Value) -> Option<Self> {
                value.as_u64()?.try_into().ok()
            }
            fn write(&self) -> Value {
                (*self).into()
            }
        }
    )*};
}
impl_integer_setting!(u32, u64, usize);

impl Setting for Duration {
    fn read(value: &Value) -> Option<Self> {
        value.as_u64().map(Self::from_millis)
    }
    fn write(&self) -> Value {
        u64::try_from(self.as_millis()).unwrap_or(u64::MAX).into()
    }
}

impl Setting for bool {
    fn read(value: &Value) -> Option<Self> {
        value.as_bool()
    }
    fn write(&self) -> Value {
        (*self).into()
    }
    fn remedy(_: &RangeInclusive<u64>) -> String {
        "write true or false".to_owned()
    }
}

impl<T: Setting> Setting for Option<T> {
    fn read(value: &Value) -> Option<Self> {
        T::read(value).map(Some)
    }
    fn write(&self) -> Value {
        self.as_ref().map_or(Value::Null, Setting::write)
    }
    fn remedy(range: &RangeInclusive<u64>) -> String {
        T::remedy(range)
    }
}
