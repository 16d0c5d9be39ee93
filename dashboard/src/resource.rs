//! List pages, detail pages and dialogs for any resource that a [`Kind`] describes.

use futures_util::future::{BoxFuture, join_all};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::{self, Call, Id, Named, Service};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::pages::{KINDS, buckets, declared, servers};
use crate::ui::{
    Badge, Button, Cell, Choice, Code, Facts, Form, Html, Link, PAGE_SIZE, Page, Pager, Row, Table,
};

/// Entries of a drop-down list.
const MAX_CHOICES: usize = 1000;

pub type Handler<T> = fn(Context) -> BoxFuture<'static, Result<T>>;

/// Turns an `async fn(Context)` into a [`Handler`].
macro_rules! handler {
    ($function:path) => {
        |cx| Box::pin($function(cx))
    };
}

/// An [`Action`] whose form a function builds. The function's name appears in the URL.
macro_rules! action {
    ($function:ident, $label:expr) => {
        $crate::resource::Action {
            slug: stringify!($function),
            label: $label,
            form: |cx| Box::pin($function(cx)),
        }
    };
}

pub(crate) use {action, handler};

/// A button that opens a form.
pub struct Action {
    pub slug: &'static str,
    pub label: Text,
    pub form: Handler<Form>,
}

/// A further tab of a detail page.
pub struct Tab {
    pub slug: &'static str,
    pub label: Text,
    pub content: Handler<Vec<Html>>,
}

/// One type of resource: where its API is, how it is shown, and what can be done with it.
pub struct Kind {
    /// The first segment of its pages' paths.
    pub slug: &'static str,
    pub title: Text,
    pub icon: &'static str,
    /// Shown in place of an empty list.
    pub empty: Text,
    /// The kind from whose menu these resources are created. An empty list links to it.
    pub origin: Option<&'static Kind>,
    /// The heading of the list's first column.
    pub name_column: Text,
    pub service: Service,
    /// The API's collection. `{user}` stands for the user's id.
    pub path: &'static str,
    /// Appended to `path` for lists.
    pub list_suffix: &'static str,
    /// The JSON keys around one resource and around a list.
    pub one: &'static str,
    pub many: &'static str,
    /// The API's filter for the search box, if it has one.
    pub search: Option<&'static str>,
    /// Filters of every list. `{project}` stands for the project's id.
    pub filters: &'static [(&'static str, &'static str)],
    /// Whether the API supports `limit` and `marker`. Otherwise the dashboard cuts the list into pages.
    pub is_paginated: bool,
    /// Replaces the service's usual microversion for reads.
    pub microversion: Option<&'static str>,
    pub view: fn(Value) -> Result<View>,
    /// Buttons above the list.
    pub create: &'static [Action],
    /// The menu of one resource.
    pub actions: &'static [Action],
    /// The slugs of the actions that the detail page shows as buttons, not in its menu.
    pub prominent: &'static [&'static str],
    /// Forms that sections of the detail page open.
    pub nested: &'static [Action],
    /// The command that deletes one resource, if the plain DELETE request is offered.
    pub delete: Option<&'static str>,
    /// Shown above the properties on the detail page.
    pub lead: Option<Handler<Vec<Html>>>,
    /// Shown below the list.
    pub list_blocks: Option<Handler<Vec<Html>>>,
    /// Shown below the properties on the detail page.
    pub related: Option<Handler<Vec<Html>>>,
    pub tabs: &'static [Tab],
}

/// What is shown of one resource.
#[derive(Default)]
pub struct View {
    pub id: Id,
    pub name: String,
    pub status: Option<Badge>,
    columns: Vec<(Text, Cell)>,
    facts: Vec<(Text, Cell)>,
    properties: Vec<(String, String)>,
    copyable: Vec<(Text, String)>,
    /// Actions that do not apply in the resource's current state.
    hidden: Vec<&'static str>,
    /// The owning project, and the actions that other projects are not offered.
    owner: Option<(Id, &'static [&'static str])>,
    links: Vec<Link>,
}

/// Parses a resource as `T` and describes it.
pub fn view<T: DeserializeOwned + Into<View>>(value: Value) -> Result<View> {
    api::parse::<T>(value).map(Into::into)
}

impl View {
    pub fn new(named: Named) -> View {
        View { name: named.label().to_owned(), id: named.id, ..View::default() }
    }

    pub fn status(mut self, status: &str) -> View {
        self.status = Some(Badge::of(status));
        self.column(t("Status"), Cell::Badge(Badge::of(status)))
    }

    /// A property that both the list and the detail page show.
    pub fn column(mut self, label: Text, cell: impl Into<Cell>) -> View {
        self.columns.push((label, cell.into()));
        self
    }

