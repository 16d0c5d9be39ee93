//! Access lists of containers: `X-Container-Read` and `X-Container-Write`.
//!
//! Source: Swift's overview_acl. Elements are `account`, `account:user` (with `*`), `.r:host`,
//! `.r:-host`, `.r:.domain`, `.r:*` and `.rlistings`.

/// The list in its stored form, or why it is not one. `write`: referrers make no sense there.
pub(super) fn clean(text: &str, write: bool) -> Result<String, String> {
    let mut elements = Vec::new();
    for raw in text.split(',').map(str::trim).filter(|element| !element.is_empty()) {
        let Some((first, second)) = raw.split_once(':') else {
            if write && raw == ".rlistings" {
                return Err(format!("Referrers not allowed in write ACL: {raw:?}"));
            }
            elements.push(raw.to_owned());
            continue;
        };
        let (first, second) = (first.trim(), second.trim());
        if !first.starts_with('.') {
            elements.push(raw.to_owned());
            continue;
        }
        if !matches!(first, ".r" | ".ref" | ".referer" | ".referrer") {
            return Err(format!("Unknown designator {first:?} in ACL: {raw:?}"));
        }
        if write {
            return Err(format!("Referrers not allowed in write ACL: {raw:?}"));
        }
        elements.push(referrer(second, raw)?);
    }
    Ok(elements.join(","))
}

fn referrer(value: &str, raw: &str) -> Result<String, String> {
    let (sign, host) = match value.strip_prefix('-') {
        Some(host) => ("-", host.trim()),
        None => ("", value),
    };
    // `*.domain` is `.domain`.
    let host = if host != "*" { host.strip_prefix('*').unwrap_or(host).trim() } else { host };
    if host.is_empty() || host == "." {
        return Err(format!("No host/domain value after referrer designation in ACL: {raw:?}"));
    }
    Ok(format!(".r:{sign}{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_cleaned_or_refused() {
        assert_eq!(clean(" .referrer : *.example.com , a:b ", false), Ok(".r:.example.com,a:b".into()));
        assert!(clean(".r:", false).is_err());
        assert!(clean(".unknown:x", false).is_err());
        assert!(clean(".r:*", true).is_err());
        assert_eq!(clean("a,b:c", true), Ok("a,b:c".into()));
    }
}
