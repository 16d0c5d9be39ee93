//! What is asked of passwords, and of those who log in with them.

use std::time::Duration;

use fancy_regex::Regex;
use kodiak_auth::Secret;
use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};

use super::Identity;
use super::lockouts::Lockouts;
use crate::drivers::METHODS;
use crate::settings::PasswordPolicy;
use crate::store::logins::{self, LoginRow};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Each old password costs as much to compare with as a log-in.
const MAX_UNIQUE: u32 = 24;

/// Switches of users that are true or false.
const SWITCHES: [&str; 6] = [
    "ignore_change_password_upon_first_use",
    "ignore_password_expiry",
    "ignore_lockout_failure_attempts",
    "ignore_user_inactivity",
    "lock_password",
    FACTORS_ENABLED,
];
/// Switches the rules below off without forgetting them.
pub const FACTORS_ENABLED: &str = "multi_factor_auth_enabled";
/// Lists of methods, all of one of which a user has to prove.
pub const FACTORS: &str = "multi_factor_auth_rules";

/// The policy, ready for use.
pub struct Policy {
    settings: PasswordPolicy,
    pattern: Option<Regex>,
    lockouts: Lockouts,
}

impl Policy {
    /// Of these settings.
    pub fn new(settings: &PasswordPolicy) -> Result<Policy> {
        let wrong = |what: String| Error::internal(format!("identity.password_policy: {what}"));
        let pattern = settings.pattern.as_deref().map(Regex::new).transpose();
        if settings.unique_last > MAX_UNIQUE {
            return Err(wrong(format!("unique_last must be at most {MAX_UNIQUE}")));
        }
        Ok(Policy {
            pattern: pattern.map_err(|error| wrong(format!("pattern: {error}")))?,
            lockouts: Lockouts::new(
                settings.lockout_attempts,
                Duration::from_secs(settings.lockout_duration),
            ),
            settings: settings.clone(),
        })
    }

    /// The settings.
    pub fn settings(&self) -> &PasswordPolicy {
        &self.settings
    }

    /// Counts an attempt to prove something else than a password that is known here; whether it was right, and came not after too
    /// many wrong ones.
    pub fn passes(&self, what: &str, is_right: bool) -> bool {
        self.lockouts.passes(what, 0, is_right)
    }

    /// Whether a new password is strong enough.
    pub fn check_strength(&self, password: &Secret) -> Result<()> {
        let Some(pattern) = &self.pattern else { return Ok(()) };
        // A pattern that takes too long fails too.
        if pattern.is_match(password.expose()).unwrap_or(false) {
            return Ok(());
        }
        let wanted = self.settings.description.as_ref().or(self.settings.pattern.as_ref());
        Err(Error::invalid(format!(
            "The password does not match the requirements: {}.",
            wanted.map_or("", String::as_str)
        )))
    }

    /// When a password ends that is set now, by the user or by somebody else.
    pub fn end(&self, options: &Attributes, by_user: bool) -> Option<Timestamp> {
        let now = Timestamp::now();
        let ignores = |option: &str| is_on(options, option);
        if self.settings.change_on_first_use && !by_user && !ignores("ignore_change_password_upon_first_use")
        {
            return Some(now);
        }
        let lasts = self.settings.expires_days > 0 && !ignores("ignore_password_expiry");
        lasts.then(|| now.after(DAY * self.settings.expires_days))
    }
}

fn is_on(options: &Attributes, name: &str) -> bool {
    options.get(name).is_some_and(|value| value == true)
}

/// Whether a user may have these options.
pub fn check_user_options(options: &Attributes) -> Result<()> {
    for (name, value) in options {
        if name == FACTORS {
            let rules: Option<Vec<Vec<String>>> = serde_json::from_value(value.clone()).ok();
            let is_right = |rule: &Vec<String>| {
                !rule.is_empty() && rule.iter().all(|method| METHODS.contains(&method.as_str()))
            };
            if !rules.is_some_and(|rules| rules.iter().all(is_right)) {
                let message =
                    format!("Invalid input for option {name:?}: must be a list of lists of {METHODS:?}.");
                return Err(Error::invalid(message));
            }
        } else if !SWITCHES.contains(&name.as_str()) {
            return Err(Error::invalid(format!(
                "Invalid option {name:?}: valid options are {SWITCHES:?} and {FACTORS:?}."
            )));
        } else if !value.is_boolean() {
            return Err(Error::invalid(format!("Invalid input for option {name:?}: must be a boolean.")));
        }
    }
    Ok(())
}

