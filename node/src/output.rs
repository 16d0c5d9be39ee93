//! What the program prints.
//!
//! `println!` panics where nobody reads any more, as after `kodiak … | head`. A command then ends, and a store that
//! serves goes on.

use std::fmt::Arguments;
use std::io::{ErrorKind, Write};
use std::process::exit;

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
    let _ = writeln!(std::io::stdout().lock(), "{text}");
}

/// Prints a line to standard error, where somebody may have closed it.
pub fn complain(text: Arguments<'_>) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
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
    fn a_quoted_cause_is_not_repeated() {
        let error =
            anyhow::anyhow!("refused").context("failed to connect: refused").context("cannot reach web");
        assert_eq!(super::with_causes(&error), "cannot reach web: failed to connect: refused");
    }
}
