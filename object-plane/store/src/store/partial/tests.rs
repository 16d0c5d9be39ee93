//! Uploads through a budget that is far too small for them. The clock is paused.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use kodiak_storage_api::{BLOCK_SIZE, ObjectPath};
use tokio::sync::{mpsc, watch};

use super::{PAGE, SLOW_PAUSE, UploadMemory};
use crate::store::fixture::{Fixture, POLICY, content};
use crate::store::{NewObject, Precondition, SharedStore, Upload};

const PAGES: usize = 8;
/// Not a multiple of the page size.
const PIECE: usize = 100_003;

async fn fixture() -> Fixture {
    Fixture::with(|store| store.upload_memory = UploadMemory::new(1, PAGES)).await
}

fn begin(store: &SharedStore, number: usize) -> Upload {
    store.upload(ObjectPath::new("a", "c", &number.to_string()), POLICY, false)
}

async fn commit_and_verify(store: &SharedStore, upload: Upload, expected: &Bytes) {
    let staged = upload.finish().await.unwrap();
    assert_eq!(staged.md5(), md5_simd::digest(expected));
    let path = staged.path().clone();
    store.commit(staged, NewObject::default(), Precondition::None).await.unwrap();
    let object = store.open(&path, POLICY).await.unwrap();
    let read: Vec<Bytes> = object.read(0..object.record().size).try_collect().await.unwrap();
    assert!(read.concat() == *expected);
}

/// Sends an object in pieces, with a pause after each.
async fn send(store: &SharedStore, number: usize, pause: Duration) {
    let bytes = content(number as u64, BLOCK_SIZE + number * PAGE / 2);
    let mut upload = begin(store, number);
    for piece in bytes.chunks(PIECE) {
        upload.write(bytes.slice_ref(piece)).await.unwrap();
        upload.wait_for(tokio::time::sleep(pause)).await.unwrap();
    }
    commit_and_verify(store, upload, &bytes).await;
}

fn assert_all_memory_is_free(store: &SharedStore) {
    assert_eq!(store.upload_memory.pages.available(), PAGES);
    assert_eq!(store.upload_memory.direct.available_permits(), 1);
}

#[tokio::test(start_paused = true)]
async fn fast_uploads_that_each_hold_part_of_the_budget_all_finish_without_spilling() {
    let fixture = fixture().await;
    join_all((0..5).map(|number| send(&fixture.store, number, Duration::from_millis(1)))).await;
    assert_all_memory_is_free(&fixture.store);
    assert_eq!(fixture.data_ids_used(), 5);
}

#[tokio::test(start_paused = true)]
async fn slow_uploads_spill_and_all_finish() {
    let fixture = fixture().await;
    let pause = |number: usize| SLOW_PAUSE * number as u32 * 2 / 3;
    join_all((0..5).map(|number| send(&fixture.store, number, pause(number)))).await;
    assert_all_memory_is_free(&fixture.store);
    assert!(fixture.data_ids_used() > 5);
    // The first object is exactly one block.
    fixture.wait_for_blocks(9).await;
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_block_nobody_and_can_resume_or_abort() {
    let fixture = fixture().await;
    let (resume, resumed) = watch::channel(false);
    let (stalled, mut stalls) = mpsc::unbounded_channel();
    let stall = |number: usize| {
        let (store, stalled, mut resumed) = (fixture.store.clone(), stalled.clone(), resumed.clone());
        tokio::spawn(async move {
            let bytes = content(number as u64, 10 * PIECE);
            let mut upload = begin(&store, number);
            upload.write(bytes.slice(..7 * PIECE)).await.unwrap();
            stalled.send(()).unwrap();
            upload.wait_for(resumed.changed()).await.unwrap().unwrap();
            if number.is_multiple_of(2) {
                upload.write(bytes.slice(7 * PIECE..)).await.unwrap();
                commit_and_verify(&store, upload, &bytes).await;
            }
        })
    };
    let uploads: Vec<_> = (1..=6).map(stall).collect();
    for _ in &uploads {
        stalls.recv().await.unwrap();
    }
    send(&fixture.store, 0, Duration::ZERO).await;
    resume.send_replace(true);
    for upload in uploads {
        upload.await.unwrap();
    }
    assert_all_memory_is_free(&fixture.store);
    fixture.wait_for_blocks(4).await;
}
