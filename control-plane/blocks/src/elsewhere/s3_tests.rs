//! The requests of an S3 store, seen by a server that the test controls.

use std::borrow::Borrow;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;

async fn open() -> (Elsewhere, TcpListener) {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let text = format!(
        "kind = 's3'\nendpoint = 'http://{address}'\nbucket = 'b'\naccess_key = 'a'\nsecret_key = 's'"
    );
    let settings: StoreSettings = toml::from_str(&text).unwrap();
    (Elsewhere::open(&settings).unwrap(), server)
}

/// Accepts a connection and reads the head of its request, which must begin with `expected`.
async fn accept(server: impl Borrow<TcpListener>, expected: &str) -> BufReader<TcpStream> {
    let mut stream = BufReader::new(server.borrow().accept().await.unwrap().0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).await.unwrap(), 0, "{head}");
    }
    assert!(head.starts_with(expected), "{head}");
    stream
}

async fn skip_seconds(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_slow_upload_succeeds() {
    let (store, server) = open().await;
    let serve = async {
        let mut stream = accept(server, "PUT /b/chunk ").await;
        let mut part = vec![0; 1 << 20];
        for _ in 0..4 {
            skip_seconds(25).await;
            stream.read_exact(&mut part).await.unwrap();
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    };
    tokio::join!(store.put("chunk", vec![1; 4 << 20].into()), serve).0.unwrap();
}

#[tokio::test]
async fn a_slow_download_succeeds() {
    let (store, server) = open().await;
    let serve = async {
        let mut stream = accept(server, "GET /b/chunk ").await;
        let head = "HTTP/1.1 206 Partial Content\r\netag: \"1\"\r\ncontent-length: 4\r\n\
                    content-range: bytes 0-3/4\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        for byte in *b"data" {
            // A sleep on the paused clock lets the client run until it is idle.
            tokio::time::pause();
            tokio::time::sleep(Duration::from_secs(1)).await;
            tokio::time::resume();
            skip_seconds(10).await;
            stream.write_u8(byte).await.unwrap();
        }
    };
    assert_eq!(tokio::join!(store.get("chunk", 0..4), serve).0.unwrap(), "data");
}

#[tokio::test]
async fn objects_are_deleted_singly_and_a_missing_bucket_is_an_error() {
    for (status, body, is_deleted) in [
        ("204 No Content", "", true),
        ("404 Not Found", "<Error><Code>NoSuchKey</Code></Error>", true),
        ("404 Not Found", "<Error><Code>NoSuchBucket</Code></Error>", false),
    ] {
        let (store, server) = open().await;
        let serve = async {
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            accept(server, "DELETE /b/chunk ").await.write_all(response.as_bytes()).await.unwrap();
        };
        assert_eq!(tokio::join!(store.delete("chunk"), serve).0.is_ok(), is_deleted, "{status} {body}");
    }
}

#[tokio::test]
async fn only_its_size_proves_that_an_object_is_empty() {
    for size in [0, 7] {
        let (store, server) = open().await;
        let serve = async {
            let refusal = "HTTP/1.1 416 Range Not Satisfiable\r\nconnection: close\r\ncontent-length: 25\r\n\r\n\
                           <Code>InvalidRange</Code>";
            accept(&server, "GET /b/chunk ").await.write_all(refusal.as_bytes()).await.unwrap();

            let head = format!(
                "HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: {size}\r\n\
                 last-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n"
            );
            accept(&server, "HEAD /b/chunk ").await.write_all(head.as_bytes()).await.unwrap();
        };

        let (read, ()) = tokio::join!(store.get("chunk", 0..4), serve);
        match size {
            0 => assert_eq!(read.unwrap(), ""),
            _ => assert!(matches!(read, Err(Error::Unavailable(_))), "{read:?}"),
        }
    }
}
