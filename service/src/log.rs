//! What this process logs, which can be changed while it runs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use tracing::callsite::{Identifier, rebuild_interest_cache};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::layer::Context;

use crate::error::mentions_outage;

/// The lines of all requests. Who wants to see more of the whole process does not mean these.
pub const ACCESS: &str = "kodiak::access";
/// Each place in the code warns about a database outage at most this often.
const OUTAGE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Decides it, as a layer over what writes the lines. Clones are the same one; one that is no layer of anything only remembers.
#[derive(Clone, Default)]
pub struct Log(Arc<RwLock<Parts>>);

#[derive(Default)]
struct Parts {
    /// By what names begin with. The longest beginning counts, and the empty one is that of all.
    levels: BTreeMap<String, LevelFilter>,
    /// Those that have had something to say.
    known: BTreeSet<&'static str>,
    outage_warnings: HashMap<Identifier, Instant>,
}

/// Set if a field of an event names a database outage.
struct IsOutage(bool);

impl Visit for IsOutage {
    fn record_debug(&mut self, _: &Field, value: &dyn std::fmt::Debug) {
        self.0 = self.0 || mentions_outage(&format!("{value:?}"));
    }
}

impl Parts {
    fn level(&self, name: &str) -> LevelFilter {
        let fitting = self.levels.iter().filter(|(begin, _)| name.starts_with(begin.as_str()));
        fitting.max_by_key(|(begin, _)| begin.len()).map_or(LevelFilter::OFF, |(_, level)| *level)
    }
}

impl Log {
    /// As a text says: `info,kodiak_volume=debug`.
    pub fn new(text: &str) -> Result<Log, ParseError> {
        let targets: Targets = text.parse()?;
        let mut levels: BTreeMap<String, LevelFilter> =
            targets.iter().map(|(begin, level)| (begin.to_owned(), level)).collect();
        levels.insert(String::new(), targets.default_level().unwrap_or(LevelFilter::OFF));
        Ok(Log(Arc::new(RwLock::new(Parts { levels, ..Parts::default() }))))
    }

    /// From which level on each part logs whose name begins so.
    pub fn levels(&self, begin: &str) -> BTreeMap<String, LevelFilter> {
        let parts = self.0.read();
        let set = parts.levels.keys().map(String::as_str).filter(|name| !name.is_empty());
        let names = parts.known.iter().copied().chain(set).filter(|name| name.starts_with(begin));
        names.map(|name| (name.to_owned(), parts.level(name))).collect()
    }

    /// Has all parts log from a level on whose names begin so, whatever was said of some of them before.
    pub fn set(&self, begin: &str, level: LevelFilter) {
        {
            let mut parts = self.0.write();
            let stays =
                |name: &str| !name.starts_with(begin) || (name == ACCESS && !begin.starts_with(ACCESS));
            parts.levels.retain(|name, _| stays(name));
            parts.levels.insert(begin.to_owned(), level);
        }
        // It asks us again about everything.
        rebuild_interest_cache();
    }
}

impl<S: Subscriber> Layer<S> for Log {
    /// Asked once for each place in the code, and again after a change: what is off costs nothing.
    fn register_callsite(&self, about: &'static Metadata<'static>) -> Interest {
        let mut parts = self.0.write();
        parts.known.insert(about.target());
        if *about.level() <= parts.level(about.target()) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, about: &Metadata<'_>, _: Context<'_, S>) -> bool {
        *about.level() <= self.0.read().level(about.target())
    }

    /// Every retry loop fails during a database outage. The connection pool logs when it begins and ends.
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let mut is_outage = IsOutage(false);
        if *event.metadata().level() == Level::WARN {
            event.record(&mut is_outage);
        }
        if !is_outage.0 {
            return true;
        }
        let (mut parts, place) = (self.0.write(), event.metadata().callsite());
        let is_due =
            parts.outage_warnings.get(&place).is_none_or(|at| at.elapsed() >= OUTAGE_WARNING_INTERVAL);
        if is_due {
            parts.outage_warnings.insert(place, Instant::now());
        }
        is_due
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.0.read().levels.values().max().copied()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// `set` changes what all threads of the process log.
    static ALONE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

    /// Counts lines.
    struct Lines(Arc<AtomicUsize>);

    impl<S: Subscriber> Layer<S> for Lines {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn levels_change_while_it_runs() {
        let _alone = ALONE.lock();
        let (log, lines) = (Log::new("info,part=warn").unwrap(), Arc::new(AtomicUsize::new(0)));
        let subscriber = tracing_subscriber::registry().with(Lines(lines.clone())).with(log.clone());
        let logged = || {
            tracing::debug!(target: "part::one", "little");
            tracing::info!(target: "part::one", "more");
            tracing::info!(target: "other", "more");
            lines.swap(0, Ordering::Relaxed)
        };
        tracing::subscriber::with_default(subscriber, || {
            assert_eq!(logged(), 1);
            assert_eq!(
                log.levels("part::").into_iter().collect::<Vec<_>>(),
                [("part::one".to_owned(), LevelFilter::WARN)]
            );
            log.set("part::one", LevelFilter::DEBUG);
            assert_eq!(logged(), 3);
            log.set("part", LevelFilter::ERROR);
            assert_eq!(logged(), 1);
            log.set("", LevelFilter::ERROR);
            assert_eq!(logged(), 0);
        });
    }

    #[test]
    fn each_place_warns_once_a_minute_about_a_database_outage() {
        let _alone = ALONE.lock();
        let lines = Arc::new(AtomicUsize::new(0));
        let log = Log::new("info").unwrap();
        let subscriber = tracing_subscriber::registry().with(Lines(lines.clone())).with(log);
        let error = crate::Error::from(sqlx::Error::PoolClosed);
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..10 {
                tracing::warn!(%error, "one loop failed");
                tracing::warn!(?error, "another loop failed");
                tracing::warn!(error = "disk full", "unrelated");
            }
        });
        assert_eq!(lines.load(Ordering::Relaxed), 12);
    }

    #[test]
    fn lines_of_requests_are_asked_for_by_their_name() {
        let _alone = ALONE.lock();
        let log = Log::new("info,kodiak::access=off").unwrap();
        log.set("", LevelFilter::DEBUG);
        log.set("kodiak", LevelFilter::INFO);
        let expected = [("kodiak".to_owned(), LevelFilter::INFO), (ACCESS.to_owned(), LevelFilter::OFF)];
        assert_eq!(log.levels("kodiak").into_iter().collect::<Vec<_>>(), expected);
        log.set(ACCESS, LevelFilter::INFO);
        assert_eq!(log.levels(ACCESS)[ACCESS], LevelFilter::INFO);
        assert!(Log::new("info,part=loud").is_err());
    }
}
