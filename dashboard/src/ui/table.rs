//! The table and its pagination.

use askama::Template;

use super::{Button, Cell, Link, icon};
use crate::api;
use crate::context::Context;
use crate::i18n::{Text, t};

pub const PAGE_SIZE: usize = 25;
/// Markers of earlier pages that a URL keeps. From the oldest, "Previous" returns to the first page.
const MAX_TRAIL: usize = 10;

#[derive(Template)]
#[template(path = "table.html")]
pub struct Table {
    pub title: Text,
    /// Whether the title is shown. A page's only table has the page's title.
    has_heading: bool,
    is_wrapping: bool,
    columns: Vec<Text>,
    pub rows: Vec<Row>,
    buttons: Vec<Button>,
    icon: &'static str,
    pub empty: Text,
    /// Offered when the table is empty.
    pub first_step: Option<Button>,
    /// Offered when the table is empty and its entries are created on another page.
    pub origin: Option<Link>,
    pub pager: Pager,
    /// The bucket's URL and the actions on selected rows, if rows can be selected.
    pub selection: Option<(String, Vec<Button>)>,
    /// Leads to the complete list.
    pub more: Option<Link>,
}

pub struct Row {
    /// Names the row's menu for screen readers.
    name: String,
    cells: Vec<Cell>,
    download: Option<Link>,
    button: Option<Button>,
    /// Identifies the row in a selection.
    pub key: String,
    menu: Vec<Button>,
}

impl Table {
    pub fn new(title: Text, columns: impl IntoIterator<Item = Text>) -> Table {
        Table {
            title,
            has_heading: false,
            is_wrapping: false,
            columns: columns.into_iter().collect(),
            rows: Vec::new(),
            buttons: Vec::new(),
            icon: "",
            empty: t("Nothing here yet."),
            first_step: None,
            origin: None,
            pager: Pager::default(),
            selection: None,
            more: None,
        }
    }

    pub fn empty(self, icon: &'static str, empty: Text) -> Table {
        Table { icon, empty, ..self }
    }

    /// Makes it one of several sections of a page, with a heading and buttons of its own.
    pub fn section(self, buttons: impl IntoIterator<Item = Button>) -> Table {
        Table { has_heading: true, icon: "", buttons: buttons.into_iter().collect(), ..self }
    }

    /// On a phone, shows the cells of a row without labels. They must make sense alone.
    pub fn wrapping(self) -> Table {
        Table { is_wrapping: true, ..self }
    }

    pub fn rows(self, rows: impl IntoIterator<Item = Row>) -> Table {
        Table { rows: rows.into_iter().collect(), ..self }
    }

    /// Adds a column with a cell for each row's name, unless it would be empty.
    pub fn add_sparse_column(&mut self, title: Text, cell: impl Fn(&str) -> Option<Cell>) {
        if self.rows.iter().all(|row| cell(&row.name).is_none()) {
            return;
        }
        self.columns.push(title);
        for row in &mut self.rows {
            row.cells.push(cell(&row.name).unwrap_or(Cell::Empty));
        }
    }

    pub fn cells(&mut self) -> Vec<&mut Cell> {
        self.rows.iter_mut().flat_map(|row| &mut row.cells).collect()
    }

    /// On a phone, each cell shows its column's heading.
    fn label(&self, column: usize) -> &'static str {
        self.columns.get(column).map_or("", |heading| heading.translated())
    }

    fn has_menus(&self) -> bool {
        self.rows.iter().any(|row| row.has_menu() || row.button.is_some())
    }
}

impl Row {
    pub fn new(name: impl Into<String>, cells: impl IntoIterator<Item = Cell>) -> Row {
        Row {
            name: name.into(),
            cells: cells.into_iter().collect(),
            download: None,
            button: None,
            key: String::new(),
            menu: Vec::new(),
        }
    }

    fn has_menu(&self) -> bool {
        !self.menu.is_empty() || self.download.is_some()
    }

    pub fn button(self, button: Button) -> Row {
        Row { button: Some(button), ..self }
    }

    pub fn menu(self, mut menu: Vec<Button>) -> Row {
        menu.retain(Button::is_offered);
        Row { menu, ..self }
    }

    pub fn download(self, href: String) -> Row {
        Row { download: Some(Link::new(t("Download"), href)), ..self }
    }
}

/// Links to the neighbouring pages. The APIs only page forwards, so the URL lists the markers that led here.
#[derive(Default)]
pub struct Pager {
    previous: Option<String>,
    next: Option<String>,
}

impl Pager {
    /// The current page starts after this marker.
    pub fn marker(cx: &Context) -> &str {
        cx.params("after").pop().unwrap_or_default()
    }

    /// Cuts the current page out of a complete list.
    pub fn cut_whole<T>(cx: &Context, items: &mut Vec<T>, marker: impl Fn(&T) -> String) -> Pager {
        items.drain(..items.iter().position(|item| marker(item) == Pager::marker(cx)).map_or(0, |at| at + 1));
        Pager::cut(cx, items, marker)
    }

    /// Truncates `items` to a page. The caller fetches one item more, to tell whether there is a next page.
    pub fn cut<T>(cx: &Context, items: &mut Vec<T>, marker: impl Fn(&T) -> String) -> Pager {
        Pager::cut_at(PAGE_SIZE, cx, items, marker)
    }

    /// Divides `items`, which `cut_at(window)` has left, into pages of `size`, and keeps the current one.
    pub fn subdivide<T>(self, (window, size): (usize, usize), cx: &Context, items: &mut Vec<T>) -> Pager {
        let last = items.len().saturating_sub(1) / size;
        let page = cx.param("page").parse().unwrap_or(0).min(last);
        items.drain(..page * size);
        items.truncate(size);
        let link = |href: &str, page: usize| {
            format!("{href}{}page={page}", if href.contains('?') { '&' } else { '?' })
        };
        let own = Pager::href(cx, &cx.params("after"));
        Pager {
            previous: if page > 0 {
                Some(link(&own, page - 1))
            } else {
                self.previous.map(|href| link(&href, window / size - 1))
            },
            next: if page < last { Some(link(&own, page + 1)) } else { self.next },
        }
    }

    fn href(cx: &Context, markers: &[&str]) -> String {
        let kept = ["tab", "prefix", "q", "key"].map(|name| (name, cx.param(name)));
        let recent =
            markers[markers.len().saturating_sub(MAX_TRAIL)..].iter().map(|marker| ("after", *marker));
        api::url(&cx.path, &kept.into_iter().chain(recent).collect::<Vec<_>>())
    }

    pub fn cut_at<T>(size: usize, cx: &Context, items: &mut Vec<T>, marker: impl Fn(&T) -> String) -> Pager {
        let last = (items.len() > size).then(|| marker(&items[size - 1]));
        items.truncate(size);
        Pager::before(cx, last)
    }

    /// For an API that returns the marker of the next page.
    pub fn before(cx: &Context, last: Option<String>) -> Pager {
        let href = |markers: &[&str]| Pager::href(cx, markers);
        let trail = cx.params("after");
        Pager {
            previous: trail.split_last().map(|(_, earlier)| href(earlier)),
            next: last.map(|last| href(&[&trail[..], &[&last]].concat())),
        }
    }
}
