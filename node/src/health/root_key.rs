//! Whether this node's root key opens the keyring.

use std::time::Duration;

use kodiak_proxy::store::{KeyError, Store};

use crate::finding::{Code, Finding};

/// A store that does not respond has findings of its own.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn finding(store: &Store) -> Option<Finding> {
    match tokio::time::timeout(TIMEOUT, store.list_keys()).await {
        Ok(Err(KeyError::Unavailable(problem))) => {
            Some(Code::WRONG_ROOT_KEY.finding(format!("it cannot read encrypted objects: {problem}")))
        }
        _ => None,
    }
}
