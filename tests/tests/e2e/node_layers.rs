//! The layers of the crate in `node/`, checked against the paths in its source files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const SOURCE: &str = "../node/src";

/// The top-level modules from the bottom up. Each may import only those before it, also within a layer.
const LAYERS: [(&str, &[&str]); 7] = [
    (
        "base",
        &["output", "text", "progress", "systemd", "memory", "recent_log", "recorder", "config", "process"],
    ),
    (
        "messages",
        &[
            "finding",
            "report",
            "query",
            "operator",
            "local",
            "https",
            "profile",
            "destination",
            "s3_client",
            "transfers",
            "moves",
        ],
    ),
    ("storage layout", &["dispersion", "placement", "disks", "classes", "mirror", "layout"]),
    (
        "components",
        &[
            "clock",
            "witness",
            "root_key",
            "change_log",
            "lifecycle",
            "cleanup",
            "audit",
            "traffic",
            "diagnosis",
            "address",
            "database",
            "alerts",
        ],
    ),
    ("planes", &["object_plane", "observe", "recovery", "control_plane"]),
    (
        "operations",
        &[
            "first_start",
            "bootstrap",
            "checkpoint",
            "reload",
            "shared_settings",
            "health",
            "review",
            "maintenance",
            "command",
        ],
    ),
    (
        "server",
        &[
            "running_node",
            "rejoin",
            "metrics",
            "local_server",
            "admin",
            "proxy",
            "listeners",
            "supervisor",
            "serve",
        ],
    ),
];

#[test]
fn every_module_of_the_node_crate_is_in_one_layer() {
    let mut found: Vec<String> =
        entries(Path::new(SOURCE)).unwrap().into_iter().map(|(name, _)| name).collect();
    found.retain(|name| name != "lib");
    found.sort();
    found.dedup();

    let mut listed: Vec<&str> = modules().collect();
    listed.sort_unstable();
    assert_eq!(found, listed, "update LAYERS, and the comment in node/src/lib.rs");
}

#[test]
fn the_root_of_the_node_crate_has_no_imports_and_no_inline_modules() {
    let source = std::fs::read_to_string(Path::new(SOURCE).join("lib.rs")).unwrap();
    let tokens = tokens(&source);

    let forbidden = tokens.iter().find(|token| ["use", "extern", "path", "{"].contains(&token.text));
    assert_eq!(forbidden.map(|token| token.text), None, "this would hide a dependency between modules");
}

#[test]
fn modules_of_the_node_crate_import_only_from_below() {
    let mut violations = Vec::new();
    let mut pending = vec![(Path::new(SOURCE).to_owned(), Vec::new())];
    while let Some((folder, parent)) = pending.pop() {
        for (name, path) in entries(&folder).unwrap() {
            let mut module = parent.clone();
            module.extend((name != "mod").then_some(name));
            if path.is_dir() {
                pending.push((path, module));
            } else if module != ["lib"] {
                let source = std::fs::read_to_string(&path).unwrap();
                let upward = upward_imports(&module[0], module.len(), &source);
                violations.extend(upward.iter().map(|name| format!("{} imports {name}", path.display())));
            }
        }
    }

    assert!(violations.is_empty(), "pass the value in, or move the item down: {violations:#?}");
}

#[test]
fn an_upward_import_is_found_however_it_is_written() {
    // Each source is that of `config::data`.
    let cases: [(&str, &[&str]); 11] = [
        ("use crate::output::say;\nuse crate::config::roles;\npub(crate) use super::serve;", &[]),
        ("/// See [`crate::serve`].", &[]),
        ("mod tests {\n    use super::super::serve;\n}", &[]),
        ("use crate::serve::serve;", &["serve"]),
        ("fn f() { crate::serve::serve() }", &["serve"]),
        ("use crate::{\n    output::{self, say},\n    health as h,\n    serve,\n};", &["health", "serve"]),
        ("mod tests {\n}\nuse super::super::serve;", &["serve"]),
        ("use super::{roles, super::{serve}};", &["serve"]),
        ("use crate::Reexported;", &["Reexported"]),
        ("use crate::*;", &["*"]),
        ("use crate as root;", &["crate"]),
    ];
    for (source, expected) in cases {
        assert_eq!(Vec::from_iter(upward_imports("config", 2, source)), expected, "{source}");
    }
}

