//! The table of a service's rights: every route against every kind of asker, as the rules judge them.

use crate::context::{Asker, Named, Owned, Scope};
use crate::policy::{Policy, Verdict};
use crate::routes::Route;

/// Somebody with one role and this scope.
pub fn somebody(role: &str, scope: Scope) -> Asker {
    let user = Owned { id: "u".into(), name: "u".into(), domain: Named { id: "d".into(), name: "d".into() } };
    let roles = vec![Named { id: role.into(), name: role.into() }];
    Asker { user, scope, roles, password_expires_at: None, delegation: None }
}

/// The table in Markdown: **yes** is everything, **own** what belongs to whoever asks.
pub fn rights(routes: &[Route], policy: &Policy, askers: &[(&str, Asker)]) -> String {
    let names: Vec<&str> = askers.iter().map(|(name, _)| *name).collect();
    let mut lines = vec![
        format!("| route | {} |", names.join(" | ")),
        format!("| --- |{}", " --- |".repeat(askers.len())),
    ];
    let mut table: Vec<_> = routes.iter().collect();
    table.sort_by_key(|route| (route.path, route.method.to_string()));
    for route in table {
        let judge = |(_, asker): &(&str, Asker)| match route.rule {
            None => "yes",
            Some(rule) => match policy.judge(rule, asker, None) {
                Verdict::Yes => "yes",
                Verdict::Maybe => "own",
                Verdict::No => "",
            },
        };
        let may: Vec<&str> = askers.iter().map(judge).collect();
        let open = if route.rule.is_none() { " (no token required)" } else { "" };
        lines.push(format!("| `{} {}`{open} | {} |", route.method, route.path, may.join(" | ")));
    }
    lines.join("\n") + "\n"
}

/// Compares a document with what it should say, and writes it anew if `KODIAK_WRITE_DOCS` is set.
///
/// # Panics
/// If it is old.
#[expect(clippy::expect_used, reason = "tests say what is wrong by panicking")]
pub fn check_document(file: &str, text: &str) {
    if std::env::var_os("KODIAK_WRITE_DOCS").is_some() {
        std::fs::write(file, text).expect("the document can be written");
    }
    let written = std::fs::read_to_string(file).unwrap_or_default();
    assert!(written == text, "{file} is out of date: rerun with KODIAK_WRITE_DOCS=1 to regenerate it");
}
