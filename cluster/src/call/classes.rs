//! The method that changes device classes. Releases up to 0.3.0 respond that they do not implement it.

use std::pin::Pin;
use std::sync::Arc;

use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;

use super::{MAJORITY, TlsPeers, in_time};
use crate::change::ClassChange;
use crate::codec::Postcard;
use crate::message::CallError;
use crate::{Caller, Membership, Peer, Refusal, Response};

pub(super) const PATH: &str = "/kodiak.Cluster/SetClasses";
/// Enough to name every device of the largest ring.
const MAX_REQUEST: usize = 4 << 20;

impl TlsPeers {
    /// Asks a voting member to propose a change of classes. It responds with [`Response::Done`] or a refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn set_classes(&self, peer: &Peer, change: ClassChange) -> Result<Response, CallError> {
        let exchange = async { self.connect(peer).await?.unary(PATH, change).await };
        let response = in_time(peer, MAJORITY, exchange).await?;
        response.ok_or_else(|| CallError("its release has no device classes: upgrade it".into()))
    }
}

pub(super) async fn serve(
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let codec = Postcard::<Response, ClassChange>::default();
    let mut server = tonic::server::Grpc::new(codec).max_decoding_message_size(MAX_REQUEST);
    server.unary(Service { membership, caller }, request).await
}

struct Service {
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
}

impl tonic::server::UnaryService<ClassChange> for Service {
    type Response = Response;
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<Response>, Status>> + Send>>;

    fn call(&mut self, request: tonic::Request<ClassChange>) -> Self::Future {
        let (membership, caller) = (self.membership.clone(), self.caller.clone());
        Box::pin(async move {
            let resource = request.get_ref().to_string();
            let operation =
                caller.as_ref().ok().map(|caller| membership.operation(caller, "SetClasses", resource));
            let changed = match caller {
                Ok(Caller::Member(_)) => membership.set_classes(request.get_ref()).await,
                Ok(Caller::Anonymous) => Err(Refusal::Anonymous),
                Err(refusal) => Err(refusal),
            };
            let response = changed.map_or_else(Response::Refused, |map| Response::Done(map.epoch));
            membership.audit(operation, &response).await;
            Ok(tonic::Response::new(response))
        })
    }
}
