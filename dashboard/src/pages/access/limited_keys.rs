//! Lists and revokes the project's keys that are limited to one bucket.

use http::StatusCode;
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::S3_KEYS;
use crate::api::Id;
use crate::api::Service::S3;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::pages::buckets::BUCKETS;
use crate::pages::users::USERS;
use crate::resource::resolve;
use crate::ui::{Badge, Cell, Form, Link, Pager, Row, Table, Tone};

/// The query parameter of the S3 listener's key routes.
pub const ROUTE: &str = "kodiak-keys";

#[derive(Deserialize)]
struct LimitedKey {
    access_key: String,
    description: String,
    bucket: Id,
    prefix: String,
    read_only: bool,
    /// `PROJECT_ID:USER_ID`, or the name of a user in kodiak.toml.
    user: String,
    expires: Option<String>,
}

impl LimitedKey {
    fn name(&self) -> &str {
        if self.description.is_empty() { &self.access_key } else { &self.description }
    }

    fn expiry(&self) -> Cell {
        let Some(expires) = &self.expires else { return t("Never").into() };
        match OffsetDateTime::parse(expires, &Rfc3339) {
            Ok(time) if time <= OffsetDateTime::now_utc() => {
                Cell::Badge(Badge::new(t("Expired"), Tone::Warning))
            }
            _ => Cell::time(expires.clone()),
        }
    }

    fn row(&self, cx: &Context) -> Row {
        let slash = if self.prefix.is_empty() { "" } else { "/" };
        let creator = match self.user.split_once(':').filter(|_| cx.key().is_none()) {
            Some((_, user)) if user == cx.session.user.id.0 => cx.session.user.name.clone().into(),
            Some((project, user)) if project == cx.project().0 => {
                Cell::Reference(&USERS, Id(user.to_owned()))
            }
            _ => self.user.clone().into(),
        };
        let cells = [
            self.description.clone().into(),
            Cell::code(&self.access_key),
            Cell::Link(Link::new(
                format!("{}{slash}{}", self.bucket.0, self.prefix),
                BUCKETS.href(&self.bucket),
            )),
            if self.read_only { t("Read only") } else { t("Read and write") }.into(),
            self.expiry(),
            creator,
        ];
        Row::new(self.name(), cells).menu(vec![S3_KEYS.button("delete_limited", &[("id", &self.access_key)])])
    }
}

async fn list(cx: &Context) -> Result<Vec<LimitedKey>> {
    cx.fetch(S3.get("").flag(ROUTE), "").await
}

pub async fn names(cx: &Context) -> Vec<String> {
    list(cx).await.iter().flatten().map(|key| key.name().to_owned()).collect()
}

/// Newest first. `None` if the user's role cannot manage keys, or there is no S3 service.
pub async fn table(cx: &Context) -> Result<Option<Table>> {
    let mut keys = match list(cx).await {
        Err(error)
            if cx.key().is_none()
                && matches!(error.status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) =>
        {
            return Ok(None);
        }
        keys => keys?,
    };
    keys.reverse();
    let pager = Pager::cut_whole(cx, &mut keys, |key| key.access_key.clone());
    let columns = [t("Name"), t("Access key"), t("Bucket"), t("Permissions"), t("Expires"), t("User")];
    let mut table = Table::new(t("Limited keys"), columns)
        .empty(
            "",
            t("For a key that reaches only one bucket, open the bucket and choose Connect an application."),
        )
        .section([])
        .rows(keys.iter().map(|key| key.row(cx)));
    table.pager = pager;
    resolve(cx, table.cells()).await;
    Ok(Some(table))
}

/// Does not require the key to be listed, so that a revocation that failed halfway can be repeated.
pub async fn delete_limited(cx: Context) -> Result<Form> {
    let (keys, id) = (list(&cx).await?, cx.param("id"));
    let name = keys.iter().find(|key| key.access_key == id).map_or(id, LimitedKey::name);
    Ok(Form::about(t("Revoke"), name)
        .warning(t("The key and its presigned URLs stop working immediately. This cannot be undone."))
        .done(t("Revoked {}"))
        .command("kodiak key revoke --endpoint {endpoint} {id}")
        .bind("endpoint", cx.public_url(S3))
        .call(S3.delete("").query(ROUTE, id)))
}
