//! The method that takes back the step of a raise. Releases up to 0.4.0 respond that they do not implement it.

use std::pin::Pin;
use std::sync::Arc;

use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;

use super::{MAJORITY, MAX_JOIN, TlsPeers, in_time};
use crate::codec::Postcard;
use crate::message::CallError;
use crate::{Caller, Membership, Peer, Refusal, Response};

pub(super) const PATH: &str = "/kodiak.Cluster/UndoRaise";

impl TlsPeers {
    /// Asks a voting member to take back the unfinished step of a raise. It responds with [`Response::Done`] or a
    /// refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn undo_raise(&self, peer: &Peer) -> Result<Response, CallError> {
        let exchange = async { self.connect(peer).await?.unary(PATH, ()).await };
        let response = in_time(peer, MAJORITY, exchange).await?;
        response.ok_or_else(|| CallError("its release cannot take back a raise: upgrade it".into()))
    }
}

pub(super) async fn serve(
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let codec = Postcard::<Response, ()>::default();
    let mut server = tonic::server::Grpc::new(codec).max_decoding_message_size(MAX_JOIN);
    server.unary(Service { membership, caller }, request).await
}

struct Service {
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
}

impl tonic::server::UnaryService<()> for Service {
    type Response = Response;
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<Response>, Status>> + Send>>;

    fn call(&mut self, _: tonic::Request<()>) -> Self::Future {
        let membership = self.membership.clone();
        let caller = self.caller.clone();
        Box::pin(async move {
            let operation =
                caller.as_ref().ok().map(|caller| membership.operation(caller, "UndoRaise", String::new()));
            let changed = match caller {
                Ok(Caller::Member(_)) => membership.undo_raise().await,
                Ok(Caller::Anonymous) => Err(Refusal::Anonymous),
                Err(refusal) => Err(refusal),
            };
            let response = changed.map_or_else(Response::Refused, |map| Response::Done(map.epoch));
            membership.audit(operation, &response).await;
            Ok(tonic::Response::new(response))
        })
    }
}
