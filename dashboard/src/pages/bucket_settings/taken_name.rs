//! Warns that unsigned requests for a bucket's name reach another account's bucket.

use http::Method;

use super::target;
use crate::api::header;
use crate::context::Context;
use crate::i18n::t;
use crate::ui::{Html, Notice, Tone};

/// `None` also if the store cannot be asked.
async fn notice(cx: &Context) -> Option<Html> {
    let target = target(cx).ok()?;
    let call = target.call(Method::HEAD).header("x-kodiak-check-name", "true");
    let response = cx.send(call).await.ok()?;
    if header(response.headers(), "x-kodiak-name-taken").is_empty() {
        return None;
    }

    let text = t(
        "Another account has claimed this bucket name. The website and other unsigned requests for it reach that account's bucket. Use a bucket of another name, or the qualified name {}.",
    );
    Some(Html::of(&Notice { tone: Tone::Warning, text: text.with(target.qualified_bucket()) }))
}

/// For the form that the request names, if it saves a setting for unsigned requests.
pub async fn form_notice(cx: &Context) -> Option<Html> {
    let claims_name = match (cx.param("kind"), cx.param("action")) {
        ("buckets", "access") | ("bucket-settings", "website" | "policy" | "common_policies") => true,
        ("bucket-settings", "add_rule" | "edit_rule") => cx.param("setting") == "cors",
        _ => false,
    };
    if claims_name { notice(cx).await } else { None }
}
