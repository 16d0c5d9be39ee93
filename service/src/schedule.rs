//! Backup schedules of volumes and servers: when a backup is due, and which backups have expired.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use time::OffsetDateTime;

use crate::clock::Timestamp;
use crate::{Error, Result};

/// Backups that one period may have.
const MOST: usize = 1000;
/// After one that failed it takes so long until the next is tried.
const AGAIN: Duration = Duration::from_secs(3600);

/// By what backups are told apart, in UTC. The finest comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Period {
    Hour,
    Day,
    Week,
    Month,
}

/// How many backups are kept of each period, as `daily=7,weekly=4,monthly=12`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Schedule(Vec<(Period, usize)>);

/// A backup that was made by a schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Made {
    id: String,
    at: Timestamp,
    good: Option<bool>,
}

impl Made {
    /// A backup that began at `at`. `good` says whether it succeeded, and is `None` while it runs.
    pub fn new(id: String, at: Timestamp, good: Option<bool>) -> Made {
        Made { id, at, good }
    }
}

impl Period {
    /// The most periods of a finer kind that lie within one. `None` if they can straddle its end.
    fn holds(self, finer: Period) -> Option<usize> {
        let hours = |period| match period {
            Period::Hour => 1,
            Period::Day => 24,
            Period::Week => 7 * 24,
            Period::Month => 31 * 24,
        };
        (self != Period::Month || finer != Period::Week).then(|| hours(self) / hours(finer))
    }

    /// Which one a point in time is in.
    fn of(self, time: Timestamp) -> i64 {
        let seconds = time.0.div_euclid(1_000_000);
        let days = seconds.div_euclid(24 * 3600);
        match self {
            Period::Hour => seconds.div_euclid(3600),
            Period::Day => days,
            // 1970 began on a Thursday, and weeks begin on Mondays.
            Period::Week => (days + 3).div_euclid(7),
            Period::Month => OffsetDateTime::from_unix_timestamp(seconds)
                .map_or(0, |time| i64::from(time.year()) * 12 + i64::from(u8::from(time.month()))),
        }
    }
}

impl FromStr for Schedule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Schedule> {
        let wrong = || {
            let text = format!(
                "Invalid backup schedule {text:?}. Examples: daily=7,weekly=4,monthly=12 or hourly=24."
            );
            Error::invalid(text)
        };
        let mut periods = Vec::new();
        for part in text.split(',').filter(|_| text != "none") {
            let (name, count) = part.trim().split_once(['=', ':']).ok_or_else(wrong)?;
            let period = match name {
                "hourly" => Period::Hour,
                "daily" => Period::Day,
                "weekly" => Period::Week,
                "monthly" => Period::Month,
                _ => return Err(wrong()),
            };
            let count = count.parse().ok().filter(|count| (1..=MOST).contains(count));
            periods.push((period, count.ok_or_else(wrong)?));
        }
        periods.sort_unstable();
        Ok(Schedule(periods))
    }
}

impl Schedule {
    /// An upper bound of the backups that it keeps. One backup can serve several periods.
    pub fn most_kept(&self) -> usize {
        let mut total = 0;
        for (index, (period, count)) in self.0.iter().enumerate() {
            let covered_by =
                |(finer, kept): &(Period, usize)| period.holds(*finer).map_or(1, |each| kept.div_ceil(each));
            let covered = self.0[..index].iter().map(covered_by).max().unwrap_or(0);
            total += count.saturating_sub(covered);
        }
        total
    }

    /// Whether there is to be another one now: its period has none yet.
    pub fn is_due(&self, made: &[Made], now: Timestamp) -> bool {
        let Some((finest, _)) = self.0.first() else { return false };
        let here = made.iter().filter(|backup| finest.of(backup.at) == finest.of(now));
        let mut here = here.map(|backup| backup.good == Some(false) && now.since(backup.at) >= AGAIN);
        here.all(|may_be_repeated| may_be_repeated)
    }

