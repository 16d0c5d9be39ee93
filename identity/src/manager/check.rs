//! Validation of `[identity]` without a database.

use kodiak_service::{Error, Result};

use super::password_policy::Policy;
use super::passwords::Passwords;
use crate::Settings;
use crate::directory::Directories;
use crate::federation::OpenId;

impl Settings {
    /// Finds the values that would keep the service from starting. Contacts no directory or provider.
    pub fn check(&self) -> Result<()> {
        Passwords::new(&self.passwords)?;
        Policy::new(&self.password_policy)?;
        Directories::new(&self.directories)?;
        OpenId::new(&self.openid)?;
        crate::policy(&self.policy).map(drop).map_err(Error::internal)
    }
}
