//! Shows names in place of ids, in commands and error messages.

use futures_util::future::join_all;

use crate::api::{Id, Named, Service};
use crate::context::Context;
use crate::error::Error;
use crate::pages::KINDS;

/// Ids of one message that are looked up.
const MAX_IDS: usize = 4;

fn is_uuid(word: &str) -> bool {
    matches!(word.len(), 32 | 36) && word.bytes().filter(u8::is_ascii_hexdigit).count() == 32
}

/// The name of a form's resource, if `openstack` would find no other by it.
pub async fn unique(cx: &Context) -> Option<String> {
    let kind = KINDS.iter().find(|kind| kind.slug == cx.param("kind") && !kind.many.is_empty())?;
    if !is_uuid(cx.param("id")) {
        return None;
    }
    let name = kind.get::<Named>(cx).await.ok().filter(|it| !it.name.is_empty())?.name;
    let call = kind.service.get(kind.collection(cx)).query("name", &name);
    let found: Vec<Named> = cx.fetch(call, kind.many).await.ok()?;
    found.into_iter().filter(|it| it.name == name).map(|it| it.id).eq([cx.id()]).then_some(name)
}

/// Replaces the ids of resources that the user can read.
pub async fn in_error(cx: &Context, mut error: Error) -> Error {
    let words = error.message.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let ids: Vec<Id> = words.filter(|it| is_uuid(it)).take(MAX_IDS).map(|it| Id(it.to_owned())).collect();
    for id in ids {
        // Only Keystone's ids have no hyphens.
        let kinds = KINDS.iter().filter(|kind| {
            !kind.many.is_empty() && (kind.service == Service::Identity) == (id.0.len() == 32)
        });
        let lookups: Vec<_> = kinds.map(|kind| kind.view_of(cx, &id)).collect();
        if let Some(view) = join_all(lookups).await.into_iter().flatten().find(|view| view.name != id.0) {
            error.message = error.message.replace(&id.0, &format!("“{}”", view.name));
        }
    }
    error
}
