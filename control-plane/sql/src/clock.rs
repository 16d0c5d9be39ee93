//! Points in time, as OpenStack writes them.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;

/// The first and last microsecond of the years that have four digits.
const FIRST_WRITTEN: i64 = -62_167_219_200_000_000;
const LAST_WRITTEN: i64 = 253_402_300_799_999_999;

static SOURCE: OnceLock<Box<dyn Fn() -> u64 + Send + Sync>> = OnceLock::new();

/// Replaces the system clock for this process with a source of microseconds since 1970. Only the first call counts.
pub fn set_source(source: impl Fn() -> u64 + Send + Sync + 'static) {
    let _ = SOURCE.set(Box::new(source));
}

/// Microseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// The system's time, or that of [`set_source`].
    pub fn now() -> Timestamp {
        if let Some(source) = SOURCE.get() {
            return Timestamp(i64::try_from(source()).unwrap_or(i64::MAX));
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
    }

    /// So much later.
    pub fn after(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)))
    }

    /// So much earlier.
    pub fn before(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_sub(i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)))
    }

    /// Time since an earlier point; none since a later one.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_micros(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0))
    }
}

impl std::fmt::Display for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let format =
            format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z");
        // A very long lifetime in the settings must not make `to_string` panic.
        let micros = self.0.clamp(FIRST_WRITTEN, LAST_WRITTEN);
        let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(micros) * 1000);
        f.write_str(&time.ok().and_then(|time| time.format(format).ok()).ok_or(std::fmt::Error)?)
    }
}

impl std::str::FromStr for Timestamp {
    type Err = time::error::Parse;

    fn from_str(text: &str) -> Result<Timestamp, time::error::Parse> {
        // Without a zone it is UTC.
        let zoned = text.ends_with('Z') || text.get(10..).is_some_and(|time| time.contains(['+', '-']));
        let text = if zoned { text.to_owned() } else { format!("{text}Z") };
        let time = OffsetDateTime::parse(&text, &Rfc3339)?;
        Ok(Timestamp(i64::try_from(time.unix_timestamp_nanos() / 1000).unwrap_or(i64::MAX)))
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_written_with_microseconds_and_read_with_and_without_a_zone() {
        let time: Timestamp = "2026-12-17T05:54:35.000123Z".parse().unwrap();
        assert_eq!(time.to_string(), "2026-12-17T05:54:35.000123Z");
        assert_eq!("2026-12-17T05:54:35.000123".parse::<Timestamp>().unwrap(), time);
        assert_eq!("2026-12-17T06:54:35.000123+01:00".parse::<Timestamp>().unwrap(), time);
        assert!("yesterday".parse::<Timestamp>().is_err());
    }

    #[test]
    fn a_time_beyond_the_calendar_is_written_as_its_end() {
        assert_eq!(Timestamp(0).after(Duration::MAX).to_string(), "9999-12-31T23:59:59.999999Z");
        assert_eq!(Timestamp(0).before(Duration::MAX).to_string(), "0000-01-01T00:00:00.000000Z");
    }
}
