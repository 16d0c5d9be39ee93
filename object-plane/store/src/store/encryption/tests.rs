use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_storage_api::{BLOCK_SIZE, DataId, Layout, ObjectPath};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::chunks::{CONTENT, Encryptor, content_len, stored_len};
use super::*;
use crate::store::fixture::{Fixture, POLICY, content};
use crate::store::{OpenObject, Precondition, SharedStore};

const SECRET: [u8; 32] = [1; 32];
/// Content bytes of a full block.
const BLOCK: usize = BLOCK_SIZE / (CONTENT + 16) * CONTENT;

// Computed from docs/design/encryption.md with Python's `cryptography`. Stored data depends on them.
const GOLDEN_MASTER_KEY: &str = "BAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBASb6mow47/YDoYrzjQsFH4oPTaw/q1ZiN/axf8U7GLyDLlISzfwGbNcezzhYfuSRpA=";
const GOLDEN_ENVELOPE: &str = "AQIBAAECAwQFBgcADWFsaWFzL2ZpbmFuY2UABGUzMD0FBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBYE3\
                               enGYTfpLRkyfzGzix+hpJ2BsVs6xKH2YFVpw6af3n4xo+vPpiQfaJMy/4890qA==";
const GOLDEN_LAYOUT: &str = "miMKdMJJhaLwPxiWL/TYhFQpjvLxOBYSLUSoM55PLzE=";
const GOLDEN_INLINE: &str = "060606060606060606060606060606065c8381b3b54cbb8ddf8e251a879975fb4c854f47dc4e";
const GOLDEN_CHUNKS_SHA256: &str = "92adca7980b365cca1c72eb14b06191ca792bc5aa224b4605813be7f1636d25f";

async fn store() -> SharedStore {
    let store = Fixture::with(|_| {}).await.store;
    store.set_encryption(EncryptionSettings { always: true, ..Default::default() }, &SECRET).unwrap();
    store
}

fn path(name: &str) -> ObjectPath {
    ObjectPath::new("a", "c", name)
}

async fn read(object: &OpenObject, range: Range<usize>) -> Result<Vec<u8>, StoreError> {
    let pieces: Vec<Bytes> = object.read(range.start as u64..range.end as u64).try_collect().await?;
    Ok(pieces.concat())
}

fn encrypt(key: &DataKey, extent: DataId, mut content: &[u8]) -> Vec<u8> {
    let (mut encryptor, mut stored) = (Encryptor::new(Arc::new(key.cipher(extent))), Vec::new());
    while !content.is_empty() {
        stored.extend_from_slice(encryptor.push(&mut content).unwrap_or_default());
    }
    [&stored[..], encryptor.finish()].concat()
}

/// Stores the parts as one object, as a multipart upload does.
async fn assemble(store: &SharedStore, parts: &[Bytes]) -> ObjectRecord {
    let key = store.new_data_key(Scheme::Managed, None).await.unwrap();
    let staged =
        store.upload(path("upload"), POLICY, false).with_key(Some(key.clone())).finish().await.unwrap();
    let begun = store.commit(staged, NewObject::default(), Precondition::None).await.unwrap();
    let mut extents = Vec::new();
    for (number, part) in parts.iter().enumerate() {
        let mut upload = store.upload(path(&number.to_string()), POLICY, true).with_key(Some(key.clone()));
        upload.write(part.clone()).await.unwrap();
        let staged = upload.finish().await.unwrap();
        let record = store.commit(staged, NewObject::default(), Precondition::None).await.unwrap();
        let Layout::Extents(of_part) = record.layout else { panic!("a part is stored inline") };
        extents.extend(of_part);
    }
    let mut object = NewObject { headers: begun.headers.clone(), ..NewObject::default() };
    store.sign_parts(&begun, &mut object, &extents).await.unwrap();
    store.assemble(path("o"), POLICY, extents, object, Precondition::None).await.unwrap()
}

