//! `/os-keypairs`

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::call::of;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Record;
use kodiak_service::{Error, Result, Routes};
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};
use sha1::Sha1;
use ssh_key::private::RsaKeypair;
use ssh_key::rand_core::UnwrapErr;
use ssh_key::{LineEnding, PrivateKey, PublicKey, getrandom};

use super::call::Call;
use super::fields::Name;
use super::versions::{KEYPAIR_PAGES, KEYPAIR_TYPE, KEYPAIRS_OF_USERS, NO_KEY_GENERATION, UNIFORM_RESPONSES};
use super::view::{empty, time, wrap, wrap_as};
use crate::model::KeypairId;
use crate::model::project::{KeyKind, Keypair};
use crate::store::credentials;
use crate::store::quotas::QUOTAS;
use crate::{Compute, cert, store};

/// In bytes. An RSA key of 16,384 bits takes under 3,000.
const MAX_PUBLIC_KEY: usize = 16 << 10;
const GENERATED_BITS: usize = 2048;

pub fn routes() -> Routes<Compute> {
    Routes::new()
        .get("/v2.1/os-keypairs", "os_compute_api:os-keypairs:index", list)
        .post("/v2.1/os-keypairs", "os_compute_api:os-keypairs:create", create)
        .get("/v2.1/os-keypairs/{name}", "os_compute_api:os-keypairs:show", show)
        .delete("/v2.1/os-keypairs/{name}", "os_compute_api:os-keypairs:delete", delete)
}

view! {
    struct KeypairView<'a> {
        name: &'a str,
        public_key: &'a str,
        fingerprint: &'a str,
    } optional {
        #[serde(rename = "type")]
        kind: KeyKind,
        user_id: &'a str,
        private_key: String,
        #[serde(flatten)]
        record: RecordView,
    }
}

#[derive(Serialize)]
struct RecordView {
    id: i64,
    created_at: String,
    updated_at: (),
    deleted_at: (),
    deleted: bool,
}

#[derive(Serialize)]
struct Entry<'a> {
    keypair: KeypairView<'a>,
}

fn brief<'a>(call: &Call, keypair: &'a Keypair) -> KeypairView<'a> {
    let Keypair { name, public_key, fingerprint, kind, .. } = keypair;
    let kind = call.since(KEYPAIR_TYPE, *kind);
    KeypairView { name, public_key, fingerprint, kind, user_id: None, private_key: None, record: None }
}

/// The user whose key pairs the request is about, if the caller may act for that user.
fn owner<'a>(call: &'a Call, named: Option<&'a str>) -> Result<&'a str> {
    call.accepts(KEYPAIRS_OF_USERS, "user_id", &named)?;
    let user = named.unwrap_or(call.user());
    kodiak_service::audit::set_owner_user(user);
    let target = [of(call.project().unwrap_or_default()), vec![("user_id", user.to_owned())]].concat();
    call.context.permit(&target).map(|()| user)
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.check_query(UNIFORM_RESPONSES, &["limit", "marker", "user_id"])?;
    let (user, marker) = (owner(&call, call.query.get("user_id"))?, call.query.get("marker"));
    let mut db = compute.db.read().await?;
    let keypairs = credentials::keypairs(&mut db, user, marker.unwrap_or_default(), call.limit()?).await?;
    let next = call.next_page(keypairs.len(), keypairs.last().map(|last| &*last.name))?;
    let entries: Vec<Entry<'_>> = keypairs.iter().map(|it| Entry { keypair: brief(&call, it) }).collect();
    call.list("keypairs", entries, call.links_pages(KEYPAIR_PAGES)?.then_some(next).flatten())
}

async fn show(State(compute): State<Compute>, call: Call, Path(name): Path<String>) -> Result<Response> {
    let user = owner(&call, call.query.get("user_id"))?;
    let keypair = credentials::keypair(&mut *compute.db.read().await?, user, &name).await?;
    let (id, created_at) = (keypair.number, time(keypair.created_at));
    let record = Some(RecordView { id, created_at, updated_at: (), deleted_at: (), deleted: false });
    wrap("keypair", KeypairView { user_id: Some(user), record, ..brief(&call, &keypair) })
}

