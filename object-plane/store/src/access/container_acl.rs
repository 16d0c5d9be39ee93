//! Swift's container ACLs in their stored form. `swift::acl` validates them.

use kodiak_auth::Principal;

pub const READ: &str = "x-container-read";
pub const WRITE: &str = "x-container-write";
/// The element that matches every authenticated user.
pub(super) const ANY_USER: &str = "*:*";

/// Whether a stored container ACL grants public access.
pub fn is_public(stored: &str) -> bool {
    AccessList::parse(stored).is_public()
}

/// An access list whose syntax has been checked.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AccessList {
    referrers: Vec<String>,
    groups: Vec<String>,
    listings: bool,
}

impl AccessList {
    /// Reads a stored list.
    pub fn parse(text: &str) -> AccessList {
        let mut list = AccessList::default();
        for element in text.split(',').map(str::trim).filter(|element| !element.is_empty()) {
            if let Some(referrer) = element.strip_prefix(".r:") {
                list.referrers.push(referrer.to_owned());
            } else if element == ".rlistings" {
                list.listings = true;
            } else {
                list.groups.push(element.to_owned());
            }
        }
        list
    }

    /// Whether the list, of a container of this account, names the principal.
    pub fn names(&self, principal: &Principal, account: &str) -> bool {
        self.groups.iter().any(|element| principal.is_named(element, account))
    }

    /// Drops the elements that open the container to the public.
    pub(super) fn without_public(mut self) -> AccessList {
        self.referrers.clear();
        self.groups.retain(|element| element != ANY_USER);
        self
    }

    /// A client can send any `Referer`, so every allowed referrer counts as public.
    pub fn is_public(&self) -> bool {
        self.referrers.iter().any(|referrer| !referrer.starts_with('-'))
            || self.groups.iter().any(|element| element == ANY_USER)
    }

    pub(super) fn has_any_referrer(&self) -> bool {
        self.referrers.iter().any(|referrer| referrer == "*")
    }

    /// The elements of the form `account:user`.
    pub(super) fn users(&self) -> impl Iterator<Item = &str> {
        self.groups.iter().map(String::as_str).filter(|element| element.contains(':'))
    }

    /// Whether anybody may list.
    pub fn listings(&self) -> bool {
        self.listings
    }

    /// Whether a request that comes from this page may read. The last element that fits decides.
    pub fn allows_referrer(&self, referrer: Option<&str>) -> bool {
        let host = referrer.and_then(host_of).unwrap_or_default();
        let mut allowed = false;
        for element in &self.referrers {
            let (fits, verdict) = match element.strip_prefix('-') {
                Some(denied) => (matches_host(denied, &host), false),
                None => (matches_host(element, &host), true),
            };
            if fits {
                allowed = verdict;
            }
        }
        allowed
    }
}

fn matches_host(element: &str, host: &str) -> bool {
    element == "*" || element == host || (element.starts_with('.') && host.ends_with(element))
}

fn host_of(url: &str) -> Option<String> {
    let (_, rest) = url.split_once("//")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?;
    Some(host.split(':').next()?.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_referrer_that_fits_decides() {
        let list = AccessList::parse(".r:*,.r:-.example.com,.r:ok.example.com,.rlistings");
        assert!(list.listings());
        assert!(list.allows_referrer(None));
        assert!(!list.allows_referrer(Some("http://www.example.com/page")));
        assert!(list.allows_referrer(Some("https://u@ok.example.com:8080/page")));
        assert!(!AccessList::parse("test:tester").allows_referrer(None));
    }
}
