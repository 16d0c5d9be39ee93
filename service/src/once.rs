//! `Idempotency-Key`: a request that is sent again, because its answer was lost, gets its first answer and makes nothing.
//!
//! A route opts in by taking [`Idempotent`] in the place of [`crate::body::Body`], and by making what it makes in
//! [`Once::run`]: the answer is kept in the same transaction.
//!
//! Answers hold passwords at times, so each is sealed with its own key, which the database does not know.

use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequest, FromRequestParts, Request};
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use http::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::body::{parse, receive};
use crate::clock::Timestamp;
use crate::context::{Context, Scope};
use crate::db::{Database, Work, Write, execute, row};
use crate::error::{Error, Result};
use crate::values;

/// The header with the key.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
const LONGEST: usize = 255;
/// How long a first answer is kept.
const KEPT: Duration = Duration::from_secs(24 * 3600);
const NONCE: usize = 24;
/// Of the derivations: never changed, and never used for anything else.
const ID: &str = "kodiak 2026-12-17 idempotency id v1";
const SEAL: &str = "kodiak 2026-12-17 idempotency seal v1";

/// A body of JSON, and whether its request may come again.
pub struct Idempotent<T> {
    /// What was sent.
    pub body: T,
    /// Where it is done.
    pub once: Once,
}

/// Does what was asked for once, if the client gave a key.
pub struct Once(Option<Asked>);

/// What is answered.
pub type Answer = (StatusCode, Json<Value>);

/// A request with a key.
struct Asked {
    /// Of the asker's key, of which nothing can be learned from it.
    id: String,
    seal: XChaCha20Poly1305,
    /// Method, path and body: the seal opens for the same request only.
    request: [u8; 32],
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Idempotent<T> {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Idempotent<T>> {
        let (mut parts, body) = request.into_parts();
        let Some(key) = parts.headers.get(IDEMPOTENCY_KEY).cloned() else {
            let bytes = receive(Request::from_parts(parts, body), state).await?;
            return Ok(Idempotent { body: parse(&bytes)?, once: Once(None) });
        };
        if key.is_empty() || key.len() > LONGEST {
            return Err(Error::invalid(format!("Idempotency-Key must be 1 to {LONGEST} characters long.")));
        }
        let context = Context::from_request_parts(&mut parts, state).await?;
        let mut sent = blake3::Hasher::new();
        for part in [parts.method.as_str(), parts.uri.path()] {
            sent.update(part.as_bytes()).update(&[0]);
        }
        let bytes = receive(Request::from_parts(parts, body), state).await?;
        let request = *sent.update(&bytes).finalize().as_bytes();
        let once = Once(Some(Asked::new(&context, key.as_bytes(), request)));
        Ok(Idempotent { body: parse(&bytes)?, once })
    }
}

impl Once {
    /// Makes something, in a transaction as [`Database::group`]'s; or gives the answer that the same request had before.
    pub async fn run<D>(self, db: &Database, data: D, work: Work<D, Answer>) -> Result<Answer>
    where
        D: Send + Sync + 'static,
    {
        let Some(asked) = self.0 else { return db.group(data, work).await };
        let done = db.group((asked, data, work), |(asked, data, work), db| {
            Box::pin(async move {
                if let Some(answer) = asked.before(db).await? {
                    return Ok(answer);
                }
                let answer = work(data, db).await?;
                asked.keep(db, &answer).await?;
                Ok(answer)
            })
        });
        done.await
    }
}

impl Asked {
    fn new(context: &Context, key: &[u8], request: [u8; 32]) -> Asked {
        let asker = context.asker();
        let scope = match &asker.scope {
            Scope::Project { project, .. } => project.id.as_str(),
            Scope::Domain(domain) => domain.id.as_str(),
            Scope::System => "system",
            Scope::Unscoped => "",
        };
        // Ids have no zeros.
        let whole = [asker.user.id.as_bytes(), scope.as_bytes(), key].join(&0);
        let seal = XChaCha20Poly1305::new(&Key::from(blake3::derive_key(SEAL, &whole)));
        Asked { id: hex::encode(blake3::derive_key(ID, &whole)), seal, request }
    }

    async fn before(&self, db: &mut Write) -> Result<Option<Answer>> {
        let sql = "SELECT answer FROM answers WHERE id = $1 AND made >= $2";
        let row = row(db, sql, values![self.id, Timestamp::now().before(KEPT)]).await?;
        row.map(|row| self.open(&row.get::<String>("answer")?)).transpose()
    }

    async fn keep(&self, db: &mut Write, answer: &Answer) -> Result<()> {
        let now = Timestamp::now();
        execute(db, "DELETE FROM answers WHERE made < $1", values![now.before(KEPT)]).await?;
        let sql = "INSERT INTO answers (id, answer, made) VALUES ($1, $2, $3)";
        execute(db, sql, values![self.id, self.close(answer)?, now]).await?;
        Ok(())
    }

