//! The methods that ask a voting member to change the rings. Each has its own path, so that an older release responds
//! that it does not implement it.

use std::pin::Pin;
use std::sync::Arc;

use hyper::body::Incoming;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;
use tonic::body::Body;

use super::{MAJORITY, MAX_JOIN, TlsPeers, in_time};
use crate::change::{ClassChange, RecordCount, ReplicaCount};
use crate::codec::Postcard;
use crate::message::CallError;
use crate::{Caller, ClusterMap, Membership, Peer, Refusal, Response};

/// The request of one of these methods.
trait Proposal: Serialize + DeserializeOwned + Send + Sync + 'static {
    const PATH: &str;
    /// The action in the audit trail.
    const ACTION: &str;
    /// The error if the member's release lacks the method.
    const UNSUPPORTED: &str;
    /// In bytes.
    const MAX_REQUEST: usize = MAX_JOIN;

    /// The resource in the audit trail.
    fn resource(&self) -> String;

    fn commit(
        &self,
        membership: &Arc<Membership>,
    ) -> impl Future<Output = Result<Arc<ClusterMap>, Refusal>> + Send;
}

/// Nodes of release 54fd64a respond that they do not implement it.
impl Proposal for ReplicaCount {
    const PATH: &str = "/kodiak.Cluster/SetReplicas";
    const ACTION: &str = "SetReplicas";
    const UNSUPPORTED: &str = "its release cannot change the replica count: upgrade it";

    fn resource(&self) -> String {
        format!("replicas={} {}", self.replicas, self.policies.join(" "))
    }

    async fn commit(&self, membership: &Arc<Membership>) -> Result<Arc<ClusterMap>, Refusal> {
        membership.set_replicas(self).await
    }
}

/// Releases up to 0.3.0 respond that they do not implement it.
impl Proposal for ClassChange {
    const PATH: &str = "/kodiak.Cluster/SetClasses";
    const ACTION: &str = "SetClasses";
    const UNSUPPORTED: &str = "its release has no device classes: upgrade it";
    /// Enough to name every device of the largest ring.
    const MAX_REQUEST: usize = 4 << 20;

    fn resource(&self) -> String {
        self.to_string()
    }

    async fn commit(&self, membership: &Arc<Membership>) -> Result<Arc<ClusterMap>, Refusal> {
        membership.set_classes(self).await
    }
}

/// Releases up to 0.3.0 respond that they do not implement it.
impl Proposal for RecordCount {
    const PATH: &str = "/kodiak.Cluster/RaiseRecords";
    const ACTION: &str = "RaiseRecords";
    const UNSUPPORTED: &str = "its release has no record rings: upgrade it";

    fn resource(&self) -> String {
        format!("replicas={} {}", self.replicas, self.policies.join(" "))
    }

    async fn commit(&self, membership: &Arc<Membership>) -> Result<Arc<ClusterMap>, Refusal> {
        membership.raise_records(self).await
    }
}

/// Takes back the step of a raise. Releases up to 0.4.0 respond that they do not implement it.
impl Proposal for () {
    const PATH: &str = "/kodiak.Cluster/UndoRaise";
    const ACTION: &str = "UndoRaise";
    const UNSUPPORTED: &str = "its release cannot take back a raise: upgrade it";

    fn resource(&self) -> String {
        String::new()
    }

    async fn commit(&self, membership: &Arc<Membership>) -> Result<Arc<ClusterMap>, Refusal> {
        membership.undo_raise().await
    }
}

impl TlsPeers {
    /// Asks a voting member to propose a replica count. It responds with [`Response::Done`] or a refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn set_replicas(&self, peer: &Peer, count: ReplicaCount) -> Result<Response, CallError> {
        self.propose(peer, count).await
    }

    /// Asks a voting member to propose a change of classes. It responds with [`Response::Done`] or a refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn set_classes(&self, peer: &Peer, change: ClassChange) -> Result<Response, CallError> {
        self.propose(peer, change).await
    }

    /// Asks a voting member to propose more replicas of records. It responds with [`Response::Done`] or a refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn raise_records(&self, peer: &Peer, count: RecordCount) -> Result<Response, CallError> {
        self.propose(peer, count).await
    }

    /// Asks a voting member to take back the unfinished step of a raise. It responds with [`Response::Done`] or a
    /// refusal.
    ///
    /// # Errors
    /// When the member is unreachable or runs a release without this method.
    pub async fn undo_raise(&self, peer: &Peer) -> Result<Response, CallError> {
        self.propose(peer, ()).await
    }

    async fn propose<P: Proposal>(&self, peer: &Peer, proposal: P) -> Result<Response, CallError> {
        let exchange = async { self.connect(peer).await?.unary(P::PATH, proposal).await };
        let response = in_time(peer, MAJORITY, exchange).await?;
        response.ok_or_else(|| CallError(P::UNSUPPORTED.into()))
    }
}

type Served = Pin<Box<dyn Future<Output = http::Response<Body>> + Send>>;
type Handler = fn(Arc<Membership>, Result<Caller, Refusal>, http::Request<Incoming>) -> Served;

/// The server side of the method with this path, if it is one of these.
pub(super) fn handler(path: &str) -> Option<Handler> {
    match path {
        ReplicaCount::PATH => Some(serve::<ReplicaCount>),
        ClassChange::PATH => Some(serve::<ClassChange>),
        RecordCount::PATH => Some(serve::<RecordCount>),
        <()>::PATH => Some(serve::<()>),
        _ => None,
    }
}

fn serve<P: Proposal>(
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
    request: http::Request<Incoming>,
) -> Served {
    Box::pin(async move {
        let codec = Postcard::<Response, P>::default();
        let mut server = tonic::server::Grpc::new(codec).max_decoding_message_size(P::MAX_REQUEST);
        server.unary(Service { membership, caller }, request).await
    })
}

struct Service {
    membership: Arc<Membership>,
    caller: Result<Caller, Refusal>,
}

impl<P: Proposal> tonic::server::UnaryService<P> for Service {
    type Response = Response;
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<Response>, Status>> + Send>>;

    fn call(&mut self, request: tonic::Request<P>) -> Self::Future {
        let membership = self.membership.clone();
        let caller = self.caller.clone();
        Box::pin(async move {
            let resource = request.get_ref().resource();
            let operation =
                caller.as_ref().ok().map(|caller| membership.operation(caller, P::ACTION, resource));
            let changed = match caller {
                Ok(Caller::Member(_)) => request.get_ref().commit(&membership).await,
                Ok(Caller::Anonymous) => Err(Refusal::Anonymous),
                Err(refusal) => Err(refusal),
            };
            let response = changed.map_or_else(Response::Refused, |map| Response::Done(map.epoch));
            membership.audit(operation, &response).await;
            Ok(tonic::Response::new(response))
        })
    }
}