fn modules() -> impl Iterator<Item = &'static str> {
    LAYERS.iter().flat_map(|(_, modules)| modules.iter().copied())
}

/// The folders and Rust files in a folder, each with its name without the extension.
fn entries(folder: &Path) -> std::io::Result<Vec<(String, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() || path.extension().is_some_and(|it| it == "rs") {
            found.push((path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), path));
        }
    }
    Ok(found)
}

/// The names in the crate's root that a file uses, except its top-level module `own` and the modules before that.
/// `depth` is the length of the file's module path.
fn upward_imports<'a>(own: &'a str, depth: usize, source: &'a str) -> BTreeSet<&'a str> {
    let tokens = tokens(source);
    let mut rest = tokens.as_slice();
    let mut imported = BTreeSet::new();
    while let [first, others @ ..] = rest {
        let starts_path = ["crate", "super", "self"].contains(&first.text)
            && others.first().is_some_and(|next| ["::", "as"].contains(&next.text));
        if starts_path {
            let mut current = vec![own];
            current.resize(depth + first.inline_modules, "");
            rest = read_path(rest, current, &mut imported);
        } else {
            rest = others;
        }
    }

    imported.retain(|name| *name != own && !modules().take_while(|it| *it != own).any(|it| it == *name));
    imported
}

/// Reads a path or a tree of paths that continues `path`, and adds the first segment of each result to `imported`.
/// Returns the remaining tokens.
fn read_path<'a, 't>(
    mut tokens: &'t [Token<'a>],
    mut path: Vec<&'a str>,
    imported: &mut BTreeSet<&'a str>,
) -> &'t [Token<'a>] {
    loop {
        match tokens[0].text {
            "{" => return read_group(&tokens[1..], &path, imported),
            "crate" => path.clear(),
            "super" => _ = path.pop(),
            "self" => {}
            name => path.push(name),
        }
        tokens = &tokens[1..];

        if tokens.first().is_none_or(|next| next.text != "::") {
            imported.insert(path.first().unwrap_or(&"crate"));
            return tokens;
        }
        tokens = &tokens[1..];
    }
}

/// Like [`read_path`], for the paths up to a closing brace.
fn read_group<'a, 't>(
    mut tokens: &'t [Token<'a>],
    path: &[&'a str],
    imported: &mut BTreeSet<&'a str>,
) -> &'t [Token<'a>] {
    loop {
        tokens = match tokens[0].text {
            "}" => return &tokens[1..],
            "," => &tokens[1..],
            "as" => &tokens[2..],
            _ => read_path(tokens, path.to_vec(), imported),
        };
    }
}

/// A word, `::` or any other character.
struct Token<'a> {
    text: &'a str,
    /// The number of `mod name { … }` blocks around it.
    inline_modules: usize,
}

/// Skips comment lines. It relies on rustfmt's indentation to find the end of an inline module.
fn tokens(source: &str) -> Vec<Token<'_>> {
    let is_in_word = |it: char| it.is_alphanumeric() || it == '_';
    let mut tokens = Vec::new();
    let mut module_indents = Vec::new();
    for line in source.lines().filter(|line| !line.trim_start().starts_with("//")) {
        let mut rest = line.trim_start();
        let indent = line.len() - rest.len();
        if rest.split(' ').rev().nth(2) == Some("mod") && rest.ends_with('{') {
            module_indents.push(indent);
        } else if rest == "}" && module_indents.last() == Some(&indent) {
            module_indents.pop();
        }

        while let Some(first) = rest.chars().next() {
            let length = match first {
                _ if is_in_word(first) => rest.find(|it| !is_in_word(it)).unwrap_or(rest.len()),
                _ if rest.starts_with("::") => 2,
                _ => first.len_utf8(),
            };
            tokens.push(Token { text: &rest[..length], inline_modules: module_indents.len() });
            rest = rest[length..].trim_start();
        }
    }
    tokens
}
