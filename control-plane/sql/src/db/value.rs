//! What columns hold: text and integers, and what is written as them.

use futures_util::future::BoxFuture;
use serde_json::{Map, Value as Json};
use sqlx::any::AnyRow;
use sqlx::{Any, AnyConnection, Decode, Row as _, SqlSafeStr, SqlStr, Type};

use super::timeouts::{deadline, limit};
use crate::clock::Timestamp;

/// An argument of a query.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// Text, or null.
    Text(Option<String>),
    /// An integer, or null.
    Integer(Option<i64>),
}

/// Arguments of a query, in the order of `$1`, `$2`, …
#[macro_export]
macro_rules! values {
    ($($value:expr),* $(,)?) => { ::std::vec![$($crate::db::Bind::bind(&$value)),*] };
}

/// What can be an argument.
pub trait Bind {
    /// As a column holds it.
    fn bind(&self) -> Value;
}

/// What can be read from a column.
pub trait Column: Bind + Sized {
    /// Whether the column can be null. Only a column that cannot is sorted through its index.
    const NULLABLE: bool = true;

    /// Reads it.
    fn column(row: &AnyRow, name: &str) -> Result<Self, sqlx::Error>;
}

/// A row of an answer.
pub struct Row(AnyRow);

impl Row {
    /// A column's value.
    pub fn get<T: Column>(&self, name: &str) -> Result<T, sqlx::Error> {
        T::column(&self.0, name)
    }
}

/// What a query comes to. Boxed, so that it is compiled here and not wherever something is asked.
pub type Asked<'c, T> = BoxFuture<'c, Result<T, sqlx::Error>>;

/// All rows.
pub fn rows(db: &mut AnyConnection, sql: impl SqlSafeStr, values: Vec<Value>) -> Asked<'_, Vec<Row>> {
    fn rows(db: &mut AnyConnection, query: Query) -> Asked<'_, Vec<Row>> {
        Box::pin(async { Ok(limit(deadline(db), query.fetch_all(db)).await?.into_iter().map(Row).collect()) })
    }
    rows(db, query(sql.into_sql_str(), values))
}

/// The first row.
pub fn row(db: &mut AnyConnection, sql: impl SqlSafeStr, values: Vec<Value>) -> Asked<'_, Option<Row>> {
    fn row(db: &mut AnyConnection, query: Query) -> Asked<'_, Option<Row>> {
        Box::pin(async { Ok(limit(deadline(db), query.fetch_optional(db)).await?.map(Row)) })
    }
    row(db, query(sql.into_sql_str(), values))
}

/// How many rows it changed.
pub fn execute(db: &mut AnyConnection, sql: impl SqlSafeStr, values: Vec<Value>) -> Asked<'_, u64> {
    fn execute(db: &mut AnyConnection, query: Query) -> Asked<'_, u64> {
        Box::pin(async { Ok(limit(deadline(db), query.execute(db)).await?.rows_affected()) })
    }
    execute(db, query(sql.into_sql_str(), values))
}

type Query = sqlx::query::Query<'static, Any, sqlx::any::AnyArguments>;

fn query(sql: SqlStr, values: Vec<Value>) -> Query {
    values.into_iter().fold(sqlx::query(sql), |query, value| match value {
        Value::Text(text) => query.bind(text),
        Value::Integer(integer) => query.bind(integer),
    })
}

fn read<'r, T: Decode<'r, Any> + Type<Any>>(row: &'r AnyRow, name: &str) -> Result<T, sqlx::Error> {
    row.try_get(name)
}

pub(super) fn undecodable(
    name: &str,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> sqlx::Error {
    sqlx::Error::ColumnDecode { index: name.to_owned(), source: source.into() }
}

/// The error for a column that holds a word which this program does not know.
pub fn unknown_word(column: &str, word: &str) -> sqlx::Error {
    undecodable(column, format!("unknown value: {word}"))
}

impl<T: Bind + ?Sized> Bind for &T {
    fn bind(&self) -> Value {
        (**self).bind()
    }
}

impl Bind for str {
    fn bind(&self) -> Value {
        Value::Text(Some(self.to_owned()))
    }
}

impl Bind for String {
    fn bind(&self) -> Value {
        self.as_str().bind()
    }
}

impl Column for String {
    const NULLABLE: bool = false;

    fn column(row: &AnyRow, name: &str) -> Result<String, sqlx::Error> {
        read(row, name)
    }
}

impl Bind for Option<String> {
    fn bind(&self) -> Value {
        Value::Text(self.clone())
    }
}

impl Column for Option<String> {
    fn column(row: &AnyRow, name: &str) -> Result<Option<String>, sqlx::Error> {
        read(row, name)
    }
}

impl Bind for Option<&str> {
    fn bind(&self) -> Value {
        Value::Text(self.map(ToOwned::to_owned))
    }
}

impl Bind for i64 {
    fn bind(&self) -> Value {
        Value::Integer(Some(*self))
    }
}

impl Column for i64 {
    const NULLABLE: bool = false;

    fn column(row: &AnyRow, name: &str) -> Result<i64, sqlx::Error> {
        read(row, name)
    }
}

impl Bind for Option<i64> {
    fn bind(&self) -> Value {
        Value::Integer(*self)
    }
}

impl Column for Option<i64> {
    fn column(row: &AnyRow, name: &str) -> Result<Option<i64>, sqlx::Error> {
        read(row, name)
    }
}

impl Bind for bool {
    fn bind(&self) -> Value {
        i64::from(*self).bind()
    }
}

impl Column for bool {
    const NULLABLE: bool = false;

    fn column(row: &AnyRow, name: &str) -> Result<bool, sqlx::Error> {
        Ok(i64::column(row, name)? != 0)
    }
}

impl Bind for Option<bool> {
    fn bind(&self) -> Value {
        self.map(i64::from).bind()
    }
}

impl Column for Option<bool> {
    fn column(row: &AnyRow, name: &str) -> Result<Option<bool>, sqlx::Error> {
        Ok(Option::<i64>::column(row, name)?.map(|value| value != 0))
    }
}

impl Bind for Timestamp {
    fn bind(&self) -> Value {
        self.0.bind()
    }
}

impl Column for Timestamp {
    const NULLABLE: bool = false;

    fn column(row: &AnyRow, name: &str) -> Result<Timestamp, sqlx::Error> {
        i64::column(row, name).map(Timestamp)
    }
}

impl Bind for Option<Timestamp> {
    fn bind(&self) -> Value {
        self.map(|time| time.0).bind()
    }
}

impl Column for Option<Timestamp> {
    fn column(row: &AnyRow, name: &str) -> Result<Option<Timestamp>, sqlx::Error> {
        Ok(Option::<i64>::column(row, name)?.map(Timestamp))
    }
}

/// Attributes that the service keeps for its clients and does not know, as JSON.
impl Bind for Map<String, Json> {
    fn bind(&self) -> Value {
        Value::Text(Some(Json::Object(self.clone()).to_string()))
    }
}

impl Column for Map<String, Json> {
    fn column(row: &AnyRow, name: &str) -> Result<Map<String, Json>, sqlx::Error> {
        serde_json::from_str(read(row, name)?).map_err(|error| undecodable(name, error))
    }
}

impl Bind for Vec<String> {
    fn bind(&self) -> Value {
        Value::Text(Some(Json::from(self.as_slice()).to_string()))
    }
}

impl Column for Vec<String> {
    fn column(row: &AnyRow, name: &str) -> Result<Vec<String>, sqlx::Error> {
        serde_json::from_str(read(row, name)?).map_err(|error| undecodable(name, error))
    }
}
