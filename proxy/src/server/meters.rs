//! The request metrics of one API. Each is registered once, because a lookup by name and labels is slow.

use std::sync::OnceLock;
use std::time::Duration;

use metrics::{Counter, Histogram};

const METHODS: [&str; 7] = ["GET", "PUT", "HEAD", "POST", "DELETE", "COPY", "other"];
const CLASSES: [&str; 6] = ["2xx", "3xx", "4xx", "503", "507", "5xx"];

pub(super) struct Meters {
    api: &'static str,
    /// Bytes of request bodies.
    pub(super) received: Counter,
    /// Bytes of the responses that were started.
    pub(super) sent: Counter,
    durations: [[OnceLock<Histogram>; CLASSES.len()]; METHODS.len()],
}

impl Meters {
    pub(super) fn new(api: &'static str) -> Meters {
        let bytes =
            |direction| metrics::counter!("kodiak_body_bytes_total", "api" => api, "direction" => direction);
        Meters { api, received: bytes("received"), sent: bytes("sent"), durations: Default::default() }
    }

    pub(super) fn record(&self, method: &http::Method, status: u16, took: Duration) {
        let method = METHODS.iter().position(|name| *name == method.as_str()).unwrap_or(METHODS.len() - 1);
        let class = match status {
            0..300 => 0,
            300..400 => 1,
            400..500 => 2,
            503 => 3,
            507 => 4,
            _ => 5,
        };
        let register = || {
            let (api, method, status) = (self.api, METHODS[method], CLASSES[class]);
            metrics::histogram!("kodiak_request_seconds", "api" => api, "method" => method, "status" => status)
        };
        self.durations[method][class].get_or_init(register).record(took.as_secs_f64());
    }
}