    fn close(&self, (status, Json(body)): &Answer) -> Result<String> {
        let nonce: [u8; NONCE] = rand::random();
        let text = serde_json::to_vec(&(status.as_u16(), body)).map_err(Error::internal)?;
        let payload = Payload { msg: &text, aad: &self.request };
        let sealed = self.seal.encrypt(&XNonce::from(nonce), payload);
        let sealed =
            sealed.map_err(|_| Error::internal("failed to encrypt the response for idempotent replay"))?;
        Ok(hex::encode([nonce.as_slice(), &sealed].concat()))
    }

    fn open(&self, sealed: &str) -> Result<Answer> {
        let sealed = hex::decode(sealed).map_err(Error::internal)?;
        let (nonce, sealed) = sealed
            .split_first_chunk::<NONCE>()
            .ok_or_else(|| Error::internal("stored response is truncated"))?;
        let payload = Payload { msg: sealed, aad: &self.request };
        let text = self.seal.decrypt(&XNonce::from(*nonce), payload).map_err(|_| Error::KeyReused)?;
        let (status, body): (u16, Value) = serde_json::from_slice(&text).map_err(Error::internal)?;
        Ok((StatusCode::from_u16(status).map_err(Error::internal)?, Json(body)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use axum::body::{Body, to_bytes};
    use axum::extract::State;
    use futures_util::future::join_all;
    use serde_json::json;
    use tower::ServiceExt;

    use super::*;
    use crate::context::{AccessKey, Asker, Gate, Named, Owned, Token, Verifier};
    use crate::policy::Policy;
    use crate::routes::Routes;
    use crate::testing::on_each_database;

    /// A token is a user's id.
    struct Believing;

    #[async_trait::async_trait]
    impl Verifier for Believing {
        async fn verify(&self, token: &str) -> Result<Token> {
            let user = Owned { id: token.into(), name: token.into(), domain: Named::default() };
            let asker = Asker {
                user,
                scope: Scope::System,
                roles: vec![],
                password_expires_at: None,
                delegation: None,
            };
            let (issued_at, expires_at) = (Timestamp::now(), Timestamp::now());
            Ok(Token { asker: Arc::new(asker), methods: vec![], issued_at, expires_at, audit_ids: vec![] })
        }

        async fn access_key(&self, _: &str) -> Result<AccessKey> {
            Err(Error::Unauthenticated)
        }
    }

    async fn make(State(db): State<Database>, sent: Idempotent<Value>) -> Result<Answer> {
        let made = sent.once.run(&db, sent.body, |thing, db| {
            Box::pin(async move {
                if thing["name"] == "bad" {
                    return Err(Error::Conflict("no".into()));
                }
                execute(db, "INSERT INTO things (name) VALUES ($1)", values![thing.to_string()]).await?;
                let secret: u64 = rand::random();
                Ok((StatusCode::ACCEPTED, Json(json!({ "thing": thing, "secret": secret }))))
            })
        });
        made.await
    }

    async fn ask(router: &axum::Router, user: &str, key: Option<&str>, name: &str) -> (u16, String) {
        let mut request = Request::post("/things").header("x-auth-token", user);
        if let Some(key) = key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        let request = request.body(Body::from(json!({ "name": name }).to_string())).unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), 1000).await.unwrap();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn a_request_that_comes_again_gets_its_first_answer() {
        on_each_database(async |database| {
            let mut db = database.write().await.unwrap();
            execute(&mut db, "CREATE TABLE things (name TEXT)", values![]).await.unwrap();
            db.commit().await.unwrap();
            let policy = Policy::new("make = \"@\"", &BTreeMap::new()).unwrap();
            let gate = Gate { service: "test", verifier: Arc::new(Believing), policy: Arc::new(policy) };
            let router = Routes::new().post("/things", "make", make).into_router(database.clone(), gate);
            let answers = join_all((0..10).map(|_| ask(&router, "a", Some("k"), "x"))).await;
            assert_eq!(answers[0].0, 202, "{answers:?}");
            assert!(answers.iter().all(|answer| *answer == answers[0]), "{answers:?}");
            // Others have keys of their own, and without one each request makes something.
            assert_ne!(ask(&router, "b", Some("k"), "x").await, answers[0]);
            assert_ne!(ask(&router, "a", None, "x").await, ask(&router, "a", None, "x").await);
            assert_eq!(ask(&router, "a", Some("k"), "y").await.0, 422);
            assert_eq!(ask(&router, "a", Some(""), "x").await.0, 400);
            // What failed can be tried again with the same key.
            assert_eq!(ask(&router, "a", Some("l"), "bad").await.0, 409);
            assert_eq!(ask(&router, "a", Some("l"), "good").await.0, 202);
            let sql = "SELECT COUNT(*) AS things FROM things";
            let count = row(&mut database.read().await.unwrap(), sql, values![]).await.unwrap().unwrap();
            assert_eq!(count.get::<i64>("things").unwrap(), 5);
        })
        .await;
    }
}
