//! The lines of `kodiak trace`. They are made here because the binary's crate is not optimised, and a busy node produces
//! thousands of them each second.

use std::borrow::Cow;
use std::fmt::{self, Display, Formatter, Write};

use unicode_properties::{GeneralCategory, UnicodeGeneralCategory};

use super::{Request, Trace};

/// A line names this many of a request's devices.
const DISKS_SHOWN: usize = 3;

/// Replaces the characters that could control a terminal or reorder a line with `\uXXXX`. One line of JSON stays valid.
pub fn printable(text: &str) -> Cow<'_, str> {
    use GeneralCategory::{Control, Format, LineSeparator, ParagraphSeparator};
    if text.is_ascii() && text.bytes().filter(u8::is_ascii_control).count() == 0 {
        return text.into();
    }

    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character.general_category(), Control | Format | LineSeparator | ParagraphSeparator) {
            for unit in character.encode_utf16(&mut [0; 2]) {
                let _ = write!(safe, "\\u{unit:04x}");
            }
        } else {
            safe.push(character);
        }
    }
    safe.into()
}

impl Trace<'_> {
    /// Reads the body of the route's response.
    pub fn parse(json: &[u8]) -> serde_json::Result<Trace<'_>> {
        // One check of the whole body is faster than one for each string.
        serde_json::from_str(str::from_utf8(json).map_err(serde::de::Error::custom)?)
    }

    /// One printable line for each request.
    pub fn text_lines(&self) -> String {
        self.lines(|line, request| write!(line, "{request}").unwrap_or_default())
    }

    /// One line of printable JSON for each request.
    pub fn json_lines(&self) -> String {
        self.lines(|line, request| *line = serde_json::to_string(request).unwrap_or_default())
    }

    fn lines(&self, write: impl Fn(&mut String, &Request<'_>)) -> String {
        let mut lines = String::new();
        let mut line = String::new();
        for request in &self.requests {
            line.clear();
            write(&mut line, request);
            lines.push_str(&printable(&line));
            lines.push('\n');
        }
        lines
    }
}

/// Microseconds, shown as milliseconds.
struct Millis(u64);

impl Display for Millis {
    fn fmt(&self, line: &mut Formatter<'_>) -> fmt::Result {
        let tenths = self.0.saturating_add(50) / 100;
        write!(line, "{}.{}", tenths / 10, tenths % 10)
    }
}

impl Display for Request<'_> {
    fn fmt(&self, line: &mut Formatter<'_>) -> fmt::Result {
        let Request { node, status, api, operation, bucket, key, .. } = self;
        let time = self.time.get(11..23).unwrap_or(&self.time);
        write!(line, "{time} {node} {status} {api} {operation} ")?;
        match (&**bucket, &**key) {
            ("", "") => line.write_str("-")?,
            (_, "") => line.write_str(bucket)?,
            _ => write!(line, "{bucket}/{key}")?,
        }

        let user =
            [&self.limited_key, &self.user, &self.access_key].into_iter().find(|name| !name.is_empty());
        write!(line, "  {}", user.map_or("-", |name| name))?;
        if let Some(address) = self.address {
            write!(line, " {address}")?;
        }
        self.write_times(line)?;

        match (&*self.error, &*self.reason) {
            ("", "") => Ok(()),
            (only, "") | ("", only) => write!(line, "  {only}"),
            (error, reason) => write!(line, "  {error}: {reason}"),
        }
    }
}

impl Request<'_> {
    fn write_times(&self, line: &mut Formatter<'_>) -> fmt::Result {
        write!(line, "  {} ms (auth {}", Millis(self.total_us), Millis(self.auth_us))?;
        let phases = [
            ("rate limit", self.rate_limit_us),
            ("receive", self.receive_us),
            ("store", self.store_us),
            ("send", self.send_us),
        ];
        for (name, micros) in phases.into_iter().filter(|(_, micros)| *micros > 0) {
            write!(line, ", {name} {}", Millis(micros))?;
        }

        for (index, disk) in self.disks.iter().take(DISKS_SHOWN).enumerate() {
            let separator = if index == 0 { ';' } else { ',' };
            let name = disk.name.as_deref().unwrap_or("?");
            let at_least = if disk.unfinished > 0 { ">" } else { "" };
            let failed = if disk.failed > 0 { " failed" } else { "" };
            write!(line, "{separator} {} {name} {at_least}{}{failed}", disk.kind, Millis(disk.busy_us))?;
        }
        line.write_str(if self.disks.len() > DISKS_SHOWN { ", ...)" } else { ")" })
    }
}
