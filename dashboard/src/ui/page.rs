//! The layout around every page.

use askama::Template;
use axum::response::{IntoResponse, Response};
use http::StatusCode;

use super::{Badge, Button, Html, Link, icon};
use crate::assets::asset;
use crate::context::Context;
use crate::error::Error;
use crate::i18n::{Language, Text, t};
use crate::navigation::{Section, sections};
use crate::server::CONTENT_SECURITY_POLICY;

#[derive(Default)]
pub struct Page {
    title: String,
    pub crumbs: Vec<Link>,
    pub status: Option<Badge>,
    pub download: Option<String>,
    /// The first button is the primary one, unless the page accepts uploads.
    pub buttons: Vec<Button>,
    /// Plain buttons in front of the menu.
    pub shortcuts: Vec<Button>,
    pub menu: Vec<Button>,
    pub tabs: Vec<Link>,
    /// The placeholder of the search box, if the page has one.
    pub search: Option<Text>,
    /// The bucket's URL, if files can be dropped on the page.
    pub upload: Option<String>,
    /// The origin of a frame on the page. Such a page is not refreshed.
    pub frame_origin: Option<String>,
    /// Whether its content never changes, so that it is not refreshed.
    pub is_static: bool,
    pub blocks: Vec<Html>,
}

#[derive(Template)]
#[template(path = "page.html")]
struct Layout<'a> {
    page: &'a Page,
    cx: &'a Context,
    theme: &'a str,
    sections: Vec<Section>,
}

impl Page {
    pub fn new(title: impl Into<String>) -> Page {
        Page { title: title.into(), ..Page::default() }
    }

    pub fn of_error(error: &Error) -> Page {
        let title = match error.status {
            StatusCode::NOT_FOUND => t("Not found"),
            StatusCode::FORBIDDEN => t("Access denied"),
            _ => t("This page could not be loaded"),
        };
        Page { crumbs: vec![Link::new(t("Overview"), "/")], ..Page::new(title).block(error) }
    }

    pub fn block(mut self, component: &impl Template) -> Page {
        self.blocks.push(Html::of(component));
        self
    }

    pub fn respond(mut self, cx: &Context) -> Response {
        // A login by key has no overview.
        self.crumbs.retain(|link| link.href != "/" || cx.key().is_none());
        self.menu.retain(Button::is_offered);
        self.buttons.retain(Button::is_offered);
        self.upload = self.upload.filter(|_| cx.session.may_write);
        let html = Html::of(&Layout { page: &self, cx, theme: cx.theme, sections: sections(cx) });
        let policy = self
            .frame_origin
            .as_ref()
            .map(|origin| [("content-security-policy", format!("{CONTENT_SECURITY_POLICY} {origin}"))]);
        (policy, html).into_response()
    }
}
