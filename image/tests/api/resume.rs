//! Uploads that go on where they were cut off.

use std::time::Duration;

use axum::body::Body;
use futures_util::stream;
use http::Method;
use kodiak_image::{QuotaSettings, Settings};
use kodiak_service::clock::Timestamp;
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};

use crate::import::end;
use crate::world::{ANN, World, on_each_world};

/// Bytes of the world's chunks.
const CHUNK: usize = 64 << 10;

fn noise(length: u32) -> Vec<u8> {
    (0..length).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}

/// Sends bytes that are the rest of an image if a range says so, and is cut off behind them if that is wanted. The answer's
/// status, and where it says that somebody can go on.
async fn send(
    world: &World,
    id: &str,
    (place, range): (&str, &str),
    (bytes, is_cut): (&[u8], bool),
) -> (u16, Option<usize>) {
    let path = format!("/v2/images/{id}/{place}");
    let headers =
        [("x-auth-token", ANN), ("content-type", "application/octet-stream"), ("content-range", range)];
    let end = is_cut.then(|| Err(std::io::Error::other("cut off")));
    let pieces: Vec<_> = bytes.chunks(10_000).map(|piece| Ok(piece.to_vec())).chain(end).collect();
    let answer =
        world.ask_with((Method::PUT, &path), &headers, Body::from_stream(stream::iter(pieces))).await;
    let offset = answer.headers.get("upload-offset").map(|offset| offset.to_str().unwrap().parse().unwrap());
    (answer.status.as_u16(), offset)
}

/// Where an upload can go on, as the image's file says.
async fn offset(world: &World, id: &str) -> Option<usize> {
    let (path, headers) = (format!("/v2/images/{id}/file"), [("x-auth-token", ANN)]);
    let answer = world.ask_with((Method::HEAD, &path), &headers, Body::empty()).await;
    answer.headers.get("upload-offset").map(|offset| offset.to_str().unwrap().parse().unwrap())
}

#[tokio::test]
async fn an_upload_goes_on_behind_the_whole_chunks_that_came() {
    on_each_world(async |world| {
        let bytes = noise(400_000);
        let whole = world.make(ANN, json!({})).await;
        world.send(ANN, &whole, "file", bytes.clone()).await;
        for place in ["file", "stage"] {
            let id = world.make(ANN, json!({})).await;
            assert_eq!(offset(&world, &id).await, Some(0));
            assert_eq!(send(&world, &id, (place, ""), (&bytes[..200_000], true)).await, (400, Some(196_608)));
            assert_eq!(world.status(&id).await, "queued");
            assert_eq!(offset(&world, &id).await, Some(196_608));
            // Elsewhere nobody goes on, nor with less than all the rest.
            for (range, status) in [
                ("bytes 200000-399999/400000", 409),
                ("bytes 65536-399999/400000", 409),
                ("bytes 196608-299999/400000", 400),
                ("bytes 196608-399999/*", 400),
            ] {
                assert_eq!(
                    send(&world, &id, (place, range), (b"", false)).await,
                    (status, Some(196_608)),
                    "{range}"
                );
            }
            // Cut off again, the first time before anything has come.
            let rest = "bytes 196608-399999/400000";
            for (came, now) in [(0, 196_608), (70_000, 262_144)] {
                let part = &bytes[196_608..196_608 + came];
                assert_eq!(send(&world, &id, (place, rest), (part, true)).await, (400, Some(now)));
            }
            let rest = "bytes 262144-399999/400000";
            // One byte less than was said.
            let short = &bytes[262_144..399_999];
            assert_eq!(send(&world, &id, (place, rest), (short, false)).await, (400, Some(262_144)));
            assert_eq!(send(&world, &id, (place, rest), (&bytes[262_144..], false)).await, (204, None));
            assert_eq!(offset(&world, &id).await, None);
            if place == "stage" {
                let method = json!({ "method": { "name": "glance-direct" } });
                world.ask(ANN, Method::POST, &format!("/v2/images/{id}/import"), method).await;
                assert_eq!(end(&world, &id).await["status"], "success");
            }
            let image = async |id: &str| world.get(ANN, &format!("/v2/images/{id}")).await.body;
            let (resumed, whole) = (image(&id).await, image(&whole).await);
            for name in ["status", "size", "checksum", "os_hash_value"] {
                assert_eq!(resumed[name], whole[name], "{name}");
            }
            assert!(world.get(ANN, &format!("/v2/images/{id}/file")).await.bytes == bytes);
        }
    })
    .await;
}

