//! The end of this process's log, for `kodiak logs` on another computer or in a container.

use std::collections::VecDeque;
use std::io::{self, Write};

use parking_lot::Mutex;

const MAX_BYTES: usize = 2 << 20;
/// A longer line is cut.
const MAX_LINE: usize = 16 << 10;

static RECENT: Mutex<Recent> = Mutex::new(Recent { lines: VecDeque::new(), bytes: 0, first: 0 });

struct Recent {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
    /// The number of the oldest line, counted from the start of the process.
    first: u64,
}

impl Recent {
    fn push(&mut self, line: &[u8]) {
        let line = &line[..line.len().min(MAX_LINE)];
        self.bytes += line.len();
        self.lines.push_back(line.into());
        while self.bytes > MAX_BYTES
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.len();
            self.first += 1;
        }
    }

    fn read(&self, from: u64) -> Lines {
        let skipped = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        let text = |line: &[u8]| String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
        Lines {
            lines: self.lines.iter().skip(skipped).map(|line| text(line)).collect(),
            lost: self.first.saturating_sub(from),
            next: self.first + self.lines.len() as u64,
        }
    }
}

/// A part of the log.
pub struct Lines {
    pub lines: Vec<String>,
    /// How many of the requested lines are no longer in memory.
    pub lost: u64,
    /// The number of the line after these.
    pub next: u64,
}

/// The lines from the one with this number on.
pub fn read(from: u64) -> Lines {
    RECENT.lock().read(from)
}

/// Writes to standard error, and keeps a copy. The subscriber writes each record in one call.
pub struct Writer;

impl Write for Writer {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        RECENT.lock().push(record);
        io::stderr().write_all(record).map(|()| record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_make_way_and_are_counted() {
        let mut recent = Recent { lines: VecDeque::new(), bytes: 0, first: 0 };
        let kept = MAX_BYTES / MAX_LINE;
        (0..kept + 3).for_each(|_| recent.push(&[b'x'; 2 * MAX_LINE]));

        let all = recent.read(0);
        assert_eq!((all.lines.len(), all.lost, all.next), (kept, 3, kept as u64 + 3));

        recent.push(b"new\n");
        let new = recent.read(all.next);
        assert_eq!((new.lines, new.lost), (vec!["new".to_owned()], 0));
    }
}
