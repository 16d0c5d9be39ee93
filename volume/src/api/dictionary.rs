//! Filter values such as `metadata={'key': 'value'}`, which clients write in JSON or in Python's syntax.

use std::iter::Peekable;
use std::str::Chars;

use kodiak_service::body::Attributes;
use kodiak_service::{Error, Result};
use serde_json::Value;

type Input<'t> = Peekable<Chars<'t>>;

/// The pairs in the value of the filter `name`. All values are strings, as stored ones are.
pub fn parse(name: &str, text: &str) -> Result<Attributes> {
    let json = serde_json::from_str::<Attributes>(text).ok().filter(|it| it.values().all(Value::is_string));
    json.or_else(|| python(&mut text.chars().peekable())).ok_or_else(|| {
        Error::invalid(format!("Invalid filter {name}={text}. Use the form {name}={{'key': 'value'}}."))
    })
}

fn python(input: &mut Input<'_>) -> Option<Attributes> {
    let mut pairs = Attributes::new();
    symbol(input, '{')?;
    while symbol(input, '}').is_none() {
        let key = scalar(input)?;
        symbol(input, ':')?;
        pairs.insert(key, scalar(input)?.into());
        if symbol(input, ',').is_none() {
            symbol(input, '}')?;
            break;
        }
    }
    input.all(char::is_whitespace).then_some(pairs)
}

/// Skips white space, and then `wanted` if that is next.
fn symbol(input: &mut Input<'_>, wanted: char) -> Option<char> {
    while input.next_if(|next| next.is_whitespace()).is_some() {}
    input.next_if_eq(&wanted)
}

/// A quoted string, or a bare word such as `5` or `True`.
fn scalar(input: &mut Input<'_>) -> Option<String> {
    // Python 2 marks strings with a `u`.
    let mut text: String = symbol(input, 'u').into_iter().collect();
    let Some(quote) = input.next_if(|next| matches!(next, '\'' | '"')) else {
        text.extend(std::iter::from_fn(|| {
            input.next_if(|next| next.is_alphanumeric() || "-.".contains(*next))
        }));
        return Some(text).filter(|word| !word.is_empty());
    };
    text.clear();
    loop {
        match input.next()? {
            '\\' => text.push(escaped(input)?),
            next if next == quote => return Some(text),
            next => text.push(next),
        }
    }
}

fn escaped(input: &mut Input<'_>) -> Option<char> {
    let digits = match input.next()? {
        'n' => return Some('\n'),
        'r' => return Some('\r'),
        't' => return Some('\t'),
        plain @ ('\\' | '\'' | '"') => return Some(plain),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        _ => return None,
    };
    let code: String = input.take(digits).collect();
    char::from_u32(u32::from_str_radix(&code, 16).ok()?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_syntaxes_are_read_and_anything_else_is_refused() {
        for (text, expected) in [
            (r#"{"a": "b"}"#, json!({ "a": "b" })),
            ("{}", json!({})),
            (" { 'a':'b', u'c' : u'd', } ", json!({ "a": "b", "c": "d" })),
            (r#"{'a': "it's", 'b': 'say "x"'}"#, json!({ "a": "it's", "b": "say \"x\"" })),
            (r"{'a': '\'\\\n\xe4\u20ac'}", json!({ "a": "'\\\nä€" })),
            ("{'a': 5, 'b': True}", json!({ "a": "5", "b": "True" })),
        ] {
            assert_eq!(Value::from(parse("metadata", text).unwrap()), expected, "{text}");
        }
        for text in [
            "",
            "a",
            "a=b",
            "['a']",
            "{'a'}",
            "{'a': 'b'",
            "{'a': 'b'} x",
            "{'a': 'b' 'c': 'd'}",
            "{'a': {}}",
        ] {
            assert!(parse("metadata", text).is_err(), "{text}");
        }
    }
}
