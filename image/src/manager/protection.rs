//! Properties that not everybody may see or change.

use std::sync::Arc;

use fancy_regex::Regex;
use kodiak_service::context::{Asker, Named};
use kodiak_service::{Error, Result};

use super::Images;
use crate::model::OWN;
use crate::settings::Protected;

/// What is done to a property.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deed {
    /// It gets its first value.
    Create,
    /// Somebody looks at it.
    Read,
    /// It gets another value.
    Update,
    /// It is taken away.
    Delete,
}

/// The rules, with their names ready to be looked for.
pub struct Protection(Vec<(Regex, Protected)>);

impl Protection {
    /// Refuses rules that make no sense.
    pub fn new(rules: &[Protected]) -> Result<Protection> {
        let rules = rules.iter().map(|rule| {
            let wrong = |why: String| Error::invalid(format!("image.protected, {:?}: {why}", rule.names));
            let names = Regex::new(&rule.names).map_err(|error| wrong(error.to_string()))?;
            for roles in [&rule.create, &rule.read, &rule.update, &rule.delete] {
                if ["@", "!"].iter().all(|sign| roles.iter().any(|role| role == sign)) {
                    return Err(wrong(
                        "a role list cannot contain both @ (allow all) and ! (deny all)".into(),
                    ));
                }
            }
            Ok((names, rule.clone()))
        });
        rules.collect::<Result<_>>().map(Protection)
    }

    /// The first one that fits; none too if one cannot say whether it does.
    fn rule(&self, name: &str) -> Option<&Protected> {
        for (names, rule) in &self.0 {
            if names.is_match(name).ok()? {
                return Some(rule);
            }
        }
        None
    }

    /// Whether somebody with these roles may do it.
    pub fn permits(&self, own: &[Named], deed: Deed, name: &str) -> bool {
        if self.0.is_empty() || name.starts_with(OWN) {
            return true;
        }
        // Names that no rule is about are nobody's, as in Glance.
        let Some(rule) = self.rule(name) else { return false };
        let roles = match deed {
            Deed::Create => &rule.create,
            Deed::Read => &rule.read,
            Deed::Update => &rule.update,
            Deed::Delete => &rule.delete,
        };
        let holds = |role: &String| own.iter().any(|held| held.name.eq_ignore_ascii_case(role));
        roles.iter().any(|role| role == "@" || holds(role))
    }
}

/// What somebody may do with properties.
#[derive(Clone)]
pub struct Rights {
    images: Images,
    asker: Arc<Asker>,
}

impl Rights {
    /// Whether they may do it.
    pub fn may(&self, deed: Deed, name: &str) -> bool {
        self.images.protection.permits(&self.asker.roles, deed, name)
    }

    /// Refuses what they may not do.
    pub fn check(&self, deed: Deed, name: &str) -> Result<()> {
        if self.may(deed, name) {
            return Ok(());
        }
        Err(Error::Refused(format!("Property '{name}' is protected.")))
    }
}

impl Images {
    /// What somebody may do with properties.
    pub fn rights(&self, asker: &Arc<Asker>) -> Rights {
        Rights { images: self.clone(), asker: asker.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(names: &str, read: &[&str]) -> Protected {
        let roles = |roles: &[&str]| roles.iter().map(|role| (*role).to_owned()).collect::<Vec<_>>();
        let (create, update, delete) = (roles(&["admin"]), roles(&["!"]), roles(&[]));
        Protected { names: names.into(), create, read: roles(read), update, delete }
    }

    fn roles(role: &str) -> [Named; 1] {
        [Named { id: String::new(), name: role.into() }]
    }

    #[test]
    fn the_first_rule_that_fits_decides() {
        let rules = [rule("^x_secret", &["Keeper"]), rule("^x_", &["@"])];
        let protection = Protection::new(&rules).unwrap();
        for (role, deed, name, permitted) in [
            ("member", Deed::Read, "x_a", true),
            ("member", Deed::Read, "x_secret_a", false),
            ("keeper", Deed::Read, "x_secret_a", true),
            ("member", Deed::Create, "x_a", false),
            ("admin", Deed::Create, "x_a", true),
            ("admin", Deed::Update, "x_a", false),
            ("admin", Deed::Delete, "x_a", false),
            ("admin", Deed::Read, "other", false),
            ("member", Deed::Read, "os_glance_a", true),
        ] {
            assert_eq!(protection.permits(&roles(role), deed, name), permitted, "{role} {deed:?} {name}");
        }
        let open = Protection::new(&[]).unwrap();
        assert!(open.permits(&roles("member"), Deed::Delete, "x_a"));
    }

    #[test]
    fn rules_that_make_no_sense_are_refused() {
        assert!(Protection::new(&[rule("(", &["@"])]).is_err());
        assert!(Protection::new(&[rule("a", &["@", "!"])]).is_err());
    }
}