    /// Like [`View::column`], for a view whose first column is its status.
    pub fn column_after_status(mut self, label: Text, cell: Cell) -> View {
        self.columns.insert(1, (label, cell));
        self
    }

    /// A property that only the detail page shows, unless it is empty.
    pub fn fact(mut self, label: Text, cell: impl Into<Cell>) -> View {
        self.facts.extend(Some((label, cell.into())).filter(|(_, cell)| !matches!(cell, Cell::Empty)));
        self
    }

    /// A long value that the detail page shows with a copy button, in place of any column with this label.
    pub fn copyable(mut self, label: Text, text: String) -> View {
        self.copyable.push((label, text));
        self
    }

    pub fn metadata(mut self, pairs: impl IntoIterator<Item = (String, String)>) -> View {
        self.properties.extend(pairs);
        self
    }

    /// Offers these actions only if `condition` holds.
    pub fn only_if(mut self, condition: bool, actions: &[&'static str]) -> View {
        self.hidden.extend(actions.iter().filter(|_| !condition));
        self
    }

    /// Offers these actions only to the owning project and to administrators.
    pub fn owner(self, project: Option<Id>, actions: &'static [&'static str]) -> View {
        View { owner: Some((project.unwrap_or_default(), actions)), ..self }
    }

    /// A tab that is a page of its own, and is not offered to readers.
    pub fn link(mut self, link: Link) -> View {
        self.links.push(link);
        self
    }
}

impl Kind {
    /// Defaults for the optional fields.
    pub const BASE: Kind = Kind {
        slug: "",
        title: t("Name"),
        icon: "",
        empty: t("Nothing here yet."),
        origin: None,
        name_column: t("Name"),
        service: Service::Identity,
        path: "",
        list_suffix: "",
        one: "",
        many: "",
        search: None,
        filters: &[],
        is_paginated: true,
        view: |value| api::parse(value).map(View::new),
        create: &[],
        actions: &[],
        prominent: &[],
        nested: &[],
        microversion: None,
        delete: None,
        lead: None,
        list_blocks: None,
        related: None,
        tabs: &[],
    };

    pub fn href(&self, id: &Id) -> String {
        format!("/{}/{id}", self.slug)
    }

    pub fn crumb(&self) -> Link {
        Link::new(self.title, format!("/{}", self.slug))
    }

    pub fn collection(&self, cx: &Context) -> String {
        self.path.replace("{user}", &cx.session.user.id.to_string())
    }

    /// The API path of one resource.
    pub fn item_path(&self, cx: &Context, id: &Id) -> String {
        format!("{}/{id}", self.collection(cx))
    }

    fn read(&self, path: String) -> Call {
        let mut call = self.service.get(path);
        call.microversion = self.microversion.or(call.microversion);
        call
    }

    pub fn list(&self, cx: &Context) -> Call {
        let call = self.read(self.collection(cx) + self.list_suffix);
        let filter = |call: Call, (name, value): &(&'static str, &str)| {
            call.query(name, value.replace("{project}", &cx.project().0))
        };
        self.filters.iter().fold(call, filter)
    }

    /// Fetches the resource that the request is about.
    pub async fn get<T: DeserializeOwned>(&self, cx: &Context) -> Result<T> {
        cx.fetch(self.read(self.item_path(cx, &cx.id())), self.one).await
    }

    pub async fn view_of(&self, cx: &Context, id: &Id) -> Result<View> {
        (self.view)(cx.fetch(self.read(self.item_path(cx, id)), self.one).await?)
    }

