//! Verifies disks against the `.mf` file, which may come before or after them.

use ring::digest::{Algorithm, Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};

use super::archive::Archive;
use super::{file_name, invalid, xml};
use crate::Result;

const MAX_SIZE: u64 = 64 << 10;
static ALGORITHMS: [&Algorithm; 3] = [&SHA1_FOR_LEGACY_USE_ONLY, &SHA256, &SHA512];

#[derive(PartialEq)]
struct Digest {
    file: String,
    /// Its length identifies the algorithm.
    value: Vec<u8>,
}

#[derive(Default)]
pub struct Manifest {
    expected: Vec<Digest>,
    computed: Vec<Digest>,
}

impl Manifest {
    /// Reads lines such as `SHA256(disk.vmdk)= 9f86...`.
    pub async fn read(&mut self, archive: &mut Archive) -> Result<()> {
        let bytes = archive.read_all(MAX_SIZE).await?;
        let parse = |line: &str| {
            let (_, rest) = line.split_once('(')?;
            let (file, value) = rest.rsplit_once(')')?;
            let value = hex::decode(value.trim().trim_start_matches(['=', ' '])).ok()?;
            Some(Digest { file: file_name(file).ok()?, value })
        };
        self.expected = xml::decode(&bytes).lines().filter_map(parse).collect();
        self.verify()
    }

    /// Until the manifest is known, it may need any algorithm.
    pub fn hashers(&self) -> Vec<Context> {
        let is_used = |length: usize| self.expected.iter().any(|digest| digest.value.len() == length);
        let needed = ALGORITHMS.into_iter().filter(|it| self.expected.is_empty() || is_used(it.output_len()));
        needed.map(Context::new).collect()
    }

    pub fn record(&mut self, file: &str, hashers: Vec<Context>) -> Result<()> {
        for hasher in hashers {
            self.computed.push(Digest { file: file.to_owned(), value: hasher.finish().as_ref().to_vec() });
        }
        self.verify()
    }

    fn verify(&self) -> Result<()> {
        for expected in &self.expected {
            if self.computed.iter().any(|it| it.file == expected.file) && !self.computed.contains(expected) {
                let file = &expected.file;
                return Err(invalid(format!(
                    "{file:?} does not match the manifest. Copy or export it again"
                )));
            }
        }
        Ok(())
    }
}