    /// Those that need not be kept any longer: each period keeps its newest, and those that failed go after a newer one.
    pub fn spare<'m>(&self, made: &'m [Made]) -> Vec<&'m str> {
        if self.0.is_empty() {
            // `none` turns the schedule off, including its retention.
            return Vec::new();
        }
        let mut good: Vec<&Made> = made.iter().filter(|backup| backup.good == Some(true)).collect();
        good.sort_by_key(|backup| std::cmp::Reverse(backup.at));
        let mut kept = BTreeSet::new();
        for (period, count) in &self.0 {
            let mut seen = Vec::new();
            for backup in &good {
                let of = period.of(backup.at);
                if seen.last() != Some(&of) && seen.len() < *count {
                    seen.push(of);
                    kept.insert(&backup.id);
                }
            }
        }
        let newest = good.first().map(|backup| backup.at);
        let is_spare = |backup: &&Made| match backup.good {
            Some(true) => !kept.contains(&backup.id),
            Some(false) => newest > Some(backup.at),
            None => false,
        };
        made.iter().filter(is_spare).map(|backup| backup.id.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn made(at: Timestamp, good: Option<bool>) -> Made {
        Made { id: at.to_string()[..13].to_owned(), at, good }
    }

    #[test]
    fn a_schedule_is_read_and_nonsense_is_not() {
        assert_eq!(
            "daily=7, monthly:2".parse::<Schedule>().unwrap().0,
            [(Period::Day, 7), (Period::Month, 2)]
        );
        assert!(!"none".parse::<Schedule>().unwrap().is_due(&[], Timestamp::now()));
        for wrong in ["", "daily", "daily=0", "daily=1001", "yearly=1", "daily=7;weekly=1"] {
            assert!(wrong.parse::<Schedule>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn after_a_year_of_days_there_are_those_of_each_period() {
        let schedule: Schedule = "daily=7,weekly=4,monthly=12".parse().unwrap();
        let (mut now, mut all): (Timestamp, Vec<Made>) =
            ("2026-01-01T03:00:00Z".parse().unwrap(), Vec::new());
        for _ in 0..365 {
            assert!(schedule.is_due(&all, now));
            all.push(made(now, Some(true)));
            assert!(!schedule.is_due(&all, now.after(DAY / 2)));
            let spare: Vec<String> = schedule.spare(&all).into_iter().map(ToOwned::to_owned).collect();
            all.retain(|backup| !spare.contains(&backup.id));
            now = now.after(DAY);
        }
        let days: Vec<&str> = all.iter().map(|backup| &backup.id[5..10]).collect();
        let months = [
            "01-31", "02-28", "03-31", "04-30", "05-31", "06-30", "07-31", "08-31", "09-30", "10-31", "11-30",
        ];
        // 2026 ends on a Thursday; Sundays are the last days of weeks.
        let days_and_weeks =
            ["12-13", "12-20", "12-25", "12-26", "12-27", "12-28", "12-29", "12-30", "12-31"];
        assert_eq!(days, [&months[..], &days_and_weeks].concat());
    }

    #[test]
    fn one_that_failed_is_tried_again_an_hour_later_and_then_goes() {
        let schedule: Schedule = "daily=2".parse().unwrap();
        let begun: Timestamp = "2026-01-01T03:00:00Z".parse().unwrap();
        let failed = made(begun, Some(false));
        let is_due = |made: &[Made], minutes: u64| {
            schedule.is_due(made, begun.after(Duration::from_secs(minutes * 60)))
        };
        let under_way = made(begun, None);
        assert!(!is_due(&[under_way], 120) && !is_due(std::slice::from_ref(&failed), 59));
        assert!(is_due(std::slice::from_ref(&failed), 60));
        assert!(schedule.spare(std::slice::from_ref(&failed)).is_empty());
        let second = made(begun.after(AGAIN), Some(true));
        let both = [failed, second];
        assert_eq!((schedule.spare(&both), is_due(&both, 180)), (vec!["2026-01-01T03"], false));
    }

    #[test]
    fn a_schedule_never_keeps_more_than_it_announces() {
        for (text, expected) in [
            ("daily=7", 7),
            ("daily=7,weekly=4", 10),
            ("daily=30,weekly=4", 30),
            ("daily=3,daily=5", 5),
            ("daily=7,weekly=4,monthly=12", 21),
        ] {
            let schedule: Schedule = text.parse().unwrap();
            assert_eq!(schedule.most_kept(), expected, "{text}");

            let mut all = Vec::new();
            let mut most = 0;
            for day in 0..800 {
                all.push(made(Timestamp(0).after(DAY * day), Some(true)));
                let spare: Vec<String> = schedule.spare(&all).into_iter().map(ToOwned::to_owned).collect();
                all.retain(|backup| !spare.contains(&backup.id));
                most = most.max(all.len());
            }
            assert_eq!(most, expected, "{text}");
        }
    }

    #[test]
    fn turning_a_schedule_off_deletes_no_backup() {
        let backups = [made(Timestamp::now(), Some(true))];
        assert!("none".parse::<Schedule>().unwrap().spare(&backups).is_empty());
    }
}
