//! A method whose messages the program defines, as text. Releases up to e5b74ca do not implement it.

use std::future::{Ready, ready};
use std::sync::Arc;

use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;

use super::{ANSWER, MAX_JOIN, TlsPeers, in_time};
use crate::codec::Postcard;
use crate::message::CallError;
use crate::{Caller, Membership, Peer, Refusal};

pub(super) const PATH: &str = "/kodiak.Cluster/Query";

impl TlsPeers {
    /// Sends text to a member's [`Membership::on_query`]. Returns `None` if its release has no such method.
    ///
    /// # Errors
    /// When the member is unreachable, or does not understand the text.
    pub async fn query(&self, peer: &Peer, text: String) -> Result<Option<String>, CallError> {
        let exchange = async { self.connection(peer).await?.unary(PATH, text).await };
        in_time(peer, ANSWER, exchange).await.inspect_err(|_| _ = self.kept.lock().remove(&peer.address))
    }
}

pub(super) async fn serve(
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
    request: http::Request<Incoming>,
) -> http::Response<Body> {
    let Ok(Caller::Member(caller)) = caller else {
        return Status::permission_denied("only members may send queries").into_http();
    };
    let mut server =
        tonic::server::Grpc::new(Postcard::<String, String>::default()).max_decoding_message_size(MAX_JOIN);
    server.unary(Service { membership, caller }, request).await
}

struct Service {
    membership: Arc<Membership>,
    caller: String,
}

impl tonic::server::UnaryService<String> for Service {
    type Response = String;
    type Future = Ready<Result<tonic::Response<String>, Status>>;

    fn call(&mut self, request: tonic::Request<String>) -> Self::Future {
        let response =
            self.membership.on_query.get().and_then(|respond| respond(&self.caller, request.get_ref()));
        ready(response.map(tonic::Response::new).ok_or_else(|| Status::invalid_argument("unknown query")))
    }
}
