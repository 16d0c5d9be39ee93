//! Typed text columns: ids that cannot be mixed up, and values stored as JSON.

use std::ops::{Deref, DerefMut};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::value::undecodable;
use super::{AnyRow, Bind, Column, Value};

/// A type stored as text whose `Option` is a column too.
pub trait Optional: Column {}

impl<T: Optional> Bind for Option<T> {
    fn bind(&self) -> Value {
        self.as_ref().map_or(Value::Text(None), Bind::bind)
    }
}

impl<T: Optional> Column for Option<T> {
    fn column(row: &AnyRow, name: &str) -> Result<Option<T>, sqlx::Error> {
        Option::<String>::column(row, name)?.map(|_| T::column(row, name)).transpose()
    }
}

/// A column that stores `T` as JSON. The JSON is a data format: add fields only with `#[serde(default)]`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Stored<T>(pub T);

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Stored<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Serialize> Bind for Stored<T> {
    /// A value that JSON cannot express becomes null, which a `NOT NULL` column refuses.
    fn bind(&self) -> Value {
        Value::Text(serde_json::to_string(&self.0).ok())
    }
}

impl<T: Serialize + DeserializeOwned> Column for Stored<T> {
    const NULLABLE: bool = false;

    fn column(row: &AnyRow, name: &str) -> Result<Stored<T>, sqlx::Error> {
        serde_json::from_str(&String::column(row, name)?).map_err(|error| undecodable(name, error))
    }
}

impl<T: Serialize + DeserializeOwned> Optional for Stored<T> {}

/// A random UUID in its hyphenated form.
pub fn new_uuid() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Defines id types. Each wraps text, dereferences to `str` and can be a column, a path segment or a JSON string.
///
/// An id from a request is not validated: one that names nothing is not found.
///
/// ```ignore
/// ids! {
///     /// Identifies a server.
///     pub struct ServerId;
/// }
/// ```
#[macro_export]
macro_rules! ids {
    ($($(#[$meta:meta])* $vis:vis struct $name:ident;)*) => {$(
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, ::serde::Serialize, ::serde::Deserialize)]
        #[serde(transparent)]
        $vis struct $name(::std::string::String);

        impl $name {
            /// A new UUID.
            #[allow(dead_code, reason = "another service may assign the ids of this type")]
            $vis fn random() -> $name {
                $name($crate::db::new_uuid())
            }
        }

        impl ::std::convert::From<::std::string::String> for $name {
            fn from(id: ::std::string::String) -> $name {
                $name(id)
            }
        }

        impl ::std::convert::From<&str> for $name {
            fn from(id: &str) -> $name {
                $name(id.to_owned())
            }
        }

        impl ::std::ops::Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl $crate::db::Bind for $name {
            fn bind(&self) -> $crate::db::Value {
                $crate::db::Bind::bind(&self.0)
            }
        }

        impl $crate::db::Optional for $name {}

        impl $crate::db::Column for $name {
            const NULLABLE: bool = false;

            fn column(
                row: &$crate::db::AnyRow,
                name: &str,
            ) -> ::std::result::Result<$name, $crate::db::DbError> {
                <::std::string::String as $crate::db::Column>::column(row, name).map($name)
            }
        }
    )*};
}