    /// Fetches the resources for a drop-down list. A service that is not running has none.
    pub async fn all<T: DeserializeOwned>(
        &self,
        cx: &Context,
        filters: &[(&'static str, &str)],
    ) -> Result<Vec<T>> {
        if cx.key().is_some() && self.slug == buckets::BUCKETS.slug {
            let listed = buckets::by_key::list(cx, "").await?.unwrap_or_default();
            return listed.into_iter().map(api::parse).collect();
        }
        if !cx.has(self.service) {
            return Ok(Vec::new());
        }
        let limit = if self.is_paginated { MAX_CHOICES.to_string() } else { String::new() };
        let call = filters.iter().fold(self.list(cx), |call, (name, value)| call.query(name, *value));
        cx.fetch(call.query("limit", limit), self.many).await
    }

    pub async fn choices(&self, cx: &Context, filters: &[(&'static str, &str)]) -> Result<Vec<Choice>> {
        Ok(self.all::<Named>(cx, filters).await?.iter().map(Choice::from).collect())
    }

    /// A button for one of this kind's actions, with the parameters that its form needs.
    pub fn button(&self, action: &str, params: &[(&str, &str)]) -> Button {
        let label = self.action(action).map_or(t("Delete"), |action| action.label);
        let url = api::url(&format!("/forms/{}/{action}", self.slug), params);
        Button { label, url, is_dangerous: action.starts_with("delete"), is_immediate: false }
    }

    fn action(&self, slug: &str) -> Option<&Action> {
        self.create.iter().chain(self.actions).chain(self.nested).find(|action| action.slug == slug)
    }

    /// The slugs of the actions that apply to one resource.
    fn offered(&self, cx: &Context, view: &View) -> Vec<&'static str> {
        let slugs = self.actions.iter().map(|action| action.slug).chain(self.delete.map(|_| "delete"));
        let foreign =
            view.owner.as_ref().filter(|(owner, _)| !cx.may_change(Some(owner))).map_or(&[][..], |it| it.1);
        let is_offered = |slug: &&str| {
            !view.hidden.contains(slug)
                && !foreign.contains(slug)
                && crate::pages::is_available(cx, self, slug)
        };
        slugs.filter(is_offered).collect()
    }

    pub fn menu(&self, cx: &Context, view: &View) -> Vec<Button> {
        self.offered(cx, view).into_iter().map(|slug| self.button(slug, &[("id", &view.id.0)])).collect()
    }

    /// One page of the list that `call` returns.
    pub async fn table(&self, cx: &Context, call: Call) -> Result<Table> {
        let marker = Pager::marker(cx);
        let call = match self.is_paginated {
            true => call.query("limit", (PAGE_SIZE + 1).to_string()).query("marker", marker),
            false => call,
        };
        let values: Vec<Value> = cx.fetch(call, self.many).await?;
        let mut views = values.into_iter().map(self.view).collect::<Result<Vec<_>>>()?;
        let id = |view: &View| view.id.0.clone();
        let pager = if self.is_paginated {
            Pager::cut(cx, &mut views, id)
        } else {
            Pager::cut_whole(cx, &mut views, id)
        };
        let mut table = self.table_of(cx, views).await;
        table.pager = pager;
        Ok(table)
    }

    pub async fn table_of(&self, cx: &Context, mut views: Vec<View>) -> Table {
        if self.slug == servers::SERVERS.slug {
            views = servers::with_cpu(cx, views).await;
        }
        let labels = views.iter().take(1).flat_map(|view| view.columns.iter().map(|(label, _)| *label));
        let mut table = Table::new(self.title, std::iter::once(self.name_column).chain(labels))
            .empty(self.icon, self.empty);
        for view in views {
            let menu = self.menu(cx, &view);
            let name = Cell::Link(Link::new(view.name.clone(), self.href(&view.id)));
            let cells = std::iter::once(name).chain(view.columns.into_iter().map(|(_, cell)| cell));
            table.rows.push(Row::new(view.name, cells).menu(menu));
        }
        resolve(cx, table.cells()).await;
        if self.slug == buckets::BUCKETS.slug {
            let names = declared::Declared::get(cx).await.buckets;
            declared::mark(&mut table, |name| names.contains_key(name));
        }
        table
    }
}

/// Replaces references by links that show the resource's name. One that the user cannot read stays an id.
pub async fn resolve(cx: &Context, cells: Vec<&mut Cell>) {
    let mut wanted: Vec<(&'static Kind, Id)> = Vec::new();
    let position = |wanted: &[(&Kind, Id)], kind: &Kind, id: &Id| {
        wanted.iter().position(|other| other.0.slug == kind.slug && other.1 == *id)
    };
    for cell in &cells {
        if let Cell::Reference(kind, id) = &**cell
            && position(&wanted, kind, id).is_none()
        {
            wanted.push((kind, id.clone()));
        }
    }
    let views = join_all(wanted.iter().map(|(kind, id)| kind.view_of(cx, id))).await;
    for cell in cells {
        if let Cell::Reference(kind, id) = &*cell
            && let Some(Ok(view)) = position(&wanted, kind, id).map(|at| &views[at])
        {
            let link = Link::new(view.name.clone(), kind.href(id));
            *cell = if kind.slug.is_empty() { link.label.into() } else { Cell::Link(link) };
        }
    }
}

fn kind(cx: &Context) -> Result<&'static Kind> {
    // A kind without an icon has only forms.
    let exists = |kind: &&Kind| {
        kind.slug == cx.param("kind") && !(kind.icon.is_empty() && cx.param("action").is_empty())
    };
    KINDS
        .iter()
        .copied()
        .find(exists)
        .filter(|kind| crate::pages::has_form(cx, kind))
        .ok_or_else(Error::not_found)
}

pub async fn list_page(cx: Context) -> Result<Page> {
    list_page_of(kind(&cx)?, cx).await
}

pub async fn list_page_of(kind: &Kind, cx: Context) -> Result<Page> {
    let call = match kind.search {
        Some(filter) => kind.list(&cx).query(filter, cx.param("q")),
        None => kind.list(&cx),
    };
    let buttons: Vec<Button> = kind.create.iter().map(|action| kind.button(action.slug, &[])).collect();
    let mut table = kind.table(&cx, call).await?;
    match cx.param("q") {
        "" => {
            table.first_step = buttons.first().cloned();
            table.origin = kind.origin.map(Kind::crumb);
        }
        _ => table.empty = t("Nothing matches your search."),
    }
    let mut page = Page::new(kind.title).block(&table);
    page.search = kind
        .search
        .filter(|_| !table.rows.is_empty() || !cx.param("q").is_empty())
        .map(|_| t("Search by name"));
    page.buttons = buttons;
    if let Some(blocks) = kind.list_blocks {
        page.blocks.extend(blocks(cx).await?);
    }
    Ok(page)
}

pub async fn detail_page(cx: Context) -> Result<Page> {
    let kind = kind(&cx)?;
    let view = kind.view_of(&cx, &cx.id()).await?;
    let mut page = detail_frame(&cx, kind, &view);
    if let Some(tab) = kind.tabs.iter().find(|tab| tab.slug == cx.param("tab")) {
        page.blocks = (tab.content)(cx).await?;
        return Ok(page);
    }
    if let Some(lead) = kind.lead {
        page.blocks = lead(cx.clone()).await?;
    }
    let mut facts = view.columns;
    facts.retain(|(label, _)| view.copyable.iter().all(|(copyable, _)| copyable != label));
    facts.extend(view.facts);
    if view.id.0 != view.name {
        facts.push((t("ID"), Cell::code(view.id.0)));
    }
    resolve(&cx, facts.iter_mut().map(|(_, cell)| cell).collect()).await;
    if !facts.is_empty() {
        page = page.block(&Facts::new(t("Details"), facts));
    }
    page.blocks.extend(view.copyable.into_iter().map(|(label, text)| Html::of(&Code::new(label, text))));
    if !view.properties.is_empty() {
        page = page.block(&Facts::new(
            t("Metadata"),
            view.properties.into_iter().map(|(key, value)| (key, value.into())),
        ));
    }
    if let Some(related) = kind.related {
        page.blocks.extend(related(cx).await?);
    }
    Ok(page)
}

/// The heading, menu and tabs of a detail page.
pub fn detail_frame(cx: &Context, kind: &Kind, view: &View) -> Page {
    let mut page = Page::new(view.name.clone());
    page.crumbs = vec![kind.crumb()];
    page.status.clone_from(&view.status);
    for slug in kind.offered(cx, view) {
        let place = if kind.prominent.contains(&slug) { &mut page.shortcuts } else { &mut page.menu };
        place.push(kind.button(slug, &[("id", &view.id.0), ("then", "list")]));
    }
    if !kind.tabs.is_empty() {
        let href = kind.href(&view.id);
        let tabs =
            std::iter::once(("", t("Overview"))).chain(kind.tabs.iter().map(|tab| (tab.slug, tab.label)));
        let link = |(slug, label)| {
            Link::new(label, api::url(&href, &[("tab", slug)]))
                .current(*cx.path == href && cx.param("tab") == slug)
        };
        let own_pages = view
            .links
            .iter()
            .filter(|_| cx.session.may_write)
            .map(|link| link.clone().current(*cx.path == link.href));
        let tabs = tabs.filter(|(slug, _)| cx.session.may_write || *slug != "log");
        page.tabs = tabs.map(link).chain(own_pages).collect();
    }
    page
}

/// Builds the form that the request's path names.
pub async fn form(cx: Context) -> Result<Form> {
    let kind = kind(&cx)?;
    let form = match (kind.action(cx.param("action")), kind.delete) {
        (Some(action), _) => (action.form)(cx.clone()).await?,
        (None, Some(command)) if cx.param("action") == "delete" => {
            let view = kind.view_of(&cx, &cx.id()).await?;
            let form = Form::delete(&view.name).command(command);
            form.call(kind.service.delete(kind.item_path(&cx, &cx.id())))
        }
        _ => return Err(Error::not_found()),
    };
    let leaves_page = cx.param("action") == "delete" && cx.param("then") == "list";
    let form = if leaves_page { form.then(kind.crumb().href) } else { form };
    Ok(form.bind("id", cx.param("id")))
}