#[tokio::test]
async fn what_came_goes_with_its_image_with_a_new_upload_and_after_a_day() {
    on_each_world(async |world| {
        let bytes = noise(200_000);
        let after = |hours: u64| Timestamp::now().after(Duration::from_secs(hours * 3600));
        let stored = async || {
            world.chunks.sweep(after(2)).await.unwrap();
            world.objects.names().len()
        };
        let cut_off = async || {
            let id = world.make(ANN, json!({})).await;
            send(&world, &id, ("file", ""), (&bytes, true)).await;
            assert_eq!((offset(&world, &id).await, stored().await), (Some(3 * CHUNK), 3));
            id
        };
        let delete = async |id: &str| {
            let deleted = world.ask(ANN, Method::DELETE, &format!("/v2/images/{id}"), Value::Null).await;
            assert_eq!((deleted.status.as_u16(), stored().await), (204, 0));
        };
        delete(&cut_off().await).await;

        let anew = cut_off().await;
        assert_eq!(send(&world, &anew, ("file", ""), (b"other", false)).await.0, 204);
        assert_eq!(stored().await, 1);
        assert_eq!(world.get(ANN, &format!("/v2/images/{anew}/file")).await.bytes, b"other");
        delete(&anew).await;

        let late = cut_off().await;
        world.images.look_after(after(23)).await.unwrap();
        assert_eq!((offset(&world, &late).await, stored().await), (Some(3 * CHUNK), 3));
        world.images.look_after(after(25)).await.unwrap();
        assert_eq!((offset(&world, &late).await, stored().await), (Some(0), 3));
        // The chunks are freed after the brake's three days, and deleted in the next sweep.
        world.chunks.sweep(after(75)).await.unwrap();
        world.chunks.sweep(after(76)).await.unwrap();
        assert!(world.objects.names().is_empty());
        let rest = send(&world, &late, ("file", "bytes 196608-199999/200000"), (&bytes[3 * CHUNK..], false));
        assert_eq!(rest.await, (409, Some(0)));
    })
    .await;
}

#[tokio::test]
async fn of_two_clients_that_go_on_at_once_one_does() {
    on_each_world(async |world| {
        let bytes = noise(200_000);
        for _ in 0..5 {
            let id = world.make(ANN, json!({})).await;
            send(&world, &id, ("file", ""), (&bytes[..100_000], true)).await;
            let rest = || send(&world, &id, ("file", "bytes 65536-199999/200000"), (&bytes[CHUNK..], false));
            let (one, other) = tokio::join!(rest(), rest());
            assert!(matches!((one.0, other.0), (204, 409) | (409, 204)), "{one:?} {other:?}");
            assert!(world.get(ANN, &format!("/v2/images/{id}/file")).await.bytes == bytes);
        }
    })
    .await;
}

#[tokio::test]
async fn who_was_taken_for_dead_does_not_end_the_next_upload() {
    on_each_world(async |world| {
        let (id, bytes) = (world.make(ANN, json!({})).await, noise(100_000));
        let path = format!("/v2/images/{id}/file");
        let headers = [("x-auth-token", ANN), ("content-type", "application/octet-stream")];
        let body = || {
            let (pieces, coming) = tokio::sync::mpsc::channel::<Result<Vec<u8>, std::io::Error>>(1);
            let coming = stream::unfold(coming, async |mut coming| Some((coming.recv().await?, coming)));
            (pieces, Body::from_stream(coming))
        };
        let ((first, silent), (second, lively)) = (body(), body());
        let put = |body| world.ask_with((Method::PUT, &path), &headers, body);
        let old = async {
            let refused = put(silent).await;
            second.send(Ok(bytes.clone())).await.unwrap();
            drop(second);
            refused.status.as_u16()
        };
        let saving = async || until(|| world.status(&id), |status| status == "saving").await;
        let new = async {
            saving().await;
            world.images.look_after(Timestamp::now().after(Duration::from_secs(600))).await.unwrap();
            assert_eq!(world.status(&id).await, "queued");
            let comes_back = async {
                saving().await;
                first.send(Ok(b"old".to_vec())).await.unwrap();
                drop(first);
            };
            tokio::join!(put(lively), comes_back).0.status.as_u16()
        };
        assert_eq!(tokio::join!(old, new), (410, 204));
        assert!(world.get(ANN, &path).await.bytes == bytes);
    })
    .await;
}

#[tokio::test]
async fn what_came_is_looked_at_again_with_the_rest() {
    on_each_world(async |world| {
        let (id, bytes) = (world.make(ANN, json!({})).await, noise(200_000));
        send(&world, &id, ("file", ""), (&bytes[..100_000], true)).await;
        for (format, answer) in [("qcow2", (415, Some(CHUNK))), ("raw", (204, None))] {
            let change = json!([{ "op": "replace", "path": "/disk_format", "value": format }]);
            assert_eq!(world.patch(ANN, &id, change).await.status, 200);
            let rest = send(&world, &id, ("file", "bytes 65536-199999/200000"), (&bytes[CHUNK..], false));
            assert_eq!(rest.await, answer, "{format}");
        }
    })
    .await;
}

#[tokio::test]
async fn what_came_counts_once() {
    on_each_database(async |db| {
        let quotas = QuotaSettings { image_size_total: 3, ..Default::default() };
        let world = World::new(db, Settings { quotas, ..Default::default() }).await;
        let used = async || {
            let usage = world.get(ANN, "/v2/info/usage").await.body;
            usage["usage"]["image_size_total"]["usage"].clone()
        };
        let (id, bytes) = (world.make(ANN, json!({})).await, noise(3 << 20));
        send(&world, &id, ("file", ""), (&bytes[..2 << 20], true)).await;
        assert_eq!(used().await, 2);
        let other = world.make(ANN, json!({})).await;
        assert_eq!(world.send(ANN, &other, "file", noise(2 << 20)).await.status, 413);
        let rest = send(&world, &id, ("file", "bytes 2097152-3145727/3145728"), (&bytes[2 << 20..], false));
        assert_eq!(rest.await, (204, None));
        assert_eq!(used().await, 3);
    })
    .await;
}
