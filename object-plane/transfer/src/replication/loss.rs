//! The consent to lose a version's ACL or encryption at a target that cannot keep them.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::TransferError;

/// What a target may be unable to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Loss {
    Acl,
    Encryption,
}

impl Loss {
    pub fn name(self) -> &'static str {
        match self {
            Loss::Acl => "acl",
            Loss::Encryption => "encryption",
        }
    }

    /// The remedy comes first, because reports shorten a long reason.
    pub fn refusal(self, cause: impl Display) -> TransferError {
        TransferError::Rejected(format!(
            "not sent without `kodiak replication confirm --allow-loss {}`. {cause}",
            self.name()
        ))
    }
}
