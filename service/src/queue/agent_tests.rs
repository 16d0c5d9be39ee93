//! A house that agents build, over TLS in which both sides show who they are.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper::client::conn::http2::{self as client, SendRequest};
use hyper::server::conn::http2 as server;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::body::Body;

use super::agents::{Agent, Agents, ByAgent};
use super::tests::{House, Site, begin, look, open, prepare};
use super::{QueueSettings, Worker};
use crate::request::on_behalf;
use crate::testing::on_each_database;

type Failed = Box<dyn std::error::Error + Send + Sync>;

/// One certificate for all, which each trusts; and a client without any.
struct Tls {
    server: Arc<ServerConfig>,
    agent: Arc<ClientConfig>,
    stranger: Arc<ClientConfig>,
}

impl Tls {
    fn new() -> Tls {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = || PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let chain = vec![made.cert.der().clone()];
        let mut roots = RootCertStore::empty();
        roots.add(chain[0].clone()).unwrap();
        let provider = Arc::new(kodiak_listener::crypto_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), provider.clone());
        let server =
            ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let server = server.unwrap().with_client_cert_verifier(verifier.build().unwrap());
        let mut server = server.with_single_cert(chain.clone(), key()).unwrap();
        server.alpn_protocols = vec![b"h2".to_vec()];
        let client = || {
            let client = ClientConfig::builder_with_provider(provider.clone());
            client.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots.clone())
        };
        Tls {
            server: server.into(),
            agent: client().with_client_auth_cert(chain, key()).unwrap().into(),
            stranger: client().with_no_client_auth().into(),
        }
    }
}

/// A process with the queue. Those whose certificate it knows may build houses.
async fn serve(agents: Agents, listener: TcpListener, tls: Arc<ServerConfig>) {
    while let Ok((stream, _)) = listener.accept().await {
        let (agents, tls) = (agents.clone(), TlsAcceptor::from(tls.clone()));
        tokio::spawn(async move {
            let Ok(stream) = tls.accept(stream).await else { return };
            let service = service_fn(move |request| {
                let agents = agents.clone();
                async move { Ok::<_, Infallible>(agents.serve(request, |topic| topic == "site").await) }
            });
            let _ = server::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

async fn connect(port: u16, tls: Arc<ClientConfig>) -> Result<SendRequest<Body>, Failed> {
    let mut tls = ClientConfig::clone(&tls);
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let stream =
        TlsConnector::from(Arc::new(tls)).connect(ServerName::try_from("localhost")?, stream).await?;
    let (sender, connection) = client::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_builds_and_another_one_goes_on_when_it_dies() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = begin(&database).await;
        let queue = open(&database, QueueSettings::default()).await;
        let (agents, tls) = (Agents::default(), Tls::new());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serving = tokio::spawn(serve(agents.clone(), listener, tls.server.clone()));
        let (stop, stopped) = watch::channel(false);
        let worker =
            Worker::new(&queue, "site", agents.hand("site"), stopped.clone()).does::<ByAgent<House>>();
        let worker = tokio::spawn(worker.run());
        // The job waits for an agent.
        let site = Arc::new(Site::slow());
        let agent = |topic| {
            let (agent, tls, stopped) =
                (Agent::new(topic, site.clone()).does::<House>(), tls.agent.clone(), stopped.clone());
            tokio::spawn(agent.run(move || connect(port, tls.clone()), stopped))
        };
        let agents_work = async {
            let first = agent("site");
            site.begun.notified().await;
            first.abort();
            agent("site");
            site.begun.notified().await;
            site.goes_on.as_ref().unwrap().notify_one();
        };
        let house = ByAgent(house);
        let call = on_behalf(Some("req-1".into()), queue.call("site", &house, Duration::from_secs(60)));
        let (built, ()) = tokio::join!(call, agents_work);
        assert_eq!(built.unwrap().0.lamp.unwrap(), "lamp of a");
        assert_eq!((look(&database).await, site.built.lock().len()), (("active".into(), 9), 1));
        assert_eq!(site.client.lock().as_deref(), Some("req-1"));
        stop.send_replace(true);
        worker.await.unwrap();
        serving.abort();
    })
    .await;
}

#[tokio::test]
async fn who_shows_no_certificate_or_has_no_right_to_a_topic_gets_no_work() {
    let (agents, tls) = (Agents::default(), Tls::new());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(serve(agents, listener, tls.server.clone()));
    let agent = |topic| Agent::new(topic, Arc::new(Site::default())).does::<House>();
    let refused = agent("elsewhere").work(connect(port, tls.agent.clone()).await.unwrap()).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::PermissionDenied);
    if let Ok(connection) = connect(port, tls.stranger.clone()).await {
        assert!(agent("site").work(connection).await.is_err());
    }
}
