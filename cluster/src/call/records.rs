//! The method that raises the replicas of records. Releases up to 0.3.0 respond that they do not implement it.

use std::pin::Pin;
use std::sync::Arc;

use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;

use super::{MAJORITY, MAX_JOIN, TlsPeers, in_time};
use crate::change::RecordCount;
use crate::codec::Postcard;
use crate::message::CallError;
use crate::{Caller, Membership, Peer, Refusal, Response};

pub(super) const PATH: &str = "/kodiak.Cluster/RaiseRecords";

impl TlsPeers {
    /// Asks a voting member to propose more replicas of records. It responds with [`Response::Done`] or a refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn raise_records(&self, peer: &Peer, count: RecordCount) -> Result<Response, CallError> {
        let exchange = async { self.connect(peer).await?.unary(PATH, count).await };
        let response = in_time(peer, MAJORITY, exchange).await?;
        response.ok_or_else(|| CallError("its release has no record rings: upgrade it".into()))
    }
}

pub(super) async fn serve(
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let codec = Postcard::<Response, RecordCount>::default();
    let mut server = tonic::server::Grpc::new(codec).max_decoding_message_size(MAX_JOIN);
    server.unary(Service { membership, caller }, request).await
}

struct Service {
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
}

impl tonic::server::UnaryService<RecordCount> for Service {
    type Response = Response;
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<Response>, Status>> + Send>>;

    fn call(&mut self, request: tonic::Request<RecordCount>) -> Self::Future {
        let membership = self.membership.clone();
        let caller = self.caller.clone();
        Box::pin(async move {
            let RecordCount { replicas, policies } = request.get_ref();
            let resource = format!("replicas={replicas} {}", policies.join(" "));
            let operation =
                caller.as_ref().ok().map(|caller| membership.operation(caller, "RaiseRecords", resource));
            let changed = match caller {
                Ok(Caller::Member(_)) => membership.raise_records(request.get_ref()).await,
                Ok(Caller::Anonymous) => Err(Refusal::Anonymous),
                Err(refusal) => Err(refusal),
            };
            let response = changed.map_or_else(Response::Refused, |map| Response::Done(map.epoch));
            membership.audit(operation, &response).await;
            Ok(tonic::Response::new(response))
        })
    }
}
