//! A query for records that is put together from conditions.

use std::marker::PhantomData;

use sqlx::AssertSqlSafe;

use super::{Bind, Connection, Record, Value, row, rows};

/// A query for some records of a kind.
#[derive(Clone, Debug)]
pub struct Select<R> {
    conditions: String,
    values: Vec<Value>,
    order: String,
    limit: Option<i64>,
    of: PhantomData<fn() -> R>,
}

impl<R: Record> Default for Select<R> {
    fn default() -> Select<R> {
        Select::new()
    }
}

impl<R: Record> Select<R> {
    /// All of them, by their ids.
    pub fn new() -> Select<R> {
        let conditions = R::ONLY.to_owned();
        Select { conditions, values: Vec::new(), order: "id".into(), limit: None, of: PhantomData }
    }

    /// Only those with this value in a column.
    pub fn equal(self, column: &'static str, value: impl Bind) -> Select<R> {
        self.and(&format!("{column} = ?"), vec![value.bind()])
    }

    /// Only rows whose column has one of these values. No values match no rows.
    pub fn one_of(self, column: &'static str, values: impl IntoIterator<Item = impl Bind>) -> Select<R> {
        let values: Vec<Value> = values.into_iter().map(|value| value.bind()).collect();
        if values.is_empty() {
            return self.and("1 = 0", values);
        }
        self.and(&format!("{column} IN ({})", vec!["?"; values.len()].join(", ")), values)
    }

    /// Only those that a condition holds for; each `?` in it is one of the values. It is never made of what was sent.
    pub fn and(mut self, condition: &str, values: Vec<Value>) -> Select<R> {
        self.conditions.push_str(" AND (");
        let mut next = self.values.len();
        for piece in condition.split_inclusive('?') {
            match piece.strip_suffix('?') {
                Some(before) => {
                    next += 1;
                    self.conditions.push_str(before);
                    self.conditions.push_str(&format!("${next}"));
                }
                None => self.conditions.push_str(piece),
            }
        }
        self.conditions.push(')');
        self.values.extend(values);
        self
    }

    /// Only rows that one of `parts` returns. Each part keeps its own order and limit, so each can use its own index.
    pub fn among(self, parts: Vec<Select<R>>) -> Select<R> {
        let (mut queries, mut values) = (Vec::new(), Vec::new());
        for part in parts {
            // `and` numbers the placeholders again.
            let pieces = part.conditions.split('$').enumerate().map(|(at, piece)| match at {
                0 => piece,
                _ => piece.trim_start_matches(|letter: char| letter.is_ascii_digit()),
            });
            let conditions = pieces.collect::<Vec<_>>().join("?");
            let limit = part.limit.map(|limit| format!(" LIMIT {limit}")).unwrap_or_default();
            let (table, order) = (R::TABLE, part.order);
            queries.push(format!(
                "SELECT id FROM (SELECT id FROM {table} WHERE {conditions} ORDER BY {order}{limit}) AS part"
            ));
            values.extend(part.values);
        }
        if queries.is_empty() {
            return self.and("1 = 0", values);
        }
        self.and(&format!("id IN ({})", queries.join(" UNION ALL ")), values)
    }

    /// In this order, in SQL.
    pub fn order(mut self, order: String) -> Select<R> {
        self.order = order;
        self
    }

    /// At most so many.
    pub fn limit(mut self, limit: i64) -> Select<R> {
        self.limit = Some(limit);
        self
    }

    /// Them.
    pub async fn all(self, db: &mut Connection) -> Result<Vec<R>, sqlx::Error> {
        rows(db, AssertSqlSafe(self.sql()), self.values).await?.iter().map(R::read).collect()
    }

    fn sql(&self) -> String {
        let columns = R::COLUMNS.join(", ");
        let limit = self.limit.map(|limit| format!(" LIMIT {limit}")).unwrap_or_default();
        let Select { conditions, order, .. } = self;
        format!("SELECT {columns} FROM {} WHERE {conditions} ORDER BY {order}{limit}", R::TABLE)
    }

    /// The query plan as text. PostgreSQL is told to avoid scans and sorts, as it would for a large table.
    #[cfg(any(test, feature = "testing"))]
    pub async fn plan(self, database: &super::Database) -> Result<String, sqlx::Error> {
        let mut db = database.write().await?;
        let (explain, column) = match database.postgres() {
            Some(_) => ("EXPLAIN", "QUERY PLAN"),
            None => ("EXPLAIN QUERY PLAN", "detail"),
        };
        for step in ["seqscan", "bitmapscan", "sort"].into_iter().filter(|_| database.postgres().is_some()) {
            super::execute(&mut db, AssertSqlSafe(format!("SET LOCAL enable_{step} = off")), Vec::new())
                .await?;
        }
        let plan = rows(&mut db, AssertSqlSafe(format!("{explain} {}", self.sql())), self.values).await?;
        Ok(plan.iter().map(|row| row.get(column)).collect::<Result<Vec<String>, _>>()?.join("\n"))
    }

    /// How many there are.
    pub async fn count(self, db: &mut Connection) -> Result<i64, sqlx::Error> {
        let sql = format!("SELECT COUNT(*) AS found FROM {} WHERE {}", R::TABLE, self.conditions);
        let row = row(db, AssertSqlSafe(sql), self.values).await?;
        row.map_or(Ok(0), |row| row.get("found"))
    }

    /// The first of them.
    pub async fn first(self, db: &mut Connection) -> Result<Option<R>, sqlx::Error> {
        let select = self.limit(1);
        let Some(row) = rows(db, AssertSqlSafe(select.sql()), select.values).await?.pop() else {
            return Ok(None);
        };
        crate::audit_names::note_row(R::COLUMNS, &row);
        R::read(&row).map(Some)
    }
}
