//! The probes under `/minio/health/`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH};
use http::request::Parts;
use http::{Method, Response, StatusCode};

use crate::http::empty;
use crate::s3::error::{Answer, S3Error};
use crate::s3::{S3Front, query};

/// A hung storage node must not fail a liveness probe, for which Kubernetes allows one second.
const OBJECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Any other parameter, such as a signature, makes the request an S3 request.
const PARAMETERS: [&str; 3] = ["deployment-type", "distributed", "maintenance"];

/// The state that the health routes report. Anonymous clients trigger the checks, so their work must be bounded.
#[async_trait]
pub trait HealthCheck: Send + Sync {
    /// Why this node should get no traffic, or `None` if it is ready.
    fn node_problem(&self) -> Option<&'static str>;

    /// Whether every partition has a quorum.
    async fn has_quorum(&self) -> bool;

    /// Whether reads and writes would go on without this node.
    async fn may_stop(&self) -> bool {
        false
    }

    /// Whether the shutdown has begun. It is called for every response.
    fn is_stopping(&self) -> bool {
        false
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::s3) enum Probe {
    Live,
    Ready,
    Cluster,
    /// Asks whether the cluster would keep its quorum without this node.
    Maintenance,
}

impl Probe {
    /// `path` is the part after `/minio/`.
    pub(super) fn of(parts: &Parts, path: &str) -> Option<Probe> {
        let name = path.strip_prefix("health/")?;
        let query = query::parse(parts.uri.query().unwrap_or("")).ok()?;
        if !matches!(parts.method, Method::GET | Method::HEAD)
            || parts.headers.contains_key(AUTHORIZATION)
            || query.iter().any(|(name, _)| !PARAMETERS.contains(&name.as_str()))
        {
            return None;
        }
        let maintenance = query.iter().any(|(name, value)| name == "maintenance" && value == "true");
        match name {
            "live" => Some(Probe::Live),
            "ready" => Some(Probe::Ready),
            "cluster" | "cluster/read" if maintenance => Some(Probe::Maintenance),
            "cluster" | "cluster/read" => Some(Probe::Cluster),
            _ => None,
        }
    }
}

impl S3Front {
    /// Serves MinIO's health routes. Only the first call has an effect.
    pub fn serve_health(&self, check: Arc<dyn HealthCheck>) {
        self.health.get_or_init(|| check);
    }

    /// A public object at the probe's path supplies the body of a success. It cannot hide a failure, or cause one.
    pub(super) async fn answer_probe(&self, probe: Probe, object: impl Future<Output = Answer>) -> Answer {
        let Some(health) = self.health.get() else { return object.await };
        if probe == Probe::Maintenance && !health.may_stop().await {
            let message = "This node may not stop now. Run kodiak node may-stop for the reasons.";
            return Err(S3Error::new(StatusCode::PRECONDITION_FAILED, "PreconditionFailed", message));
        }
        let mut problem = match probe {
            Probe::Live | Probe::Maintenance => None,
            Probe::Ready | Probe::Cluster => health.node_problem(),
        };
        if problem.is_none() && probe == Probe::Cluster && !health.has_quorum().await {
            problem = Some("some partitions have no quorum");
        }
        if let Some(problem) = problem {
            let message = format!("Not ready: {problem}.");
            return Err(S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message));
        }
        match tokio::time::timeout(OBJECT_TIMEOUT, object).await {
            Ok(Ok(response)) => Ok(response),
            // Results of the client's own conditions and range.
            Ok(Err(error)) if matches!(error.status.as_u16(), 304 | 412 | 416) => Err(error),
            _ => Ok(Response::builder()
                .header(CACHE_CONTROL, "no-store")
                .header(CONTENT_LENGTH, 0)
                .body(empty())?),
        }
    }
}
