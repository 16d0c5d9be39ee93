//! Turns the filters of a query string into SQL conditions.

use super::{parse_boolean, unusable};
use crate::clock::Timestamp;
use crate::db::{Record, Select, Value};
use crate::error::Result;
use crate::values;

/// Most distinct non-ASCII capitals in a case-insensitive filter. Each one nests the SQL expression one level deeper.
const MAX_CAPITALS: usize = 128;

/// What may be asked of a list.
#[derive(Clone, Copy, Debug)]
pub struct Filter {
    pub(super) name: &'static str,
    pub(super) column: &'static str,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Text,
    Flag,
    Number,
    Integer,
    Time,
}

impl Filter {
    const fn new(name: &'static str, kind: Kind) -> Filter {
        Filter { name, column: name, kind }
    }

    /// A text: `name`, and also `name__contains`, `name__startswith`, `name__endswith`, each with an `i` before it
    /// (`name__icontains`) if case is to be ignored.
    pub const fn text(name: &'static str) -> Filter {
        Filter::new(name, Kind::Text)
    }

    /// Yes or no: `enabled`.
    pub const fn flag(name: &'static str) -> Filter {
        Filter::new(name, Kind::Flag)
    }

    /// A non-negative integer, or null, which sorts first. Filtering by anything but an integer is refused.
    pub const fn number(name: &'static str) -> Filter {
        Filter::new(name, Kind::Number)
    }

    /// Like [`Filter::number`], but a value that is not an integer matches nothing.
    pub const fn integer(name: &'static str) -> Filter {
        Filter::new(name, Kind::Integer)
    }

    /// A timestamp. A filter is a list of comparisons, such as `gt:2026-01-01,lte:2026-02-01T12:00:00Z`.
    pub const fn time(name: &'static str) -> Filter {
        Filter::new(name, Kind::Time)
    }

    /// The column, if it has another name.
    pub const fn column(self, column: &'static str) -> Filter {
        Filter { column, ..self }
    }

    /// What is compared when sorting: null is the least in both databases.
    pub(super) fn sorted<R: Record>(&self) -> String {
        let position = R::COLUMNS.iter().position(|column| *column == self.column);
        match self.kind {
            // No index serves an expression.
            _ if position.and_then(|at| R::NULLABLE.get(at)) == Some(&false) => self.column.to_owned(),
            Kind::Text => format!("COALESCE({}, '')", self.column),
            Kind::Flag if position.is_none() => self.column.to_owned(),
            _ => format!("COALESCE({}, -1)", self.column),
        }
    }

    /// Adds the condition for `parameter`, which is this filter's name with an optional `__suffix`.
    pub(super) fn apply<R: Record>(
        &self,
        select: Select<R>,
        parameter: &str,
        value: &str,
    ) -> Result<Select<R>> {
        let column = self.column;
        match self.kind {
            Kind::Text => compare_text(select, column, parameter, value),
            _ if parameter != self.name => {
                Err(unusable(parameter, value, &format!("{} takes no suffix", self.name)))
            }
            Kind::Flag => Ok(select.equal(column, parse_boolean(parameter, value)?)),
            Kind::Time => compare_time(select, column, parameter, value),
            Kind::Number | Kind::Integer => match value.parse::<i64>() {
                Ok(number) => Ok(select.equal(column, number)),
                Err(_) if self.kind == Kind::Integer => Ok(select.and("1 = 0", Vec::new())),
                Err(_) => Err(unusable(parameter, value, "use an integer")),
            },
        }
    }
}

