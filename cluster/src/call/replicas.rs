//! The method that raises the replica count. Nodes of release 54fd64a respond that they do not implement it.

use std::pin::Pin;
use std::sync::Arc;

use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;

use super::{MAJORITY, MAX_JOIN, TlsPeers, in_time};
use crate::change::ReplicaCount;
use crate::codec::Postcard;
use crate::message::CallError;
use crate::{Caller, Membership, Peer, Refusal, Response};

pub(super) const PATH: &str = "/kodiak.Cluster/SetReplicas";

impl TlsPeers {
    /// Asks a voting member to propose a replica count. It responds with [`Response::Done`] or a refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn set_replicas(&self, peer: &Peer, count: ReplicaCount) -> Result<Response, CallError> {
        let exchange = async { self.connect(peer).await?.unary(PATH, count).await };
        let response = in_time(peer, MAJORITY, exchange).await?;
        response.ok_or_else(|| CallError("its release cannot change the replica count: upgrade it".into()))
    }
}

pub(super) async fn serve(
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let codec = Postcard::<Response, ReplicaCount>::default();
    let mut server = tonic::server::Grpc::new(codec).max_decoding_message_size(MAX_JOIN);
    server.unary(Service { membership, caller }, request).await
}

struct Service {
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
}

impl tonic::server::UnaryService<ReplicaCount> for Service {
    type Response = Response;
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<Response>, Status>> + Send>>;

    fn call(&mut self, request: tonic::Request<ReplicaCount>) -> Self::Future {
        let (membership, caller) = (self.membership.clone(), self.caller.clone());
        Box::pin(async move {
            let ReplicaCount { replicas, policies } = request.get_ref();
            let resource = format!("replicas={replicas} {}", policies.join(" "));
            let operation =
                caller.as_ref().ok().map(|caller| membership.operation(caller, "SetReplicas", resource));
            let changed = match caller {
                Ok(Caller::Member(_)) => membership.set_replicas(request.get_ref()).await,
                Ok(Caller::Anonymous) => Err(Refusal::Anonymous),
                Err(refusal) => Err(refusal),
            };
            let response = changed.map_or_else(Response::Refused, |map| Response::Done(map.epoch));
            membership.audit(operation, &response).await;
            Ok(tonic::Response::new(response))
        })
    }
}
