//! A line chart of the traffic samples, drawn as SVG.

use askama::Template;

use crate::i18n::{Text, t};
use crate::status::Sample;

/// The plot's size in SVG units. The style sheet stretches it.
const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 100.0;
/// The shortest time axis, so that a node that has just started does not show one wide segment.
const MIN_SECONDS: i64 = 300;

pub struct Series {
    pub label: Text,
    pub class: &'static str,
    pub value: fn(&Sample) -> f64,
}

struct Line {
    label: Text,
    class: &'static str,
    latest: String,
    points: String,
}

#[derive(Template)]
#[template(path = "chart.html")]
pub struct Chart {
    title: Text,
    top: String,
    middle: String,
    minutes: i64,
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
        let end = samples.last().map_or(0, |sample| sample.time);
        let minutes = (samples.first().map_or(0, |first| end - first.time).max(MIN_SECONDS) + 59) / 60;
        let top = round_up(series.iter().flat_map(|it| samples.iter().map(it.value)).fold(0.0, f64::max));
        let line = |series: &Series| {
            let point = |sample: &Sample| {
                let x = WIDTH * (1.0 - (end - sample.time) as f64 / (60 * minutes) as f64);
                format!("{x:.0},{:.1} ", HEIGHT * (1.0 - (series.value)(sample) / top))
            };
            let latest = samples.last().map_or("–".to_owned(), |sample| number((series.value)(sample)));
            Line {
                label: series.label,
                class: series.class,
                latest,
                points: samples.iter().map(point).collect(),
            }
        };
        Chart {
            title,
            top: number(top),
            middle: number(top / 2.0),
            minutes,
            lines: series.iter().map(line).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_axis_ends_at_a_round_number() {
        assert_eq!([0.0, 1.0, 1.2, 43.0, 501.0].map(super::round_up), [1.0, 1.0, 2.0, 50.0, 1000.0]);
    }
}
