//! What the program prints.
//!
//! `println!` panics where nobody reads any more, as after `kodiak … | head`. A command then ends, and a store that
//! serves goes on.
//!
//! Names come from users, so every line is printed without the characters that could control a terminal.

pub mod redirect;

use std::fmt::Arguments;
use std::io::{ErrorKind, Write};
use std::process::exit;

use kodiak_proxy::observe::printable;
use redirect::Event;

/// Prints a line of a command, which ends if nobody reads it.
#[macro_export]
macro_rules! say {
    ($($text:tt)*) => { $crate::output::line(format_args!($($text)*)) };
}
/// Prints a line of a store that serves, whether anybody reads it or not.
#[macro_export]
macro_rules! tell {
    ($($text:tt)*) => { $crate::output::line_or_nothing(format_args!($($text)*)) };
}
pub use {say, tell};

/// See [`say!`]. Whoever read, as `head`, has seen enough: that is no failure.
pub fn line(text: Arguments<'_>) {
    if !redirect::send(|| Event::Output { text: text.to_string() }) {
        raw_line(&escaped(text));
    }
}

/// Like [`line()`], for text whose control characters are meant.
pub fn raw_line(text: &str) {
    match writeln!(std::io::stdout().lock(), "{text}") {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => exit(0),
        Err(error) => {
            complain(format_args!("Error: cannot write to standard output: {error}"));
            exit(1)
        }
    }
}

/// See [`tell!`].
pub fn line_or_nothing(text: Arguments<'_>) {
    let _ = writeln!(std::io::stdout().lock(), "{}", escaped(text));
}

/// Prints a line to standard error, where somebody may have closed it.
pub fn complain(text: Arguments<'_>) {
    if !redirect::send(|| Event::Note { text: text.to_string() }) {
        let _ = writeln!(std::io::stderr().lock(), "{}", escaped(text));
    }
}

/// Keeps line breaks and tabs. JSON and quoted YAML keep their meaning.
fn escaped(text: Arguments<'_>) -> String {
    const LAYOUT: [char; 2] = ['\n', '\t'];
    let text = text.to_string();
    let mut safe = String::with_capacity(text.len());
    for piece in text.split_inclusive(LAYOUT) {
        let content = piece.strip_suffix(LAYOUT).unwrap_or(piece);
        safe.push_str(&printable(content));
        safe.push_str(&piece[content.len()..]);
    }
    safe
}

/// Like `{error:#}`, but does not repeat a cause that an error has already quoted.
pub fn with_causes(error: &anyhow::Error) -> String {
    let append =
        |text: String, cause: String| if text.ends_with(&cause) { text } else { format!("{text}: {cause}") };
    error.chain().map(ToString::to_string).reduce(append).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_layout_of_a_text_reaches_the_terminal() {
        let printed = super::escaped(format_args!("a\x1b[2J\r\n\t한글 \u{202e}b\u{9b}\n"));
        assert_eq!(printed, "a\\u001b[2J\\u000d\n\t한글 \\u202eb\\u009b\n");
    }

    #[test]
    fn a_quoted_cause_is_not_repeated() {
        let error =
            anyhow::anyhow!("refused").context("failed to connect: refused").context("cannot reach web");
        assert_eq!(super::with_causes(&error), "cannot reach web: failed to connect: refused");
    }
}
