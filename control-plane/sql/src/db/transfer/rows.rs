//! Tables and rows, independent of the engine.

use sqlx::{ColumnIndex, Decode, Row, Type};

use super::quoted;
use crate::db::Value;

/// A table of the source.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub name: String,
    /// `CREATE TABLE`, followed by each `CREATE INDEX`.
    pub definition: Vec<String>,
    pub columns: Vec<Column>,
    /// The tables that its foreign keys refer to.
    pub parents: Vec<String>,
    pub rows: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Column {
    pub name: String,
    /// `BIGINT`. Every other column is `TEXT`.
    pub is_integer: bool,
    pub is_key: bool,
}

impl Table {
    pub fn column_list(&self) -> String {
        self.columns.iter().map(|column| quoted(&column.name)).collect::<Vec<_>>().join(", ")
    }

    pub fn select(&self) -> String {
        format!("SELECT {} FROM {}", self.column_list(), quoted(&self.name))
    }
}

impl Column {
    /// Fails if the value is not of the column's type, which SQLite permits.
    pub fn read<'r, R: Row>(&self, row: &'r R, index: usize) -> Result<Value, sqlx::Error>
    where
        usize: ColumnIndex<R>,
        i64: Decode<'r, R::Database> + Type<R::Database>,
        String: Decode<'r, R::Database> + Type<R::Database>,
    {
        match self.is_integer {
            true => row.try_get::<Option<i64>, usize>(index).map(Value::Integer),
            false => row.try_get::<Option<String>, usize>(index).map(Value::Text),
        }
    }
}

/// The count and checksum of a table's rows. The checksum is a sum, because the engines sort text differently.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Digest {
    pub rows: u64,
    sum: u128,
}

impl Digest {
    pub fn add(&mut self, row: &[Value]) {
        let mut hasher = blake3::Hasher::new();
        for value in row {
            match value {
                Value::Text(None) | Value::Integer(None) => hasher.update(b"n"),
                Value::Integer(Some(integer)) => hasher.update(b"i").update(&integer.to_be_bytes()),
                Value::Text(Some(text)) => {
                    hasher.update(b"t").update(&text.len().to_be_bytes()).update(text.as_bytes())
                }
            };
        }
        let mut hash = [0; 16];
        hash.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        self.sum = self.sum.wrapping_add(u128::from_be_bytes(hash));
        self.rows += 1;
    }
}

/// Appends a row in the text format of PostgreSQL's `COPY`.
pub(super) fn encode(row: &[Value], buffer: &mut Vec<u8>) {
    for (index, value) in row.iter().enumerate() {
        if index > 0 {
            buffer.push(b'\t');
        }
        match value {
            Value::Text(None) | Value::Integer(None) => buffer.extend_from_slice(b"\\N"),
            Value::Integer(Some(integer)) => buffer.extend_from_slice(integer.to_string().as_bytes()),
            Value::Text(Some(text)) => text.bytes().for_each(|byte| match byte {
                b'\\' => buffer.extend_from_slice(b"\\\\"),
                b'\t' => buffer.extend_from_slice(b"\\t"),
                b'\n' => buffer.extend_from_slice(b"\\n"),
                b'\r' => buffer.extend_from_slice(b"\\r"),
                byte => buffer.push(byte),
            }),
        }
    }
    buffer.push(b'\n');
}
