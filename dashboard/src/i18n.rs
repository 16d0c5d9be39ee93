//! Translations. The source has the English text, marked with `t`, and `locales/` has the other languages.

use std::collections::HashMap;
use std::fmt;
use std::sync::LazyLock;

use http::HeaderMap;
use http::header::ACCEPT_LANGUAGE;

use crate::session::cookie;

static KOREAN: LazyLock<HashMap<String, String>> =
    LazyLock::new(|| serde_json::from_str(include_str!("../locales/ko.json")).unwrap_or_default());

tokio::task_local! {
    /// The language of the request that this task serves.
    pub static LANGUAGE: Language;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Language {
    English,
    Korean,
}

impl Language {
    /// The user's choice, or else the browser's first supported language.
    pub fn of(headers: &HeaderMap) -> Language {
        let accepted = headers.get(ACCEPT_LANGUAGE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let mut wanted = cookie(headers, "kodiak_language").into_iter().chain(accepted.split(','));
        let supported = |tag: &str| match tag.trim().split(['-', ';']).next() {
            Some("en") => Some(Language::English),
            Some("ko") => Some(Language::Korean),
            _ => None,
        };
        wanted.find_map(supported).unwrap_or(Language::English)
    }

    pub fn current() -> Language {
        LANGUAGE.try_with(|language| *language).unwrap_or(Language::English)
    }

    pub fn code(self) -> &'static str {
        match self {
            Language::English => "en",
            Language::Korean => "ko",
        }
    }
}

/// Text that displays in the language of the current request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Text(&'static str);

/// Marks a literal for translation.
pub const fn t(english: &'static str) -> Text {
    Text(english)
}

impl Text {
    pub fn translated(self) -> &'static str {
        match Language::current() {
            Language::English => self.0,
            Language::Korean => KOREAN.get(self.0).map_or(self.0, String::as_str),
        }
    }

    /// Fills in the text's `{}`.
    pub fn with(self, value: impl fmt::Display) -> String {
        self.translated().replacen("{}", &value.to_string(), 1)
    }
}

impl fmt::Display for Text {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.translated())
    }
}

impl From<Text> for String {
    fn from(text: Text) -> String {
        text.translated().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Collects the literals that are passed to `t` in a folder.
    fn collect(folder: &Path, found: &mut BTreeSet<String>) {
        for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                collect(&path, found);
                continue;
            }
            let source = std::fs::read_to_string(&path).unwrap();
            let source = source.split("#[cfg(test)]").next().unwrap();
            for (at, _) in source.match_indices("t(") {
                let is_call = !source[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
                if let Some(literal) = source[at + 2..].trim_start().strip_prefix('"').filter(|_| is_call) {
                    found.insert(literal.split('"').next().unwrap().to_owned());
                }
            }
        }
    }

    #[test]
    fn korean_has_exactly_the_english_texts() {
        let mut english = BTreeSet::new();
        for folder in ["src", "templates"] {
            collect(&Path::new(env!("CARGO_MANIFEST_DIR")).join(folder), &mut english);
        }
        let korean: BTreeSet<String> = KOREAN.keys().cloned().collect();
        assert!(english.contains("Log in"));
        assert_eq!(english.difference(&korean).collect::<Vec<_>>(), [""; 0], "missing in ko.json");
        assert_eq!(korean.difference(&english).collect::<Vec<_>>(), [""; 0], "unused in ko.json");
        for (english, korean) in KOREAN.iter() {
            assert_eq!(english.matches("{}").count(), korean.matches("{}").count(), "{english}");
            assert!(!korean.is_empty(), "{english}");
        }
    }

    #[test]
    fn the_cookie_overrides_the_browsers_language() {
        let mut headers = HeaderMap::new();
        assert_eq!(Language::of(&headers), Language::English);
        headers.insert(ACCEPT_LANGUAGE, "fr, ko-KR;q=0.9, en;q=0.8".parse().unwrap());
        assert_eq!(Language::of(&headers), Language::Korean);
        headers.insert("cookie", "kodiak_language=en".parse().unwrap());
        assert_eq!(Language::of(&headers), Language::English);
    }
}
