//! MinIO's own routes. They share their paths with a bucket named `minio`, whose keys stay reachable.

mod health;

use http::request::Parts;
use http::{Request, StatusCode};

pub use health::HealthCheck;

use super::S3Front;
use super::call::bucket_of_host;
use super::cors::CorsState;
use super::error::{Answer, S3Error};
use crate::http::{RequestBody, header};
use health::Probe;

const ADMIN: &str =
    "Kodiak does not support MinIO's admin API. See `kodiak help` for the commands that replace it.";
const USERS: &str = "Kodiak does not support MinIO's admin API. Use `kodiak user add`, `list`, `disable` or `remove` instead.";
const QUOTA: &str = "Kodiak does not support MinIO's admin API. Use `kodiak bucket quota` instead.";
const STATUS: &str = "Kodiak does not support MinIO's admin API. Use `kodiak status` instead.";
/// The advice for each call of `mc admin` whose path ends like this.
const REPLACEMENTS: [(&str, &str); 5] = [
    ("-user", USERS),
    ("-users", USERS),
    ("/set-user-status", USERS),
    ("-bucket-quota", QUOTA),
    ("/info", STATUS),
];
const METRICS: &str = "Kodiak does not support MinIO's metrics API. Read /metrics on metrics.listen instead.";
const UNSUPPORTED: [(&str, &str); 5] = [
    ("admin/v", ADMIN),
    ("kms/v", ADMIN),
    ("metrics/v3", METRICS),
    ("prometheus/metrics", METRICS),
    ("v2/metrics/", METRICS),
];

pub(super) enum Route {
    Health(Probe),
    /// Holds the error message.
    Unsupported(&'static str),
}

impl S3Front {
    pub(super) fn minio_route(&self, parts: &Parts) -> Option<Route> {
        let path = parts.uri.path().strip_prefix("/minio/")?;
        let host = header(&parts.headers, "host").unwrap_or("");
        if bucket_of_host(host, &self.settings.domains).is_some() || self.website_of_host(host).is_some() {
            return None;
        }
        match UNSUPPORTED.iter().find(|(prefix, _)| path.starts_with(prefix)) {
            Some((_, message)) => {
                let replacement =
                    REPLACEMENTS.iter().find(|(end, _)| *message == ADMIN && path.ends_with(end));
                Some(Route::Unsupported(replacement.map_or(message, |(_, advice)| advice)))
            }
            None => Probe::of(parts, path).map(Route::Health),
        }
    }

    pub(super) async fn answer_minio(
        &self,
        route: Route,
        request: Request<()>,
        body: &mut RequestBody,
        cors: &mut CorsState,
        id: &str,
    ) -> Answer {
        let from_mc =
            header(request.headers(), "user-agent").is_some_and(|agent| agent.contains("madmin-go"));
        let as_s3 = self.answer(request, body, cors, id);
        match route {
            Route::Health(probe) => self.answer_probe(probe, as_s3).await,
            // `mc admin user add` is also a valid PutObject, and must not succeed as one.
            Route::Unsupported(message) if from_mc => Err(unsupported(message)),
            Route::Unsupported(message) => as_s3.await.map_err(|error| match error.code {
                "NoSuchBucket" | "InvalidToken" => unsupported(message),
                _ => error,
            }),
        }
    }
}

/// Refuses ListenBucketNotification. Call this before authentication: MinIO's clients do not sort the repeated
/// `events` parameter, so their signature does not match.
pub(super) fn refuse_event_stream(query: &[(String, String)]) -> Result<(), S3Error> {
    if query.iter().any(|(name, value)| name == "events" && value.starts_with("s3:")) {
        return Err(unsupported(
            "Kodiak does not support listening for events. Send them to a webhook instead.",
        ));
    }
    Ok(())
}

fn unsupported(message: &'static str) -> S3Error {
    S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message)
}
