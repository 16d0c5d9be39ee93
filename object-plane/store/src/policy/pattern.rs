//! Strings with wildcards and policy variables.

use super::Request;
use super::key::Key;
use super::parse::Malformed;

/// The number of colons before the resource part of an ARN.
const ARN_COLONS: usize = 5;

/// A string in up to four pieces, so that `bucket/key` or an ARN can be matched without building it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Text<'a>(pub(super) [&'a str; 4]);

impl<'a> From<&'a str> for Text<'a> {
    fn from(text: &'a str) -> Text<'a> {
        Text([text, "", "", ""])
    }
}

impl Text<'_> {
    fn next_char(&mut self) -> Option<char> {
        let piece = self.0.iter_mut().find(|piece| !piece.is_empty())?;
        let mut chars = piece.chars();
        let first = chars.next();
        *piece = chars.as_str();
        first
    }

    /// Removes `prefix` from the front. After a mismatch the position is unspecified.
    fn consume(&mut self, mut prefix: &str, ignore_case: bool) -> bool {
        if ignore_case {
            let same = |a: char, b: char| a.to_lowercase().eq(b.to_lowercase());
            return prefix.chars().all(|wanted| self.next_char().is_some_and(|found| same(found, wanted)));
        }
        for piece in &mut self.0 {
            if let Some(rest) = piece.strip_prefix(prefix) {
                *piece = rest;
                return true;
            }
            let Some(rest) = prefix.strip_prefix(*piece) else { return false };
            (prefix, *piece) = (rest, "");
        }
        false
    }

    fn is_empty(&self) -> bool {
        self.0.iter().all(|piece| piece.is_empty())
    }
}

/// The special characters that a string may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Exact,
    IgnoreCase,
    Glob,
    /// Like `Glob`, but a wildcard stays within its component of the ARN.
    Arn,
}

#[derive(Debug)]
enum Token {
    Literal(String),
    /// `?`
    One {
        colon: bool,
    },
    /// `*`
    Any {
        colon: bool,
    },
    /// Wildcards in a variable's value are ordinary characters.
    Variable {
        key: Key,
        default: Option<String>,
    },
}

#[derive(Debug)]
pub(super) struct Pattern {
    tokens: Vec<Token>,
    ignore_case: bool,
}

impl Pattern {
    /// A pattern with wildcards and no variables.
    pub(super) fn glob(text: &str) -> Pattern {
        let mut pattern = Pattern { tokens: Vec::new(), ignore_case: false };
        text.chars().for_each(|c| pattern.push_glob(c, true));
        pattern
    }

    /// `variables` is false for the 2008 version of the language, in which `${...}` is ordinary text.
    pub(super) fn parse(text: &str, syntax: Syntax, variables: bool) -> Result<Pattern, Malformed> {
        let mut pattern = Pattern { tokens: Vec::new(), ignore_case: syntax == Syntax::IgnoreCase };
        let by_component = syntax == Syntax::Arn && text.matches(':').count() >= ARN_COLONS;
        let mut colons_left = if by_component { ARN_COLONS } else { 0 };
        let mut chars = text.chars();
        while let Some(c) = chars.next() {
            if let Some(rest) = chars.as_str().strip_prefix('{').filter(|_| c == '$' && variables) {
                let unclosed = || Malformed(format!("A policy variable is not closed in {text:?}."));
                let (variable, rest) = rest.split_once('}').ok_or_else(unclosed)?;
                pattern.push_variable(variable)?;
                chars = rest.chars();
            } else if matches!(syntax, Syntax::Glob | Syntax::Arn) {
                colons_left = colons_left.saturating_sub(usize::from(c == ':'));
                pattern.push_glob(c, colons_left == 0);
            } else {
                pattern.push_literal(c);
            }
        }
        Ok(pattern)
    }

    fn push_literal(&mut self, c: char) {
        match self.tokens.last_mut() {
            Some(Token::Literal(text)) => text.push(c),
            _ => self.tokens.push(Token::Literal(c.into())),
        }
    }

