//! `kodiak identity rotate` and `kodiak admin reset-password`.

use anyhow::{Context as _, Result};
use clap::Args;
use kodiak_auth::Secret;
use kodiak_identity::Identity;
use serde_json::json;

use super::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::audit;
use crate::config::data::random_text;
use crate::config::endpoints::Login;
use crate::config::settings::Settings;
use crate::control_plane::identity;
use crate::output::{complain, say};

const ROTATE: &str = "Example: kodiak identity rotate --data /srv/kodiak
Users must log in again; passwords and access keys remain valid. A removed node also has the database
password: change it first, and update database.url in each kodiak.toml.";

async fn open(context: &Context, settings: &Settings) -> Result<Identity> {
    match &context.runner {
        Some(runner) => {
            runner.control_plane()?.identity.context("the configuration has no section [identity]")
        }
        None => identity::open(settings, context.database(settings).await?).await,
    }
}

/// Replace the token encryption keys, which immediately revokes all identity tokens on all nodes.
#[derive(Args, Debug)]
#[command(after_help = ROTATE)]
pub struct Rotate {}

impl Command for Rotate {
    const NAME: &'static str = "identity rotate";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        context.block_on(async {
            let ended = open(context, &settings).await?.end_all_tokens().await;
            audit::report(&settings, "RotateTokenKeys", "", ended).context("cannot rotate the keys")
        })?;
        say!("Revoked all tokens.");
        Ok(Outcome::default())
    }
}

/// Give the OpenStack user `admin` a new random password, and end its tokens.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak admin reset-password
The dashboard and `openstack` need this password. Kodiak's own commands do not.")]
pub struct ResetPassword {}

impl Command for ResetPassword {
    const NAME: &'static str = "admin reset-password";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        // The end satisfies a policy that asks for several kinds of characters.
        let password = random_text(32) + "-Kd7";
        context.block_on(async {
            let reset = open(context, &settings).await?.reset_admin_password(Secret::new(&password)).await;
            audit::report(&settings, "ResetAdminPassword", "admin", reset).context("cannot set the password")
        })?;
        say!("The user admin now has the password {password}");

        match Login::replace_password(&settings, context.folder(), &password) {
            Ok(true) => {
                say!("The files openrc and clouds.yaml of node {} have it too.", settings.cluster.node)
            }
            Ok(false) => {}
            Err(error) => complain(format_args!("Warning: {error:#}")),
        }
        say!("Update every other copy of openrc and clouds.yaml.");
        Outcome::of(json!({ "user": "admin", "password": password }))
    }
}
