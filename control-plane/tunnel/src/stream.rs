//! Byte streams of any type, and the copying between them.

use futures_util::future::BoxFuture;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// The most bytes that one direction of a tunnel buffers at each hop.
pub const BUFFER: usize = 64 << 10;

/// Both directions of a connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An open tunnel. It may be TLS, so a writer must flush.
pub type ByteStream = Box<dyn Duplex>;

/// What hyper needs of a connection.
pub trait HttpIo: hyper::rt::Read + hyper::rt::Write + Send + Unpin {}

impl<T: hyper::rt::Read + hyper::rt::Write + Send + Unpin> HttpIo for T {}

/// A TLS connection for hyper. It is boxed here, so that optimised code processes its records.
#[inline(never)]
pub fn from_tls(stream: TlsStream<TcpStream>) -> Box<dyn HttpIo> {
    Box::new(TokioIo::new(stream))
}

/// The tunnel that an HTTP connection has become.
#[inline(never)]
pub fn from_upgraded(connection: Upgraded) -> ByteStream {
    Box::new(TokioIo::new(connection))
}

/// Copies both ways until both sides have closed or one has failed.
pub async fn splice(mut one: impl Duplex, mut other: impl Duplex) {
    boxed_copy(&mut one, &mut other).await;
}

#[inline(never)]
fn boxed_copy<'a>(one: &'a mut dyn Duplex, other: &'a mut dyn Duplex) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if let Err(error) = tokio::io::copy_bidirectional_with_sizes(one, other, BUFFER, BUFFER).await {
            tracing::debug!(%error, "a tunnel was cut");
        }
    })
}

/// A stream whose other end `serve` gets, in a task of its own. `serve` must return when the stream is dropped.
pub fn served_by<F>(serve: impl FnOnce(DuplexStream) -> F) -> ByteStream
where
    F: Future<Output = ()> + Send + 'static,
{
    let (near, far) = tokio::io::duplex(BUFFER);
    tokio::spawn(serve(far));
    Box::new(near)
}

/// Relays to `stream` until either side closes or `refused` returns.
pub fn relay_until(stream: ByteStream, refused: BoxFuture<'static, ()>) -> ByteStream {
    served_by(|near| async move {
        tokio::select! {
            () = splice(near, stream) => {}
            () = refused => {}
        }
    })
}