#[tokio::test]
async fn the_documented_format_is_read_and_written() {
    let store = store().await;
    let version = serde_json::json!({
        "name": "finance", "id": "0001020304050607", "created": 1_700_000_000_000_000u64, "active": true,
        "wrapped": GOLDEN_MASTER_KEY,
    });
    let header = ("x-container-sysmeta-key-0001020304050607".into(), version.to_string());
    store.create_container("\0keyring", "keys", POLICY, vec![header]).await.unwrap();
    let headers = vec![
        ("x-object-sysmeta-encryption".into(), GOLDEN_ENVELOPE.into()),
        ("x-object-sysmeta-encryption-layout".into(), GOLDEN_LAYOUT.into()),
    ];
    let object = NewObject { headers, ..NewObject::default() };
    let record = crate::store::commit::new_record(object, String::new(), 6, Layout::Inline);
    let inline = Some(hex::decode(GOLDEN_INLINE).unwrap().into());
    let object = store.opened(&path("o"), POLICY, record.clone(), inline);
    assert_eq!(read(&object, 0..6).await.unwrap(), b"golden");

    let key = store.data_key(&record, None).await.unwrap().unwrap();
    let options = KmsOptions { key_id: "alias/finance".into(), context: "e30=".into(), bucket_key: true };
    assert_eq!(*key.scheme(), Scheme::Kms(options));
    let chunks = encrypt(&key, DataId([6; 16]), &vec![0; 140_000]);
    assert_eq!(hex::encode(ring::digest::digest(&ring::digest::SHA256, &chunks)), GOLDEN_CHUNKS_SHA256);
}

#[tokio::test]
async fn sizes_and_etags_are_those_of_the_plaintext() {
    let store = store().await;
    let inline = kodiak_storage_api::INLINE_MAX;
    for size in
        [0, 1, CONTENT, CONTENT + 1, inline, inline + 1, 5 * CONTENT, BLOCK, BLOCK + 1, 2 * BLOCK + 77]
    {
        assert_eq!(content_len(stored_len(size as u64)), size as u64);
        let bytes = content(size as u64, size);
        let mut upload = store.upload(path("o"), POLICY, false);
        for piece in bytes.chunks(50_001) {
            upload.write(Bytes::copy_from_slice(piece)).await.unwrap();
        }
        let staged = upload.finish().await.unwrap();
        let record = store.commit(staged, NewObject::default(), Precondition::None).await.unwrap();
        assert!(is_encrypted(&record));
        assert_eq!((record.size, record.etag), (size as u64, hex::encode(md5_simd::digest(&bytes))));
        let object = store.open(&path("o"), POLICY).await.unwrap();
        assert!(object.inline(0..size as u64).is_none(), "ciphertext is not handed out");
        assert!(read(&object, 0..size).await.unwrap() == bytes, "{size} bytes");
    }
}

#[tokio::test]
async fn ranges_near_the_borders_of_chunks_blocks_and_parts_are_exact() {
    let store = store().await;
    let sizes = [BLOCK + CONTENT + 5, 1, 2 * CONTENT, 17 * CONTENT - 1];
    let parts: Vec<Bytes> = sizes.iter().map(|size| content(*size as u64, *size)).collect();
    let whole = parts.concat();
    assert_eq!(assemble(&store, &parts).await.size, whole.len() as u64);
    let (mut borders, mut start) = (Vec::new(), 0);
    for size in sizes {
        borders.extend([0, CONTENT, 16 * CONTENT, BLOCK, size].map(|offset| start + offset.min(size)));
        start += size;
    }
    let object = store.open(&path("o"), POLICY).await.unwrap();
    let mut random = StdRng::seed_from_u64(1);
    let mut near = || {
        let border = borders[random.random_range(0..borders.len())];
        (border + random.random_range(0..5)).saturating_sub(2).min(whole.len())
    };
    for _ in 0..300 {
        let (one, other) = (near(), near());
        let range = one.min(other)..one.max(other);
        assert!(read(&object, range.clone()).await.unwrap() == whole[range.clone()], "{range:?}");
    }
}