/// Adds a condition for each comparison in `value`.
///
/// The operators are `gt`, `gte`, `eq`, `neq`, `lt` and `lte`; the default is `eq`. Errors name the parameter `name`.
fn compare_time<R: Record>(
    mut select: Select<R>,
    column: &'static str,
    name: &str,
    value: &str,
) -> Result<Select<R>> {
    for comparison in value.split(',').map(str::trim) {
        let named =
            comparison.split_once(':').filter(|(operator, _)| operator.chars().all(char::is_alphabetic));
        let (operator, time) = named.unwrap_or(("eq", comparison));
        let operator = match operator {
            "gt" => ">",
            "gte" => ">=",
            "eq" => "=",
            "neq" => "<>",
            "lt" => "<",
            "lte" => "<=",
            _ => return Err(unusable(name, value, "use the operator gt, gte, eq, neq, lt or lte")),
        };
        let time = parse_time(time)
            .ok_or_else(|| unusable(name, value, "use an ISO 8601 time, such as 2026-01-31T12:00:00Z"))?;
        select = select.and(&format!("{column} {operator} ?"), values![time]);
    }
    Ok(select)
}

fn parse_time(text: &str) -> Option<Timestamp> {
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00:00"));
    // An unescaped `+` in a query string arrives as a space.
    let time = time.replace(' ', "+");
    let (clock, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let seconds = if clock.len() == "00:00".len() { ":00" } else { "" };
    format!("{date}T{clock}{seconds}{zone}").parse().ok()
}

/// An SQL expression and the values of its placeholders.
struct Operand {
    sql: String,
    values: Vec<Value>,
}

fn compare_text<R: Record>(
    select: Select<R>,
    column: &str,
    parameter: &str,
    value: &str,
) -> Result<Select<R>> {
    let suffix = parameter.split_once("__").map_or("exact", |(_, suffix)| suffix);
    let (comparison, Operand { sql, values }, wanted) = match suffix.strip_prefix('i') {
        Some(comparison) => {
            let operand = lowercase(column, value)
                .ok_or_else(|| unusable(parameter, value, "use fewer distinct non-ASCII letters"))?;
            (comparison, operand, value.chars().map(fold).collect::<String>())
        }
        None => (suffix, Operand { sql: column.to_owned(), values: Vec::new() }, value.to_owned()),
    };
    let length = wanted.chars().count();
    let mut arguments = values.clone();
    arguments.extend(values![wanted]);
    // Not LIKE: whether that minds case depends on the database.
    let condition = match comparison {
        "exact" | "equals" => format!("{sql} = ?"),
        "contains" if wanted.is_empty() => return Ok(select),
        "contains" => {
            arguments.extend(values);
            format!("REPLACE({sql}, ?, '') <> {sql}")
        }
        "startswith" => format!("SUBSTR({sql}, 1, {length}) = ?"),
        "endswith" => {
            format!("LENGTH({column}) >= {length} AND SUBSTR({sql}, LENGTH({column}) - {length} + 1) = ?")
        }
        _ => {
            let advice =
                "use the suffix __contains, __startswith or __endswith, or __icontains to ignore case";
            return Err(unusable(parameter, value, advice));
        }
    };
    Ok(select.and(&condition, arguments))
}

/// Lower case, one character for one.
fn fold(letter: char) -> char {
    if letter == 'ς' { 'σ' } else { letter.to_lowercase().next().unwrap_or(letter) }
}

/// The column in lower case, as far as a comparison with `wanted` can tell. None if that takes too many replacements.
///
/// `LOWER` converts only ASCII in SQLite and in PostgreSQL's C locale, so the other letters are replaced one by one.
fn lowercase(column: &str, wanted: &str) -> Option<Operand> {
    let forms = wanted.chars().flat_map(|letter| {
        let irregular = match fold(letter) {
            'σ' => 'ς',
            'ß' => 'ẞ',
            _ => letter,
        };
        fold(letter).to_uppercase().chain([letter, irregular])
    });
    let mut capitals: Vec<char> = forms.filter(|form| !form.is_ascii() && fold(*form) != *form).collect();
    capitals.sort_unstable();
    capitals.dedup();
    let count = capitals.len();
    let pairs = capitals.into_iter().flat_map(|capital| [capital, fold(capital)]);
    (count <= MAX_CAPITALS).then(|| Operand {
        sql: format!("LOWER({}{column}{})", "REPLACE(".repeat(count), ", ?, ?)".repeat(count)),
        values: pairs.map(|letter| Value::Text(Some(letter.to_string()))).collect(),
    })
}
