//! Settings that are lists of rules. Each form changes one rule, and writes the others back as it read them.

use http::StatusCode;

use super::{SETTINGS, cors, lifecycle, notifications, target};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::s3::{Element, Setting, Target};
use crate::ui::{Cell, Done, Field, Form, Html, Input, Pager, Row, Table};

pub struct Rules {
    pub setting: Setting,
    pub title: Text,
    /// The title of one rule's form.
    pub one: Text,
    pub empty: Text,
    pub note: Text,
    /// The name of a new rule's element.
    pub element: &'static str,
    pub columns: &'static [Text],
    pub cells: fn(&Element) -> Vec<Cell>,
    pub fields: fn(&Element) -> Vec<Field>,
    /// Refuses mistakes that S3 would accept.
    pub check: fn(&Input) -> Result<()>,
    /// Changes only the elements that `fields` shows.
    pub edit: fn(&mut Element, &Input),
}

/// Identifies a rule by its content, so that a stale page cannot change another rule.
pub fn digest(rule: &Element) -> String {
    blake3::hash(rule.to_string().as_bytes()).to_hex()[..32].to_owned()
}

fn name(rule: &Element) -> &str {
    rule.find("ID").or(rule.find("Id")).map_or("", |id| &id.text)
}

impl Rules {
    fn of(cx: &Context) -> Result<&'static Rules> {
        let all = [&cors::RULES, &lifecycle::RULES, &notifications::RULES];
        all.into_iter().find(|it| it.setting.resource == cx.param("setting")).ok_or_else(Error::not_found)
    }

    /// The form for the rule at an index of the document.
    fn form(&'static self, cx: &Context, target: Target, mut document: Element, at: usize) -> Form {
        let (mut shown, shown_target) = (document.clone(), target.clone());
        Form::edit(self.one, cx.param("id"))
            .note(self.note)
            .fields((self.fields)(&document.children[at]))
            .computed_command(move |input| {
                (self.edit)(&mut shown.children[at], input);
                self.setting.command(&shown_target, &shown)
            })
            .run(move |cx, input| async move {
                (self.check)(&input)?;
                (self.edit)(&mut document.children[at], &input);
                cx.send(self.setting.call(&target, &document)).await.map(|_| Done::default())
            })
    }

    pub async fn section(&self, cx: Context) -> Result<Html> {
        let mut rules = self.setting.get(&cx, &target(&cx)?).await?.children;
        let button = |action, rule: &str| {
            SETTINGS
                .button(action, &[("id", cx.param("id")), ("setting", self.setting.resource), ("rule", rule)])
        };
        let mut table = Table::new(self.title, self.columns.iter().copied()).empty("", self.empty);
        table.pager = Pager::cut_whole(&cx, &mut rules, digest);
        let rows = rules.iter().map(|rule| {
            let menu = ["edit_rule", "delete_rule"].map(|action| button(action, &digest(rule)));
            Row::new(name(rule), (self.cells)(rule)).menu(menu.into())
        });
        Ok(Html::of(&table.rows(rows).section([button("add_rule", "")])))
    }
}

pub fn position(cx: &Context, document: &Element) -> Result<usize> {
    let changed =
        || Error::new(StatusCode::CONFLICT, t("This rule has been changed or deleted. Reload the page."));
    document.children.iter().position(|rule| digest(rule) == cx.param("rule")).ok_or_else(changed)
}

pub async fn add_rule(cx: Context) -> Result<Form> {
    let rules = Rules::of(&cx)?;
    let (target, mut document) = rules.setting.load(&cx, target(&cx)?).await?;
    let at = document.children.len();
    document.children.push(Element::new(rules.element));
    Ok(rules.form(&cx, target, document, at))
}

pub async fn edit_rule(cx: Context) -> Result<Form> {
    let rules = Rules::of(&cx)?;
    let (target, document) = rules.setting.load(&cx, target(&cx)?).await?;
    let at = position(&cx, &document)?;
    Ok(rules.form(&cx, target, document, at))
}

pub async fn delete_rule(cx: Context) -> Result<Form> {
    let rules = Rules::of(&cx)?;
    let (target, mut document) = rules.setting.load(&cx, target(&cx)?).await?;
    let rule = document.children.remove(position(&cx, &document)?);
    let form = Form::delete(format!("{} {}", rules.one, name(&rule)).trim());
    Ok(rules.setting.save(form, target, document, |_, _| {}))
}
