//! CORS rules.

use super::rules::Rules;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::s3::{Element, Setting};
use crate::ui::{Cell, Choice, Field, Input};

const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

pub static RULES: Rules = Rules {
    setting: Setting {
        resource: "cors",
        root: "CORSConfiguration",
        operation: "bucket-cors",
        option: "--cors-configuration",
        is_deletable: true,
    },
    title: t("CORS rules"),
    one: t("CORS rule"),
    empty: t("Add a rule to let pages on other sites use this bucket."),
    note: t("Enter one origin or header on each line. * is a wildcard."),
    element: "CORSRule",
    columns: &[t("Origins"), t("Methods"), t("Request headers"), t("Exposed headers")],
    cells,
    fields,
    check,
    edit,
};

fn cells(rule: &Element) -> Vec<Cell> {
    let lines = |name| Cell::lines(rule.texts(name));
    vec![
        lines("AllowedOrigin"),
        rule.texts("AllowedMethod").join(", ").into(),
        lines("AllowedHeader"),
        lines("ExposeHeader"),
    ]
}

fn fields(rule: &Element) -> Vec<Field> {
    let lines = |name, label, default: &str| {
        let value = if rule.children.is_empty() { default.to_owned() } else { rule.texts(name).join("\n") };
        Field::lines(name, label).value(value)
    };
    let methods =
        if rule.children.is_empty() { "GET".to_owned() } else { rule.texts("AllowedMethod").join("\n") };
    vec![
        lines("AllowedOrigin", t("Origins"), "").hint(t("For example https://app.example.com")),
        Field::checks("AllowedMethod", t("Methods"), METHODS.map(|it| Choice::new(it, it)).into())
            .value(methods),
        lines("AllowedHeader", t("Request headers"), "*").optional().advanced(),
        lines("ExposeHeader", t("Exposed headers"), "ETag").optional().advanced(),
        Field::number("age", t("Preflight cache time (seconds)"), 0)
            .optional()
            .advanced()
            .value(rule.get("MaxAgeSeconds")),
    ]
}

/// An address that is copied from a browser ends with a slash.
fn origins(input: &Input) -> impl Iterator<Item = &str> {
    input
        .text("AllowedOrigin")
        .lines()
        .map(|line| line.trim().trim_end_matches('/'))
        .filter(|it| !it.is_empty())
}

/// S3 would store an origin that no browser sends.
fn check(input: &Input) -> Result<()> {
    let can_match = |origin: &str| {
        let host = origin.split_once("://").map(|(_, host)| host);
        let host = host.or((origin.contains('*') || origin == "null").then_some(origin));
        host.is_some_and(|host| !host.contains(['/', '?', '#', ',', ' ']))
    };
    let problem =
        t("{} is not an origin. Enter a scheme and a host without a path, such as https://app.example.com");
    origins(input)
        .find(|origin| !can_match(origin))
        .map_or(Ok(()), |origin| Err(Error::invalid(problem.with(origin))))
}

fn edit(rule: &mut Element, input: &Input) {
    rule.set_all("AllowedOrigin", origins(input));
    for name in ["AllowedHeader", "ExposeHeader"] {
        rule.set_all(name, input.text(name).lines().map(str::trim).filter(|line| !line.is_empty()));
    }
    rule.set_all("AllowedMethod", input.list("AllowedMethod"));
    rule.set("MaxAgeSeconds", &input.digits("age"));
}
