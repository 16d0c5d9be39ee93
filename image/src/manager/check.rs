//! Validation of `[image]` without a database.

use kodiak_service::chunks::ChunkSettings;
use kodiak_service::{Error, Result};

use super::protection::Protection;
use crate::model::{STORE, WEB};
use crate::settings::Settings;

impl Settings {
    /// Finds the values that would keep the service from starting with the stores of `chunks`.
    pub fn check(&self, chunks: &ChunkSettings) -> Result<()> {
        if let Some(name) = [STORE, WEB].into_iter().find(|name| chunks.stores.contains_key(*name)) {
            return Err(Error::invalid(format!("chunks.store.{name} has a reserved name: choose another")));
        }
        Protection::new(&self.protected)?;
        crate::policy(&self.policy).map(drop).map_err(Error::internal)
    }
}
