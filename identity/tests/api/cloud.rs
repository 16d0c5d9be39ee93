//! An identity service in this process, and somebody who asks it.

use axum::Router;
use axum::body::Body;
use futures_util::FutureExt;
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use kodiak_auth::Secret;
use kodiak_identity::{Bootstrap, CatalogEntry, Identity, PasswordSettings, Settings};
use kodiak_service::db::Database;
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};
use tower::ServiceExt;

pub const PASSWORD: &str = "correct horse";
const CHEAP: PasswordSettings = PasswordSettings { memory: 64, passes: 1, at_once: 0 };

/// A new cloud.
pub struct Cloud {
    pub identity: Identity,
    pub router: Router,
    pub db: Database,
    pub folder: tempfile::TempDir,
}

/// An answer.
#[derive(Debug)]
pub struct Answer {
    pub status: StatusCode,
    pub token: Option<String>,
    pub receipt: Option<String>,
    pub body: Value,
}

impl Cloud {
    pub async fn new(db: Database) -> Cloud {
        Cloud::with(db, Settings::default()).await
    }

    /// One that is set up in another way, but for passwords, which cost next to nothing.
    pub async fn with(db: Database, settings: Settings) -> Cloud {
        Cloud::with_passwords(db, Settings { passwords: CHEAP, ..settings }).await
    }

    /// One whose passwords cost what the settings say.
    pub async fn with_passwords(db: Database, settings: Settings) -> Cloud {
        let folder = tempfile::tempdir().unwrap();
        let identity = instance(&folder, db.clone(), settings).await;
        let wanted = Bootstrap {
            password: Some(Secret::new(PASSWORD)),
            region: "here".into(),
            catalog: vec![
                CatalogEntry { kind: "identity", name: "keystone", url: "http://k/v3".into() },
                CatalogEntry {
                    kind: "object-store",
                    name: "swift",
                    url: "http://s/v1/AUTH_$(project_id)s".into(),
                },
            ],
        };
        identity.bootstrap(&wanted).await.unwrap();
        assert!(identity.bootstrap(&wanted).await.unwrap().is_none(), "the second time changes nothing");
        Cloud { router: identity.router().unwrap(), identity, db, folder }
    }

    /// Another process over the same database.
    pub async fn another_instance(&self) -> Cloud {
        let identity =
            instance(&self.folder, self.db.clone(), Settings { passwords: CHEAP, ..Default::default() })
                .await;
        let folder = tempfile::tempdir().unwrap();
        Cloud { router: identity.router().unwrap(), identity, db: self.db.clone(), folder }
    }

    pub async fn ask(&self, method: Method, path: &str, token: &str, body: Value) -> Answer {
        self.ask_about(method, path, (token, ""), body).await
    }

    /// With a token, unless it is empty, about another one.
    pub async fn ask_about(
        &self,
        method: Method,
        path: &str,
        (token, subject): (&str, &str),
        body: Value,
    ) -> Answer {
        let headers = [("x-auth-token", token), ("x-subject-token", subject)];
        self.ask_with(method, path, &headers, body).await
    }

    /// With headers that are not empty.
    pub async fn ask_with(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Value,
    ) -> Answer {
        let mut request = Request::builder().method(method).uri(path).header("host", "cloud:5000");
        for (name, value) in headers.iter().filter(|(_, value)| !value.is_empty()) {
            request = request.header(*name, *value);
        }
        let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
        let response = self.router.clone().oneshot(request.body(body).unwrap()).await.unwrap();
        assert!(response.headers().contains_key("x-openstack-request-id"), "{path}");
        let header = |name| response.headers().get(name).map(|value| value.to_str().unwrap().to_owned());
        let (token, receipt) = (header("x-subject-token"), header("openstack-auth-receipt"));
        let status = response.status();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        // What is not JSON is a form.
        let text = || String::from_utf8(bytes.to_vec()).unwrap().into();
        let body = if bytes.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&bytes).unwrap_or_else(|_| text())
        };
        Answer { status, token, receipt, body }
    }

    pub async fn get(&self, path: &str, token: &str) -> Answer {
        self.ask(Method::GET, path, token, Value::Null).await
    }

    /// Logs in with a name of the default domain.
    pub async fn login(&self, name: &str, password: &str, scope: Value) -> Answer {
        let user = json!({ "name": name, "domain": { "id": "default" }, "password": password });
        let mut auth = json!({ "identity": { "methods": ["password"], "password": { "user": user } } });
        if !scope.is_null() {
            auth["scope"] = scope;
        }
        self.ask(Method::POST, "/v3/auth/tokens", "", json!({ "auth": auth })).await
    }

    /// The administrator's token for the system.
    pub async fn admin(&self) -> String {
        self.login("admin", PASSWORD, json!({ "system": { "all": true } })).await.token.unwrap()
    }

    /// Makes something; its id.
    pub async fn make(&self, token: &str, plural: &str, kind: &str, attributes: Value) -> String {
        let made = self.ask(Method::POST, &format!("/v3/{plural}"), token, json!({ kind: attributes })).await;
        assert_eq!(made.status, StatusCode::CREATED, "{:?}", made.body);
        made.body[kind]["id"].as_str().unwrap().to_owned()
    }

    /// Gives a role by its name, where `path` says to whom and where: `projects/P/users/U`. Its path.
    pub async fn grant(&self, token: &str, path: &str, role: &str) -> String {
        let roles = self.get(&format!("/v3/roles?name={role}"), token).await.body;
        let role = roles["roles"][0]["id"].as_str().unwrap();
        let path = format!("/v3/{path}/roles/{role}");
        let given = self.ask(Method::PUT, &path, token, Value::Null).await;
        assert_eq!(given.status, StatusCode::NO_CONTENT, "{:?}", given.body);
        path
    }
}

async fn instance(folder: &tempfile::TempDir, db: Database, settings: Settings) -> Identity {
    let settings = Settings { master_key: folder.path().join("identity.key"), ..settings };
    kodiak_identity::open(settings, db).await.unwrap()
}

/// Asserts that a repeated lookup completes without waiting for the database. It retries, because a lookup also
/// polls for revocations from time to time.
pub async fn assert_cached(lookup: impl AsyncFn()) {
    let is_cached = async || {
        lookup().await;
        lookup().now_or_never().is_some()
    };
    until(is_cached, |cached| *cached).await;
}

/// Runs a test on a new cloud over each database.
pub async fn on_each_cloud(test: impl AsyncFn(Cloud)) {
    on_each_database(async |db| test(Cloud::new(db).await).await).await;
}
