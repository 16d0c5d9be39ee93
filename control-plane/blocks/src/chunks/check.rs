//! Validation of `[chunks]` without a database.

use kodiak_sql::error::{Error, Result};

use super::{ChunkSettings, SIZES};
use crate::elsewhere::Elsewhere;

impl ChunkSettings {
    /// Finds what would keep [`super::Chunks::open`] from starting. Contacts no store.
    pub fn check(&self) -> Result<()> {
        if !SIZES.contains(&self.size) {
            return Err(Error::invalid(format!("chunks.size is {} bytes: use 4 KiB to 64 MiB", self.size)));
        }
        if self.at_once == 0 {
            return Err(Error::invalid("chunks.at_once is 0: use at least 1"));
        }
        for (name, store) in &self.stores {
            Elsewhere::open(store)
                .map_err(|error| Error::invalid(format!("chunks.store.{name}: {error}")))?;
        }
        Ok(())
    }
}
