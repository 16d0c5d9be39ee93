//! The same for many rows, in few statements.

use sqlx::AssertSqlSafe;

use super::{Connection, Value, execute};

/// Rows of one statement. Smaller numbers are halves, so that there are few different statements to prepare.
const LARGEST: usize = 128;

/// A statement that does something for each row of a list: what comes before the list and after it.
#[derive(Debug)]
#[doc(hidden)]
pub struct Bulk {
    pub head: &'static str,
    pub tail: &'static str,
}

impl Bulk {
    /// Does it now; whether each row was there to be changed.
    #[doc(hidden)]
    pub async fn run(&self, db: &mut Connection, mut rows: Vec<Vec<Value>>) -> Result<bool, sqlx::Error> {
        while !rows.is_empty() {
            let size = (1 << rows.len().ilog2()).min(LARGEST);
            let some = rows.split_off(rows.len() - size);
            let sql = format!("{}{}{}", self.head, places(size, some[0].len()), self.tail);
            if execute(db, AssertSqlSafe(sql), some.concat()).await? != size as u64 {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Rows that wait for the end of their transaction.
#[derive(Default)]
pub(super) struct Waiting(Vec<(&'static Bulk, Vec<Value>)>);

impl Waiting {
    pub(super) fn add(&mut self, bulk: &'static Bulk, row: Vec<Value>) {
        self.0.push((bulk, row));
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.0.truncate(len);
    }

    /// Whether each row was there to be changed.
    pub(super) async fn run(&mut self, db: &mut Connection) -> Result<bool, sqlx::Error> {
        while let Some((bulk, _)) = self.0.first() {
            let bulk = *bulk;
            let all = std::mem::take(&mut self.0).into_iter();
            let (same, others): (Vec<_>, Vec<_>) = all.partition(|(of, _)| std::ptr::eq(*of, bulk));
            self.0 = others;
            if !bulk.run(db, same.into_iter().map(|(_, row)| row).collect()).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// `($1, $2), ($3, $4)`
fn places(rows: usize, columns: usize) -> String {
    let row = |row: usize| {
        let places: Vec<String> =
            (1..=columns).map(|column| format!("${}", row * columns + column)).collect();
        format!("({})", places.join(", "))
    };
    (0..rows).map(row).collect::<Vec<_>>().join(", ")
}
