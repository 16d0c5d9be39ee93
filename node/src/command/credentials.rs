//! What a caller needs for the cloud's S3 and OpenStack APIs.

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kodiak_auth::Secret;
use kodiak_identity::OperatorUser;
use kodiak_proxy::s3::admin_api::Scope;
use kodiak_service::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::admin_keys::own_key;
use super::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::config::endpoints::{Endpoints, IDENTITY_URL};
use crate::output::{redirect, with_causes};
use crate::profile::openstack_id;

/// Get the cloud's URLs, its certificate authority, and the caller's OpenStack credential.
#[derive(Args, Debug)]
pub struct Credentials {}

/// The result of [`Credentials`].
#[derive(Serialize, Deserialize)]
pub struct Access {
    pub s3_url: Option<String>,
    /// In PEM, unless the cloud uses plain HTTP or a public authority.
    pub ca_certificate: Option<String>,
    pub openstack: Option<OpenStack>,
    /// Why `openstack` is missing.
    pub openstack_error: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct OpenStack {
    pub auth_url: String,
    #[serde(flatten)]
    pub proof: Proof,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    /// For an admin key. It ends with the key.
    ApplicationCredential { id: String, secret: Secret },
    /// For the node's own operator, as the user `admin`.
    Token { id: Secret, project_id: String },
}

impl Command for Credentials {
    const NAME: &'static str = "credentials";
    const NEEDS: Needs = Needs::Node;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::OwnKey
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let endpoints = context.runner()?.endpoints()?;
        let ca_certificate = endpoints.ca_file.as_deref().map(certificates_in).transpose()?;
        let openstack = openstack(context, &endpoints);
        let public_url = context.settings()?.proxy.public_url;
        Outcome::of(Access {
            s3_url: public_url.or(endpoints.s3.map(|s3| s3.url)),
            ca_certificate,
            openstack_error: openstack.as_ref().err().map(with_causes),
            openstack: openstack.ok(),
        })
    }
}

/// Leaves out anything else in the file, such as a private key.
fn certificates_in(file: &std::path::Path) -> Result<String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let text = kodiak_listener::read_pem(file)?;
    let bodies = text.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    Ok(bodies.map(|(body, _)| format!("{BEGIN}{body}{END}\n")).collect())
}

fn openstack(context: &Context, endpoints: &Endpoints) -> Result<OpenStack> {
    let runner = context.runner()?;
    let auth_url = endpoints.services.get(IDENTITY_URL).with_context(|| {
        format!("node {} does not serve the identity API. See `kodiak enable --help`", runner.node)
    })?;
    if let Some(problem) = &endpoints.control_plane {
        anyhow::bail!("the control plane of node {} is {problem}", runner.node);
    }
    let identity = runner.control_plane()?.identity.context("the identity service is not running")?;
    if !redirect::is_remote() {
        let (id, project_id) = context.block_on(async { Ok(identity.admin_token().await?) })?;
        return Ok(OpenStack { auth_url: auth_url.clone(), proof: Proof::Token { id, project_id } });
    }

    let key = own_key(context)?;
    ensure!(key.scope != Scope::Apply, "a key for `kodiak apply` has no access to OpenStack's APIs");
    let id = openstack_id(&key.access_key);
    if key.openstack_user.is_none() {
        context.with_iam(async |iam| iam.set_admin_openstack_user(&key.access_key, &id).await)?;
    }

    let secret = context.with_iam(async |iam| iam.admin_openstack_secret(&key).await)?;
    // A revoked key of the same name may still have its user.
    let mut user =
        OperatorUser::new(id.clone(), format!("admin-key-{}-{}", key.name, &id[..6]), secret.clone());
    user.is_read_only = key.scope == Scope::ReadOnly;
    user.expires_at = key.expires.map(|seconds| Timestamp(seconds as i64 * 1_000_000));
    context.block_on(async { Ok(identity.ensure_operator_user(&user).await?) })?;

    // A revocation may have looked for the user just before it was created.
    if let Err(error) = context.with_iam(async |iam| Ok(iam.admin_key(&key.access_key).await))?
        && error.status.is_client_error()
    {
        context.block_on(async { Ok(identity.delete_operator_user(&id).await?) })?;
        return Err(super::context::explain(error));
    }
    Ok(OpenStack { auth_url: auth_url.clone(), proof: Proof::ApplicationCredential { id, secret } })
}
