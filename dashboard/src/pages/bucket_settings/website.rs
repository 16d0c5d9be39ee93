//! Static website hosting.

use super::{button, status, target};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::s3::{Element, Setting};
use crate::ui::{Cell, Facts, Field, Form, Html};

static WEBSITE: Setting = Setting {
    resource: "website",
    root: "WebsiteConfiguration",
    operation: "bucket-website",
    option: "--website-configuration",
    is_deletable: true,
};
const INDEX: &str = "IndexDocument/Suffix";
const ERROR: &str = "ErrorDocument/Key";
const HOST: &str = "RedirectAllRequestsTo/HostName";

pub async fn section(cx: Context) -> Result<Html> {
    let site = WEBSITE.get(&cx, &target(&cx)?).await?;
    let is_enabled = !site.children.is_empty();
    let mut facts = vec![(t("Status"), status(is_enabled))];
    for (path, label) in
        [(INDEX, t("Index document")), (ERROR, t("Error document")), (HOST, t("Redirect to host"))]
    {
        facts.extend(site.find(path).map(|element| (label, Cell::code(&element.text))));
    }
    facts.extend(
        site.find("RoutingRules").map(|it| (t("Routing rules"), it.children.len().to_string().into())),
    );
    let buttons = is_enabled.then_some("delete_website").into_iter().chain(["website"]);
    Ok(Html::of(&Facts::new(t("Static website"), facts).section(buttons.map(|action| button(&cx, action)))))
}

pub async fn website(cx: Context) -> Result<Form> {
    let target = target(&cx)?;
    let site = WEBSITE.get(&cx, &target).await?;
    let form = Form::edit(t("Static website"), cx.param("id"));
    if site.find(HOST).is_some() {
        let form = form.field(Field::text("host", t("Redirect to host")).value(site.get(HOST)));
        return Ok(WEBSITE.save(form, target, site, |site, input| site.set(HOST, input.text("host"))));
    }
    let form = form.note(t("Visitors see only objects that are public. Routing rules are kept.")).fields([
        Field::text("index", t("Index document")).value(site.find(INDEX).map_or("index.html", |it| &it.text)),
        Field::text("error", t("Error document")).optional().value(site.get(ERROR)),
    ]);
    Ok(WEBSITE.save(form, target, site, |site, input| {
        site.set(INDEX, input.text("index"));
        site.set(ERROR, input.text("error"));
    }))
}

pub async fn delete_website(cx: Context) -> Result<Form> {
    let form = Form::about(t("Remove"), cx.param("id"))
        .warning(t("The website goes offline and its routing rules are deleted. The objects are kept."));
    Ok(WEBSITE.save(form, target(&cx)?, Element::new(WEBSITE.root), |_, _| {}))
}