async fn delete(State(compute): State<Compute>, call: Call, Path(name): Path<String>) -> Result<Response> {
    let user = owner(&call, call.query.get("user_id"))?;
    let mut db = compute.db.write().await?;
    let keypair = credentials::keypair(&mut db, user, &name).await?;
    kodiak_service::audit::name_resource(&name, &keypair.name);
    Keypair::delete(&mut db, &keypair.id).await?;
    db.commit().await?;
    empty(if call.has(KEYPAIR_TYPE) { StatusCode::NO_CONTENT } else { StatusCode::ACCEPTED })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    keypair: NewKeypair,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewKeypair {
    name: Name,
    public_key: Option<String>,
    #[serde(rename = "type")]
    kind: Option<KeyKind>,
    user_id: Option<String>,
}

async fn create(State(compute): State<Compute>, call: Call, Body(body): Body<Create>) -> Result<Response> {
    let NewKeypair { name: Name(name), public_key, kind, user_id } = body.keypair;
    let user = owner(&call, user_id.as_deref())?;
    call.accepts(KEYPAIR_TYPE, "type", &kind)?;
    let symbols = if call.has(NO_KEY_GENERATION) { "_- @." } else { "_- " };
    if !name.chars().all(|letter| letter.is_ascii_alphanumeric() || symbols.contains(letter)) {
        return Err(Error::invalid(format!(
            "A key pair's name may have only letters, digits and \"{symbols}\"."
        )));
    }
    let kind = kind.unwrap_or(KeyKind::Ssh);
    let (public_key, private_key) = match public_key {
        // Windows editors add a byte order mark, which sshd would not accept.
        Some(public_key) => (public_key.trim_start_matches('\u{feff}').to_owned(), None),
        None if call.has(NO_KEY_GENERATION) => {
            return Err(Error::invalid("'public_key' is a required property"));
        }
        None => generate(kind, user).await.map(|(public, private)| (public, Some(private)))?,
    };
    let fingerprint = fingerprint(kind, &public_key)?;
    let mut db = compute.db.write().await?;
    let count = credentials::count_keypairs(&mut db, user).await?;
    QUOTAS.check(&mut db, call.project().unwrap_or_default(), &[("key_pairs", count + 1)]).await?;
    let (id, number) = (KeypairId::random(), store::next_number::<Keypair>(&mut db).await?);
    let created_at = Timestamp::now();
    let keypair =
        Keypair { id, number, user_id: user.into(), name, kind, public_key, fingerprint, created_at };
    keypair.insert(&mut db).await.map_err(|error| match error {
        Error::Conflict(_) => Error::Conflict(format!("Key pair '{}' already exists.", keypair.name)),
        error => error,
    })?;
    db.commit().await?;
    let status = if call.has(KEYPAIR_TYPE) { StatusCode::CREATED } else { StatusCode::OK };
    wrap_as(status, "keypair", KeypairView { user_id: Some(user), private_key, ..brief(&call, &keypair) })
}

/// A public key and its private key.
async fn generate(kind: KeyKind, user: &str) -> Result<(String, String)> {
    if kind == KeyKind::X509 {
        return cert::self_signed(user).map(|made| (made.certificate, made.private_key));
    }
    let generate = || {
        let pair = RsaKeypair::random(&mut UnwrapErr(getrandom::SysRng), GENERATED_BITS)?;
        let key = PrivateKey::new(pair.into(), "Generated-by-Kodiak")?;
        Ok::<_, ssh_key::Error>((key.public_key().to_openssh()?, key.to_openssh(LineEnding::LF)?.to_string()))
    };
    tokio::task::spawn_blocking(generate).await.map_err(Error::internal)?.map_err(Error::internal)
}

/// The fingerprint that Nova shows. A key that cannot be parsed is refused.
fn fingerprint(kind: KeyKind, text: &str) -> Result<String> {
    // A private key that is pasted after the public one would otherwise be stored and given to guests.
    let text = Some(text.trim()).filter(|text| text.len() <= MAX_PUBLIC_KEY && !text.contains("PRIVATE KEY"));
    let digest = text.filter(|text| !text.contains('\0')).and_then(|text| match kind {
        KeyKind::Ssh => {
            let line: Vec<&str> = text.split_whitespace().take(2).collect();
            Some(Md5::digest(PublicKey::from_openssh(&line.join(" ")).ok()?.to_bytes().ok()?).to_vec())
        }
        KeyKind::X509 => {
            let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).ok()?;
            pem.parse_x509().ok().map(|_| Sha1::digest(&pem.contents).to_vec())
        }
    });
    let expected = match kind {
        KeyKind::Ssh => "an OpenSSH public key, such as the content of ~/.ssh/id_ed25519.pub",
        KeyKind::X509 => "a certificate in PEM",
    };
    let digest =
        digest.ok_or_else(|| Error::invalid(format!("Keypair data is invalid: expected {expected}.")))?;
    Ok(digest.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":"))
}
