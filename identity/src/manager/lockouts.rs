//! Who guesses passwords is locked out.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use kodiak_service::request::client;
use parking_lot::Mutex;

/// With so many entries, those whose time is over are looked for.
const MANY: usize = 10_000;
/// So many networks are locked out before a user is locked out everywhere: nobody keeps somebody else out from one machine.
const NETWORKS: u32 = 10;

/// Wrong passwords in a row, by user and by the network that they came from. They are counted in this process: an attacker makes
/// nobody write to the database, and has as many attempts more as there are instances.
pub struct Lockouts {
    attempts: u32,
    duration: Duration,
    failures: Mutex<HashMap<Place, Failures>>,
}

/// A user, and from where; or from everywhere.
type Place = (String, Option<IpAddr>);

struct Failures {
    /// Of the password: a new one is not locked.
    generation: i64,
    count: u32,
    last: Instant,
}

impl Lockouts {
    /// After so many attempts nobody gets in for so long. None is ever locked out with 0.
    pub fn new(attempts: u32, duration: Duration) -> Lockouts {
        Lockouts { attempts, duration, failures: Mutex::default() }
    }

    /// Counts an attempt; whether the password was right and the user not locked out. Only what comes after the check of the
    /// password counts, so that guessing at several at once gains nothing.
    pub fn passes(&self, user: &str, generation: i64, is_right: bool) -> bool {
        self.passes_from(client().map(network), (user, generation), is_right)
    }

    fn passes_from(&self, from: Option<IpAddr>, (user, generation): (&str, i64), is_right: bool) -> bool {
        if self.attempts == 0 {
            return is_right;
        }
        let everywhere = if from.is_some() { self.attempts.saturating_mul(NETWORKS) } else { self.attempts };
        let mut places = vec![((user.to_owned(), None), everywhere)];
        places.extend(from.map(|from| ((user.to_owned(), Some(from)), self.attempts)));
        let mut failures = self.failures.lock();
        if failures.len() > MANY {
            failures.retain(|_, known| known.last.elapsed() < self.duration);
        }
        let counts =
            |known: &&Failures| known.generation == generation && known.last.elapsed() < self.duration;
        let counted = |place: &Place| failures.get(place).filter(counts).map_or(0, |known| known.count);
        let counted: Vec<u32> = places.iter().map(|(place, _)| counted(place)).collect();
        if places.iter().zip(&counted).any(|((_, limit), count)| count >= limit) {
            return false;
        }
        for ((place, limit), count) in places.into_iter().zip(counted) {
            if is_right {
                failures.remove(&place);
                continue;
            }
            if count + 1 == limit {
                let from = place.1.map(tracing::field::display);
                tracing::warn!(user, from, attempts = limit, "user locked out after too many failed logins");
            }
            failures.insert(place, Failures { generation, count: count + 1, last: Instant::now() });
        }
        is_right
    }
}

/// What one machine can choose its address from.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_wrong_too_often_is_wrong_until_the_time_is_over_or_the_password_another() {
        let lockouts = Lockouts::new(2, Duration::from_secs(60));
        assert!(!lockouts.passes("u", 0, false) && lockouts.passes("u", 0, true));
        assert!(!lockouts.passes("u", 0, false) && !lockouts.passes("u", 0, false));
        assert!(!lockouts.passes("u", 0, true));
        assert!(lockouts.passes("other", 0, true) && lockouts.passes("u", 1, true));
        let over = Lockouts::new(1, Duration::ZERO);
        assert!(!over.passes("u", 0, false) && over.passes("u", 0, true));
        let never = Lockouts::new(0, Duration::from_secs(60));
        assert!(!never.passes("u", 0, false) && never.passes("u", 0, true));
    }

    #[test]
    fn one_machine_locks_out_itself_and_many_lock_out_everybody() {
        let lockouts = Lockouts::new(2, Duration::from_secs(60));
        let from = |number: u32| Some(network(IpAddr::from([10, 0, 0, number as u8])));
        let guess = |number| lockouts.passes_from(from(number), ("u", 0), false);
        let passes = |number| lockouts.passes_from(from(number), ("u", 0), true);
        assert!(!guess(0) && !guess(0) && !guess(0) && !passes(0) && passes(1));
        (2..2 + NETWORKS).for_each(|number| assert!(!guess(number) && !guess(number)));
        assert!(!passes(1));
        let addresses = ["2001:db8::1", "2001:db8::ffff:1"].map(|text| network(text.parse().unwrap()));
        assert_eq!(addresses[0], addresses[1]);
    }
}