    fn push_glob(&mut self, c: char, colon: bool) {
        match c {
            '*' if matches!(self.tokens.last(), Some(Token::Any { .. })) => {}
            '*' => self.tokens.push(Token::Any { colon }),
            '?' => self.tokens.push(Token::One { colon }),
            c => self.push_literal(c),
        }
    }

    /// Parses the inside of `${key}`, `${key, 'default'}` or an escape such as `${*}`.
    fn push_variable(&mut self, variable: &str) -> Result<(), Malformed> {
        if matches!(variable, "*" | "?" | "$") {
            variable.chars().for_each(|c| self.push_literal(c));
            return Ok(());
        }
        let invalid = || Malformed(format!("Policy has an invalid policy variable: ${{{variable}}}"));
        let (name, default) = match variable.split_once(',') {
            Some((name, quoted)) => {
                let default = quoted.trim().strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
                (name, Some(default.ok_or_else(invalid)?.to_owned()))
            }
            None => (variable, None),
        };
        let key = Key::parse(name.trim()).filter(|key| !key.is_multivalued()).ok_or_else(invalid)?;
        self.tokens.push(Token::Variable { key, default });
        Ok(())
    }

    /// Whether the pattern has no wildcard and no variable.
    pub(super) fn is_fixed(&self) -> bool {
        self.tokens.iter().all(|token| matches!(token, Token::Literal(_)))
    }

    /// The text before the first wildcard or variable.
    pub(super) fn literal_start(&self) -> &str {
        if let Some(Token::Literal(text)) = self.tokens.first() { text } else { "" }
    }

    /// The number of wildcards and variables from the first wildcard on, without a final `*`. Each can be tried at every
    /// position of the text.
    pub(super) fn cost(&self) -> usize {
        let rest = self
            .tokens
            .iter()
            .skip_while(|token| matches!(token, Token::Literal(_) | Token::Variable { .. }));
        rest.filter(|token| !matches!(token, Token::Literal(_))).count()
            - usize::from(matches!(self.tokens.last(), Some(Token::Any { .. })))
    }

    pub(super) fn variables(&self) -> impl Iterator<Item = &Key> {
        self.tokens
            .iter()
            .filter_map(|token| if let Token::Variable { key, .. } = token { Some(key) } else { None })
    }

    /// Matches outside a request. A variable matches nothing.
    pub(super) fn matches_fixed(&self, text: &str) -> bool {
        self.matches(text.into(), None)
    }

    /// Matches `bucket` or `bucket/key`.
    pub(super) fn matches_resource(&self, request: &Request<'_>) -> bool {
        let text = match request.key {
            Some(key) => Text([request.bucket, "/", key, ""]),
            None => request.bucket.into(),
        };
        self.matches(text, Some(request))
    }

    /// Backtracks only to the latest `*`, so the time is at most the product of the two lengths.
    pub(super) fn matches(&self, mut text: Text<'_>, request: Option<&Request<'_>>) -> bool {
        let mut retry = None;
        let mut index = 0;
        loop {
            let matched = match self.tokens.get(index) {
                None if text.is_empty() => return true,
                None => false,
                Some(Token::Any { colon: true }) if index + 1 == self.tokens.len() => return true,
                Some(&Token::Any { colon }) => {
                    retry = Some((index, text, colon));
                    true
                }
                Some(&Token::One { colon }) => text.next_char().is_some_and(|c| colon || c != ':'),
                Some(Token::Literal(literal)) => text.consume(literal, self.ignore_case),
                Some(Token::Variable { key, default }) => {
                    let mut consume =
                        |value: Text<'_>| value.0.iter().all(|piece| text.consume(piece, self.ignore_case));
                    match request.and_then(|request| key.value(request)) {
                        Some(value) => value.with_text(consume),
                        None => default.as_deref().is_some_and(|default| consume(default.into())),
                    }
                }
            };
            if !matched {
                let Some((star, rest, colon)) = &mut retry else { return false };
                if !rest.next_char().is_some_and(|c| *colon || c != ':') {
                    return false;
                }
                (index, text) = (*star, *rest);
            }
            index += 1;
        }
    }
}
