//! Passwords: slow to check on purpose, and so never on the threads that serve.

use std::sync::Arc;

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params, Version};
use kodiak_auth::Secret;
use kodiak_service::{Error, Result};
use tokio::sync::Semaphore;

use crate::settings::PasswordSettings;

/// Passwords that wait to be checked. More would wait longer than clients do.
const QUEUE: usize = 256;
/// Longest password, bytes: hashing costs what is hashed.
const LONGEST: usize = 4096;

/// Hashes and checks passwords, a few at once: log-ins wait for each other, and nobody else waits for them.
pub struct Passwords {
    argon2: Argon2<'static>,
    turns: Arc<Semaphore>,
    queue: Arc<Semaphore>,
    /// Of no password: what is checked for users that do not exist, so that they take as long as others.
    nobody: String,
}

impl Passwords {
    /// With these costs.
    pub fn new(settings: &PasswordSettings) -> Result<Passwords> {
        let costs = Params::new(settings.memory, settings.passes, 1, None);
        let costs = costs.map_err(|error| Error::internal(format!("identity.passwords: {error}")))?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, costs);
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let at_once = if settings.at_once == 0 { processors.div_ceil(2) } else { settings.at_once };
        Ok(Passwords {
            nobody: hash(&argon2, &Secret::new(crate::model::new_id()))?,
            argon2,
            turns: Arc::new(Semaphore::new(at_once)),
            queue: Arc::new(Semaphore::new(QUEUE)),
        })
    }

    /// What is stored where no password shall ever be right.
    pub fn of_nobody(&self) -> String {
        self.nobody.clone()
    }

    /// What is stored of a password.
    pub async fn hash(&self, password: &Secret) -> Result<String> {
        if password.expose().is_empty() || password.expose().len() > LONGEST {
            return Err(Error::invalid(format!("A password must be 1 to {LONGEST} bytes long.")));
        }
        let (argon2, password) = (self.argon2.clone(), password.clone());
        self.in_turn(move || hash(&argon2, &password)).await?
    }

    /// Whether it is the right one. A user without a password takes as long as any other.
    pub async fn is_right(&self, password: &Secret, stored: Option<&str>) -> Result<bool> {
        if password.expose().len() > LONGEST {
            return Ok(false);
        }
        let (argon2, password) = (self.argon2.clone(), password.clone());
        let (exists, stored) = (stored.is_some(), stored.unwrap_or(&self.nobody).to_owned());
        self.in_turn(move || {
            let stored = PasswordHash::new(&stored).map_err(|error| Error::internal(error.to_string()))?;
            Ok(argon2.verify_password(password.expose().as_bytes(), &stored).is_ok() && exists)
        })
        .await?
    }

    async fn in_turn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let busy = |_| Error::Unavailable("Too many concurrent logins. Try again shortly.".into());
        let _place = self.queue.clone().try_acquire_owned().map_err(busy)?;
        let turn = self.turns.clone().acquire_owned().await.map_err(Error::internal)?;
        let done = tokio::task::spawn_blocking(move || {
            // The turn ends with the work, even if nobody waits for it any more.
            let _turn = turn;
            work()
        });
        done.await.map_err(Error::internal)
    }
}

fn hash(argon2: &Argon2<'_>, password: &Secret) -> Result<String> {
    let hash: PasswordHash = argon2
        .hash_password(password.expose().as_bytes())
        .map_err(|error| Error::internal(error.to_string()))?;
    Ok(hash.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_password_is_checked_against_a_hash_of_the_same_cost() {
        let mut passwords = Passwords::new(&PasswordSettings { memory: 128, passes: 2, at_once: 0 }).unwrap();
        assert!(passwords.nobody.starts_with("$argon2id$v=19$m=128,t=2,p=1$"));
        passwords.nobody = "not a hash".into();
        assert!(passwords.is_right(&Secret::new("any"), None).await.is_err());
    }

    #[tokio::test]
    async fn only_the_right_password_of_somebody_who_has_one_is_right() {
        let passwords = Passwords::new(&PasswordSettings { memory: 64, passes: 1, at_once: 0 }).unwrap();
        let stored = passwords.hash(&Secret::new("right")).await.unwrap();
        assert!(stored.starts_with("$argon2id$") && !stored.contains("right"));
        assert!(passwords.is_right(&Secret::new("right"), Some(&stored)).await.unwrap());
        assert!(!passwords.is_right(&Secret::new("wrong"), Some(&stored)).await.unwrap());
        assert!(!passwords.is_right(&Secret::new("right"), None).await.unwrap());
        assert!(passwords.hash(&Secret::new("")).await.is_err());
    }
}
