//! A line chart of samples over time, drawn as SVG.

use askama::Template;

use crate::i18n::{Text, t};
use crate::status::Sample;
use crate::ui::{Link, bytes};

/// The plot's size in SVG units. The style sheet stretches it.
const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 100.0;
/// The shortest time axis, so that a node that has just started does not show one wide segment.
const MIN_SECONDS: i64 = 300;

pub struct Series<S = Sample> {
    pub label: Text,
    pub class: &'static str,
    pub value: fn(&S) -> f64,
}

/// The samples of a chart, the oldest first. Times are in seconds.
pub struct Timeline<'a, S> {
    pub samples: &'a [S],
    pub time: fn(&S) -> i64,
    pub now: i64,
    /// Samples that are further apart are not joined.
    pub max_gap: i64,
}

/// The vertical axis.
#[derive(Clone, Copy)]
pub enum Scale {
    Number,
    Percent,
    /// Bytes out of this many.
    BytesOf(u64),
    BytesPerSecond,
}

impl Scale {
    fn top(self, highest: f64) -> f64 {
        match self {
            Scale::Number => round_up(highest),
            Scale::Percent => 100.0,
            Scale::BytesOf(total) => highest.max(total.max(1) as f64),
            Scale::BytesPerSecond => highest.max(1024.0).log2().ceil().exp2(),
        }
    }

    fn format(self, value: f64) -> String {
        match self {
            Scale::Number => number(value),
            Scale::Percent => number(value) + "%",
            Scale::BytesOf(_) => bytes(value as u64),
            Scale::BytesPerSecond => bytes(value as u64) + "/s",
        }
    }
}

struct Line {
    label: Text,
    class: &'static str,
    latest: String,
    /// The points of each unbroken stretch.
    stretches: Vec<String>,
}

#[derive(Template)]
#[template(path = "chart.html")]
pub struct Chart {
    title: Text,
    subject: Option<String>,
    note: Option<String>,
    link: Option<Link>,
    top: String,
    middle: String,
    start: String,
    lines: Vec<Line>,
}

/// The smallest of 1, 2, 5, 10, 20, … that is at least `value`.
fn round_up(value: f64) -> f64 {
    let power = 10f64.powf(value.max(1.0).log10().floor());
    [1.0, 2.0, 5.0].map(|step| step * power).into_iter().find(|top| *top >= value).unwrap_or(10.0 * power)
}

fn number(value: f64) -> String {
    format!("{value:.1}").trim_end_matches(".0").to_owned()
}

impl Chart {
    pub fn new(title: Text, samples: &[Sample], series: &[Series]) -> Chart {
        let now = samples.last().map_or(0, |sample| sample.time);
        let timeline = Timeline { samples, time: |sample| sample.time, now, max_gap: i64::MAX };
        Chart::plot(title, &timeline, series, Scale::Number)
    }

    pub fn plot<S>(title: Text, timeline: &Timeline<'_, S>, series: &[Series<S>], scale: Scale) -> Chart {
        let &Timeline { samples, time, now, max_gap } = timeline;
        let age = |sample: &S| now.saturating_sub(time(sample)).max(0);
        let seconds = samples.first().map_or(0, age).max(MIN_SECONDS) as f64;
        let (unit, ago) = match seconds {
            172_800.0.. => (86_400.0, t("{} days ago")),
            7201.0.. => (3600.0, t("{} h ago")),
            _ => (60.0, t("{} min ago")),
        };
        let units = (seconds / unit).ceil();
        let top = scale.top(series.iter().flat_map(|it| samples.iter().map(it.value)).fold(0.0, f64::max));
        let line = |series: &Series<S>| {
            let point = |sample: &S| {
                let x = WIDTH * (1.0 - age(sample) as f64 / (units * unit));
                format!("{x:.0},{:.1} ", HEIGHT * (1.0 - (series.value)(sample) / top))
            };
            // The first point is doubled, so that a lone sample is drawn as a dot.
            let points = |stretch: &[S]| stretch.iter().take(1).chain(stretch).map(point).collect::<String>();
            let current = samples.last().filter(|last| age(last) <= max_gap);
            Line {
                label: series.label,
                class: series.class,
                latest: current.map_or("–".to_owned(), |sample| scale.format((series.value)(sample))),
                stretches: samples
                    .chunk_by(|one, next| age(one) - age(next) <= max_gap)
                    .map(points)
                    .collect(),
            }
        };
        Chart {
            title,
            subject: None,
            note: None,
            link: None,
            top: scale.format(top),
            middle: scale.format(top / 2.0),
            start: ago.with(units),
            lines: series.iter().map(line).collect(),
        }
    }

    /// Tells charts with the same title apart.
    pub fn about(self, subject: Option<String>) -> Chart {
        Chart { subject, ..self }
    }

    /// A sentence below the plot.
    pub fn note(self, note: String) -> Chart {
        Chart { note: Some(note), ..self }
    }

    pub fn link(self, link: Link) -> Chart {
        Chart { link: Some(link), ..self }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_axis_ends_at_a_round_number() {
        assert_eq!([0.0, 1.0, 1.2, 43.0, 501.0].map(super::round_up), [1.0, 1.0, 2.0, 50.0, 1000.0]);
    }
}