#[tokio::test]
async fn an_altered_layout_is_detected() {
    let store = store().await;
    let record = assemble(&store, &[content(1, 2 * CONTENT), content(2, 2 * CONTENT)]).await;
    let Layout::Extents(extents) = &record.layout else { panic!("not assembled") };
    let (first, second) = (extents[0], extents[1]);
    let shortened = Extent { len: second.len / 2, ..second };
    for extents in [vec![second, first], vec![first], vec![first, shortened], vec![first, first], vec![]] {
        let size = extents.iter().map(|extent| content_len(extent.len)).sum();
        let altered = ObjectRecord { size, layout: Layout::Extents(extents), ..record.clone() };
        let result = read(&store.opened(&path("o"), POLICY, altered, None), 0..size as usize).await;
        assert!(matches!(result, Err(StoreError::Corrupt(_))));
    }
    let altered = ObjectRecord { size: record.size - 1, ..record };
    let result = read(&store.opened(&path("o"), POLICY, altered, None), 0..1).await;
    assert!(matches!(result, Err(StoreError::Corrupt(_))));
}

#[test]
fn altered_moved_and_shortened_chunks_are_detected() {
    let key = DataKey::generate(Scheme::Customer, VersionId::default(), &Key::random());
    let (extent, bytes) = (DataId([1; 16]), content(1, 2 * CONTENT));
    let stored = encrypt(&key, extent, &bytes);
    let decrypt = |extent, stored: &[u8]| key.cipher(extent).decrypt(0, Bytes::copy_from_slice(stored));
    assert!(decrypt(extent, &stored).unwrap() == bytes);
    let (first, second) = stored.split_at(stored.len() / 2);
    let mut flipped = stored.clone();
    flipped[70_000] ^= 1;
    for altered in
        [&flipped, &[second, first].concat(), &stored[..stored.len() - 1], &stored[..first.len() + 3]]
    {
        assert!(decrypt(extent, altered).is_err());
    }
    assert!(decrypt(DataId([2; 16]), &stored).is_err(), "each upload of a part has its own key");
}

#[test]
fn every_byte_of_an_envelope_is_authenticated() {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    let master = Key::from_slice(&[2; 32]).unwrap();
    let open = |bytes: &[u8]| Envelope::parse(&STANDARD.encode(bytes))?.open(&master);
    let bytes = STANDARD.decode(GOLDEN_ENVELOPE).unwrap();
    let shown = format!("{:?}", open(&bytes).unwrap());
    assert!(shown.contains("Key(..)") && !shown.contains("3, 3, 3"), "{shown}");
    for at in 0..bytes.len() {
        let mut altered = bytes.clone();
        altered[at] ^= 1;
        assert!(open(&altered).is_none() && open(&bytes[..at]).is_none(), "byte {at}");
    }
}

#[tokio::test]
async fn a_lost_keyring_is_reported_and_restored_from_its_backup() {
    let (old, new) = (store().await, store().await);
    let record = assemble(&old, &[content(1, 10)]).await;
    let own = new.rotate_key("default").await.unwrap();
    let error = new.data_key(&record, None).await.unwrap_err().to_string();
    assert!(error.contains("kodiak keyring import"), "{error}");
    assert_eq!(new.import_keys(old.list_keys().await.unwrap()).await.unwrap().len(), 1);
    assert!(new.data_key(&record, None).await.unwrap().is_some());
    assert!(new.list_keys().await.unwrap().contains(&own));
}

#[test]
fn a_key_id_is_a_name_an_alias_or_an_arn() {
    let arn = "arn:aws:kms:us-east-1:123456789012";
    for id in ["k".to_owned(), "alias/k".to_owned(), format!("{arn}:key/k"), format!("{arn}:alias/k")] {
        assert_eq!(keyring::name_of(&id), "k");
    }
    assert_eq!([keyring::name_of(""), keyring::name_of("alias/aws/s3")], ["default"; 2]);
}

#[test]
fn a_root_key_file_may_have_a_byte_order_mark_comments_and_crlf() {
    let line = "ab".repeat(32);
    assert_eq!(root::parse(&format!("\u{feff}{line}\r\n\r\n# old\r\n{line}")).unwrap().len(), 2);
    assert_eq!(root::parse(&format!("{line}\n{line}0")).unwrap_err(), "line 2 is not 64 hex digits");
    assert!(root::parse("\n").is_err());
}
