//! A struct that is a row: reading and writing it by its id needs no SQL.

use std::future::Future;

use sqlx::AssertSqlSafe;

use super::{Connection, Row, Value, execute, row};
use crate::error::{Error, Result};

/// A row of a table that has an `id`. [`crate::record!`] implements it.
pub trait Record: Sized + Send + Sync + 'static {
    /// The table.
    const TABLE: &'static str;
    /// Which of its rows are such things, in SQL.
    const ONLY: &'static str;
    /// Its columns.
    const COLUMNS: &'static [&'static str];
    /// For each column, whether it can be null. Columns beyond the end can.
    const NULLABLE: &'static [bool] = &[];

    /// The id.
    fn id(&self) -> &str;

    /// In the order of the columns.
    fn values(&self) -> Vec<Value>;

    /// From a row that has the columns.
    fn read(row: &Row) -> Result<Self, sqlx::Error>;

    /// The one with this id.
    fn get(db: &mut Connection, id: &str) -> impl Future<Output = Result<Option<Self>, sqlx::Error>> + Send {
        let columns = Self::COLUMNS.join(", ");
        let sql = format!("SELECT {columns} FROM {} WHERE id = $1 AND {}", Self::TABLE, Self::ONLY);
        let values = crate::values![id];
        async move {
            let Some(row) = row(db, AssertSqlSafe(sql), values).await? else { return Ok(None) };
            crate::audit_names::note_row(Self::COLUMNS, &row);
            Self::read(&row).map(Some)
        }
    }

    /// Stores a new one. What may exist only once is a conflict.
    fn insert(&self, db: &mut Connection) -> impl Future<Output = Result<()>> + Send {
        let places: Vec<String> = (1..=Self::COLUMNS.len()).map(|number| format!("${number}")).collect();
        let (columns, places) = (Self::COLUMNS.join(", "), places.join(", "));
        let sql = format!("INSERT INTO {} ({columns}) VALUES ({places})", Self::TABLE);
        let values = self.values();
        async move { execute(db, AssertSqlSafe(sql), values).await.map(drop).map_err(duplicate) }
    }

    /// Stores what has changed; whether there was such a one.
    fn update(&self, db: &mut Connection) -> impl Future<Output = Result<bool>> + Send {
        let set = Self::COLUMNS.iter().enumerate().map(|(at, column)| format!("{column} = ${}", at + 1));
        let set: Vec<String> = set.collect();
        let mut values = self.values();
        values.push(Value::Text(Some(self.id().to_owned())));
        let sql = format!("UPDATE {} SET {} WHERE id = ${}", Self::TABLE, set.join(", "), values.len());
        async move { Ok(execute(db, AssertSqlSafe(sql), values).await.map_err(duplicate)? > 0) }
    }

    /// Takes it away; whether there was such a one.
    fn delete(db: &mut Connection, id: &str) -> impl Future<Output = Result<bool, sqlx::Error>> + Send {
        let sql = format!("DELETE FROM {} WHERE id = $1 AND {}", Self::TABLE, Self::ONLY);
        let values = crate::values![id];
        async move { Ok(execute(db, AssertSqlSafe(sql), values).await? > 0) }
    }
}

fn duplicate(error: sqlx::Error) -> Error {
    match error.as_database_error() {
        Some(database) if database.is_unique_violation() => Error::Conflict("Duplicate entry found.".into()),
        _ => error.into(),
    }
}

/// Makes a struct and says which table its rows are of. Each field is a column; the first ones are `id: String`.
///
/// ```ignore
/// record! {
///     /// A region.
///     #[derive(Clone, Serialize, Deserialize)]
///     pub struct Region in "regions" {
///         /// The id.
///         pub id: String,
///     }
/// }
/// ```
#[macro_export]
macro_rules! record {
    ($(#[$meta:meta])* $vis:vis struct $name:ident in $table:literal $(where $only:literal)? {
        $($(#[$about:meta])* $seen:vis $field:ident: $kind:ty,)*
    }) => {
        $(#[$meta])*
        $vis struct $name {
            $($(#[$about])* $seen $field: $kind,)*
        }

        impl $crate::db::Record for $name {
            const TABLE: &'static str = $table;
            const ONLY: &'static str = concat!("1 = 1" $(, " AND ", $only)?);
            const COLUMNS: &'static [&'static str] = &[$(stringify!($field)),*];
            const NULLABLE: &'static [bool] = &[$(<$kind as $crate::db::Column>::NULLABLE),*];

            fn id(&self) -> &str {
                &self.id
            }

            fn values(&self) -> ::std::vec::Vec<$crate::db::Value> {
                $crate::values![$(self.$field),*]
            }

            fn read(row: &$crate::db::Row) -> ::std::result::Result<Self, $crate::db::DbError> {
                Ok($name { $($field: row.get(stringify!($field))?,)* })
            }
        }
    };
}
