//! The client of the public APIs, for `kodiak launch`, `ssh`, `server` and `volume`.

mod issued;
mod profile;
mod session;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, ensure};

pub use issued::access_of;
pub use profile::CloudOptions;
pub use session::{Session, Trust, send};

const MAX_FILE: u64 = 1 << 20;

/// Reads a small file or a pipe. UTF-16, which PowerShell writes, becomes UTF-8, and a byte-order mark is dropped.
pub fn read_file(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes));
    let length = read.with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(length as u64 <= MAX_FILE, "{} is larger than 1 MiB", path.display());
    let Some((encoding, mark)) = encoding_rs::Encoding::for_bom(&bytes) else { return Ok(bytes) };
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark..]);
    Ok(text
        .with_context(|| format!("{} is not valid {}", path.display(), encoding.name()))?
        .as_bytes()
        .to_vec())
}

pub fn read_text(path: &Path) -> Result<String> {
    String::from_utf8(read_file(path)?)
        .ok()
        .with_context(|| format!("{} is not text: save it as UTF-8", path.display()))
}
