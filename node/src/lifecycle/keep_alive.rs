//! Ends the control plane's keep-alive connections before a shutdown would cut them off.

use std::sync::Arc;

use axum::Router;
use axum::response::Response;
use hyper::header::{CONNECTION, HeaderValue};

use super::Lifecycle;

impl Lifecycle {
    /// Adds `Connection: close` to the router's responses once the node is stopping.
    pub fn close_when_stopping(self: &Arc<Self>, router: Router) -> Router {
        let lifecycle = self.clone();
        router.layer(axum::middleware::map_response(move |mut response: Response| {
            if lifecycle.closes_connections() {
                // A protocol upgrade keeps its own value.
                response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
            }
            std::future::ready(response)
        }))
    }
}
