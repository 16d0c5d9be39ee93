//! Names of Keystone users outside the default domain. A `Principal` omits them, because ACLs must not match them.

use std::collections::HashMap;
use std::sync::LazyLock;

use parking_lot::RwLock;

const MAX_CALLERS: usize = 20_000;

/// The project's name and the user's.
type Names = (String, String);

static NAMES: LazyLock<RwLock<HashMap<String, Names>>> = LazyLock::new(RwLock::default);

/// Keeps the names for the audit entries of `caller`, a `Principal::user`. It allocates only if they have changed.
pub fn remember_names(caller: &str, project: &str, user: &str) {
    if NAMES.read().get(caller).is_some_and(|known| known.0 == project && known.1 == user) {
        return;
    }
    let mut names = NAMES.write();
    if names.len() >= MAX_CALLERS {
        // Every authentication adds its caller again.
        names.clear();
    }
    names.insert(caller.to_owned(), (project.to_owned(), user.to_owned()));
}

pub(super) fn find(caller: &str) -> Option<Names> {
    NAMES.read().get(caller).cloned()
}
