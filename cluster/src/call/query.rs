//! A method whose messages the program defines, as text. Releases up to e5b74ca do not implement it.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use tonic::body::Body;
use tonic::{Code, Status};

use super::{ANSWER, MAX_JOIN, TlsPeers, in_time, unless_unimplemented};
use crate::codec::Postcard;
use crate::message::CallError;
use crate::{Caller, Membership, Peer, Refusal};

pub(super) const PATH: &str = "/kodiak.Cluster/Query";

impl Membership {
    /// Like [`Membership::on_query`], for responses that take time.
    pub fn on_query_async<F>(&self, respond: impl Fn(&str, &str) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Option<String>> + Send + 'static,
    {
        let _ = self.on_query.set(Box::new(move |caller, text| Box::pin(respond(caller, text))));
    }
}

impl TlsPeers {
    /// Sends text to a member's [`Membership::on_query`]. Returns `None` if its release has no such method.
    ///
    /// # Errors
    /// When the member is unreachable, or does not understand the text.
    pub async fn query(&self, peer: &Peer, text: String) -> Result<Option<String>, CallError> {
        self.query_within(peer, text, ANSWER).await
    }

    /// Like [`TlsPeers::query`], but also returns `None` if the member does not understand the text.
    ///
    /// # Errors
    /// When the member is unreachable.
    pub async fn query_if_known(&self, peer: &Peer, text: String) -> Result<Option<String>, CallError> {
        let exchange = async {
            match self.connection(peer).await?.send(PATH, text).await? {
                Err(status) if status.code() == Code::InvalidArgument => Ok(None),
                response => unless_unimplemented(response),
            }
        };
        in_time(peer, ANSWER, exchange).await.inspect_err(|_| _ = self.kept.lock().remove(&peer.address))
    }

    /// Like [`TlsPeers::query`], with a timeout of the caller's choice.
    ///
    /// # Errors
    /// When the member is unreachable, or does not understand the text.
    pub async fn query_within(
        &self,
        peer: &Peer,
        text: String,
        timeout: Duration,
    ) -> Result<Option<String>, CallError> {
        let exchange = async { self.connection(peer).await?.unary(PATH, text).await };
        in_time(peer, timeout, exchange).await.inspect_err(|_| _ = self.kept.lock().remove(&peer.address))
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
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<String>, Status>> + Send>>;

    fn call(&mut self, request: tonic::Request<String>) -> Self::Future {
        let response = self.membership.on_query.get().map(|respond| respond(&self.caller, request.get_ref()));
        Box::pin(async move {
            // `query_if_known` relies on this code, which every release sends.
            let unknown = || Status::invalid_argument("unknown query");
            response.ok_or_else(unknown)?.await.map(tonic::Response::new).ok_or_else(unknown)
        })
    }
}