impl Identity {
    /// Whether somebody whose password was right or wrong is to be believed. Never says why not.
    pub fn check_password(&self, login: &LoginRow, is_right: bool) -> Result<()> {
        let ignores = |option: &str| is_on(&login.options, option);
        let passes = if ignores("ignore_lockout_failure_attempts") {
            is_right
        } else {
            self.policy.lockouts.passes(&login.user_id, login.generation, is_right)
        };
        let idle = DAY * self.policy.settings.inactive_days;
        let is_idle = |since: Timestamp| !idle.is_zero() && since.after(idle) < Timestamp::now();
        let was_away = login.active_at.is_some_and(is_idle) && !ignores("ignore_user_inactivity");
        if passes && login.enabled && !was_away { Ok(()) } else { Err(Error::Unauthenticated) }
    }

    /// The same for a log-in. Who knows a password that has ended is told so: they can change it.
    pub async fn admit(&self, login: &LoginRow, is_right: bool) -> Result<()> {
        self.check_password(login, is_right)?;
        let now = Timestamp::now();
        let has_ended = login.password_expires_at.is_some_and(|end| end <= now);
        if has_ended && !is_on(&login.options, "ignore_password_expiry") {
            return Err(Error::NotAdmitted(format!(
                "The password is expired and needs to be changed for user: {}.",
                login.user_id
            )));
        }
        let is_noted = login.active_at.is_some_and(|since| since.after(DAY) > now);
        if self.policy.settings.inactive_days > 0 && !is_noted {
            let mut db = self.change().await?;
            logins::note_activity(&mut db, &login.user_id, now).await?;
            db.commit().await?;
        }
        Ok(())
    }

    /// Whether a user may change their password to this one by themselves.
    pub async fn check_own_change(&self, login: &LoginRow, new: &Secret) -> Result<()> {
        if is_on(&login.options, "lock_password") {
            return Err(Error::invalid("Only an administrator can change this password."));
        }
        let settings = &self.policy.settings;
        let free = login.changed_at.map(|since| since.after(DAY * settings.minimum_age_days));
        if free.is_some_and(|free| free > Timestamp::now()) {
            return Err(Error::invalid(format!(
                "You cannot change your password at this time: the minimum password age is {} day(s).",
                settings.minimum_age_days
            )));
        }
        if settings.unique_last == 0 {
            return Ok(());
        }
        let past = logins::past_passwords(&mut *self.db.read().await?, &login.user_id).await?;
        let past = login.password_hash.iter().chain(&past).take(settings.unique_last as usize);
        for hash in past {
            if self.passwords.is_right(new, Some(hash)).await? {
                return Err(Error::invalid(format!(
                    "The new password cannot be identical to any of the last {} password(s).",
                    settings.unique_last
                )));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn options(options: serde_json::Value) -> Attributes {
        options.as_object().unwrap().clone()
    }

    #[test]
    fn a_pattern_may_look_ahead_and_is_explained() {
        let settings = PasswordPolicy {
            pattern: Some(r"^(?=.*\d)(?=.*[a-zA-Z]).{7,}$".into()),
            description: Some("seven letters and digits".into()),
            ..Default::default()
        };
        let policy = Policy::new(&settings).unwrap();
        assert!(policy.check_strength(&Secret::new("abcdef7")).is_ok());
        let refused = policy.check_strength(&Secret::new("abcdefg")).unwrap_err().to_string();
        assert!(refused.contains("seven letters and digits"), "{refused}");
        assert!(Policy::new(&PasswordPolicy { pattern: Some("(".into()), ..settings }).is_err());
    }

    #[test]
    fn a_password_that_somebody_else_sets_may_end_at_once() {
        let settings = PasswordPolicy { change_on_first_use: true, expires_days: 2, ..Default::default() };
        let policy = Policy::new(&settings).unwrap();
        let none = Attributes::new();
        assert!(policy.end(&none, false).unwrap() <= Timestamp::now());
        assert!(policy.end(&none, true).unwrap() > Timestamp::now().after(DAY));
        let ignores = options(json!({ "ignore_change_password_upon_first_use": true }));
        assert!(policy.end(&ignores, false).unwrap() > Timestamp::now().after(DAY));
        assert_eq!(policy.end(&options(json!({ "ignore_password_expiry": true })), true), None);
    }

    #[test]
    fn options_are_known_and_of_their_kind() {
        assert!(check_user_options(&options(json!({ "lock_password": true }))).is_ok());
        let factors = |rules: serde_json::Value| check_user_options(&options(json!({ FACTORS: rules })));
        assert!(factors(json!([["password", "token"]])).is_ok());
        assert!(
            factors(json!([[]])).is_err()
                && factors(json!([["guess"]])).is_err()
                && factors(json!(1)).is_err()
        );
        assert!(check_user_options(&options(json!({ "lock_password": 1 }))).is_err());
        assert!(check_user_options(&options(json!({ "other": true }))).is_err());
    }
}
