//! Request fields: the shared ones, and those that only volumes have.

pub use kodiak_service::fields::*;
use kodiak_service::{Error, Result};

/// What somebody says that a thing is doing, whatever the case of the letters.
pub fn called<T>(called: fn(&str) -> Option<T>, word: &str) -> Result<T> {
    called(&word.to_lowercase())
        .ok_or_else(|| Error::invalid(format!("Invalid input for field 'status': '{word}'.")))
}

/// Where something is. There are no clusters here, so nothing is found in one.
pub fn located(host: Option<String>, cluster: Option<String>) -> Result<String> {
    let given = |name: Option<String>| name.filter(|name| !name.is_empty());
    match (given(host), given(cluster)) {
        (Some(host), None) => Ok(host),
        (None, Some(cluster)) => Err(Error::invalid(format!("No available service named '{cluster}'."))),
        _ => Err(Error::invalid("One and only one of cluster and host must be set.")),
    }
}
