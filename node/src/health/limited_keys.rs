//! Whether a new root access key has ended limited keys.

use std::time::Duration;

use kodiak_proxy::s3::limited_keys_of_other_access_keys;
use kodiak_proxy::store::Store;

use crate::config::data::administrator;
use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::object_plane::users;
use crate::text::count;

/// A store that does not respond has findings of its own.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn finding(settings: &Settings, store: &Store) -> Option<Finding> {
    let root = administrator();
    let root = settings.users.iter().find(|user| user.account == root.account && user.name == root.name)?;
    let name = format!("{}:{}", root.account, root.name);
    let current: Vec<&str> = root.access_key.as_deref().into_iter().chain([name.as_str()]).collect();
    let account = users::account(&root.account);
    let ended = limited_keys_of_other_access_keys(store, &account, &name, &current);
    let ended = tokio::time::timeout(TIMEOUT, ended).await.ok()?.ok().filter(|ended| *ended > 0)?;
    Some(Code::LIMITED_KEYS_ENDED.finding(format!(
        "an earlier root access key has created {}, and they end with it. Run: kodiak key list",
        count(ended, "limited key")
    )))
}
