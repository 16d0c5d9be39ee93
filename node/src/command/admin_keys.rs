//! `kodiak admin token`, `list` and `revoke`, and the node's side of `kodiak login` and `kodiak logout`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, value_parser};
use kodiak_auth::Secret;
use kodiak_proxy::s3::admin_api::{AdminKey, Invitation, Scope};
use kodiak_proxy::s3::limited_keys_of_other_access_keys;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::context::account;
use super::root_key::{Moment, parse_moment};
use super::{Command, Context, Effect, Needs, Outcome};
use crate::audit;
use crate::output::{complain, redirect, say};
use crate::placement::key_bytes;
use crate::profile::parse_name;
use crate::profile::pin::Pin;
use crate::profile::token::LoginToken;
use crate::text::{count, date, table};

const TOKEN: &str = "Examples:
  kodiak admin token laptop
  kodiak admin token monitoring --read-only --expires 90d
  kodiak admin token ci --apply
The token works once. Keep it secret until it has been used.";
const REVOKE: &str = "Example: kodiak admin revoke laptop
The key's running commands, its sessions, its OpenStack credential and the limited keys that it has created
end with it.";

/// Create an admin key, and print the token with which another computer logs in.
#[derive(Args, Debug)]
#[command(after_help = TOKEN)]
pub struct Token {
    /// The key's name in `kodiak admin list` and in the audit trail, such as its owner's.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Allow only commands that change nothing, and that show no secret and no object's content.
    #[arg(long, conflicts_with = "apply")]
    read_only: bool,
    /// Allow only `kodiak apply` and `kodiak export`, for one account. A file can give access to all of its buckets.
    #[arg(long)]
    apply: bool,
    /// The storage account of --apply, such as `AUTH_test`. Default: the root user's.
    #[arg(long, requires = "apply")]
    account: Option<String>,
    /// When the key stops working: a duration (90d, 12h), a date (at 00:00 UTC) or an RFC 3339 time. Default: never.
    #[arg(long, value_name = "WHEN", value_parser = parse_moment)]
    expires: Option<Moment>,
    /// Token lifetime in minutes, at most 10080 (one week).
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..=10_080))]
    minutes: u64,
}

impl Command for Token {
    const NAME: &'static str = "admin token";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        let nodes = addresses(context)?;
        ensure!(!nodes.is_empty(), "no node with the proxy role responds, so a login would reach none");
        let invitation = Invitation {
            name: self.name.clone(),
            scope: self.scope(),
            account: account(&settings, self.account.as_deref())?,
            expires: self.expires.map(|Moment(seconds)| seconds),
            lifetime: self.minutes * 60,
        };
        let resource = format!("{} {}", self.name, describe_scope(invitation.scope, &invitation.account));

        let invited = context.with_iam(async |iam| {
            super::user::require_account(iam, &invitation.account).await?;
            let key = iam.invite_admin(invitation).await?;
            Ok((iam.admin_secret(&key).await?, key))
        });
        let (secret_key, key) = audit::report(&settings, "CreateAdminKey", &resource, invited)?;
        let token = LoginToken {
            pin: Pin::of_cloud(&key_bytes(&settings)?)?,
            region: settings.proxy.s3.region.clone(),
            access_key: key.access_key,
            secret_key,
            nodes,
        };

        if settings.proxy.listen.ip().is_loopback() && settings.proxy.public_url.is_none() {
            let own_url = token.nodes.get(&settings.cluster.node).cloned();
            complain(format_args!(
                "Warning: this node listens only on {}. From another computer, forward that port, and give \
                 `kodiak login` its --address.",
                own_url.unwrap_or_else(|| settings.proxy.listen.to_string())
            ));
        }

        let valid_until = [key.invited_until, key.expires].into_iter().flatten().min();
        let deadline = match key.expires {
            Some(end) if valid_until == Some(end) => format!("before the key expires at {}", date(end)),
            _ => format!("within {}", count(self.minutes as usize, "minute")),
        };
        complain(format_args!("Run this on the other computer {deadline}:"));
        say!("kodiak login {}", token.text()?);
        Outcome::of(json!({ "token": token.text()?, "valid_until": valid_until.map(date) }))
    }
}

impl Token {
    fn scope(&self) -> Scope {
        match (self.read_only, self.apply) {
            (true, _) => Scope::ReadOnly,
            (_, true) => Scope::Apply,
            _ => Scope::Full,
        }
    }
}

/// The S3 URL of each node that has one.
fn addresses(context: &Context) -> Result<BTreeMap<String, String>> {
    let runner = context.runner()?;
    runner.runtime.block_on(runner.refresh_addresses());
    Ok(runner.known_addresses().into_iter().filter_map(|(node, url)| Some((node, url?))).collect())
}

fn describe_scope(scope: Scope, account: &str) -> String {
    match scope {
        Scope::Full => "full".into(),
        Scope::ReadOnly => "read-only".into(),
        Scope::Apply => format!("apply to {account}"),
    }
}

/// Returns the nodes that have not confirmed it.
fn sync_everywhere(context: &Context) -> Result<Vec<String>> {
    let runner = context.runner()?;
    Ok(runner.runtime.block_on(runner.sync_keys_everywhere()))
}

/// List the admin keys, with their last use.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak admin list")]
pub struct List {}

impl Command for List {
    const NAME: &'static str = "admin list";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let silent = sync_everywhere(context)?;
        let keys = context.with_iam(async |iam| iam.admin_keys().await)?.by_name;
        if !silent.is_empty() {
            complain(format_args!("Warning: recent uses on {} may be missing.", silent.join(", ")));
        }

        let now = context.runner()?.store()?.now();
        let row = |key: &AdminKey| {
            let time = |seconds: Option<u64>| seconds.map_or_else(|| "never".to_owned(), date);
            let scope = describe_scope(key.scope, &key.account);
            [key.name.clone(), scope, state(key, now).into(), time(key.expires), time(key.last_used)]
        };
        if keys.is_empty() {
            say!("No admin keys. Create one with `kodiak admin token NAME`.");
        } else {
            say!("{}", table(["NAME", "ACCESS", "STATE", "EXPIRES", "LAST USED"], keys.values().map(row)));
        }

        let entry = |key: &AdminKey| {
            json!({
                "name": key.name, "access_key": key.access_key, "scope": key.scope, "account": key.account,
                "state": state(key, now), "created": date(key.created), "expires": key.expires.map(date),
                "last_used": key.last_used.map(date),
            })
        };
        Outcome::of(Vec::from_iter(keys.values().map(entry)))
    }
}

fn state(key: &AdminKey, now: u64) -> &'static str {
    match key.invited_until {
        _ if [key.invited_until, key.expires].iter().flatten().any(|end| *end <= now) => "expired",
        Some(_) => "invited",
        None => "active",
    }
}

/// Revoke an admin key or an unused token, on every node.
#[derive(Args, Debug)]
#[command(after_help = REVOKE)]
pub struct Revoke {
    /// The key's name.
    name: String,
}

impl Command for Revoke {
    const NAME: &'static str = "admin revoke";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let revoked = context.with_iam(async |iam| iam.revoke_admin_key(&self.name).await);
        conclude_revocation(
            context,
            &audit::report(&context.settings()?, "RevokeAdminKey", &self.name, revoked)?,
        )
    }
}

/// Ends what outlasts a key's entry in the store, and says what could not be ended yet.
fn conclude_revocation(context: &Context, key: &AdminKey) -> Result<Outcome> {
    let silent = sync_everywhere(context)?;
    say!("Revoked the key {}.", key.name);
    if !silent.is_empty() {
        complain(format_args!(
            "Warning: no confirmation from {}. A node that is cut off from the others lets the key read the status \
             and the log until it is back.",
            silent.join(", ")
        ));
    }

    let store = context.runner()?.store()?;
    let counted = context.block_on(async {
        Ok(limited_keys_of_other_access_keys(&store, &key.account, &key.user(), &[]).await?)
    });
    if let Ok(ended @ 1..) = counted {
        say!("That ends {} which it has created. See `kodiak key list`.", count(ended, "limited key"));
    }

    let pending = context.with_iam(async |iam| iam.admin_keys().await)?.ended_users;
    let has_user = key.openstack_user.as_ref().is_some_and(|user| pending.contains(user));
    if has_user {
        complain(format_args!(
            "Error: the key is revoked, but its OpenStack credential could not be deleted yet. The nodes do that as \
             soon as the database works. See `kodiak status`"
        ));
    }
    let value =
        json!({ "revoked": key.name, "unconfirmed_nodes": silent, "openstack_user_remains": has_user });
    Outcome::with_code(has_user.into(), value)
}

/// The caller's admin key.
pub(super) fn own_key(context: &Context) -> Result<AdminKey> {
    let access_key = redirect::caller().and_then(|caller| caller.admin_key);
    let access_key = access_key.context("this request must be signed with an admin key")?;
    context.with_iam(async |iam| iam.admin_key(&access_key).await)
}

/// Exchange the key of a login token, which signs this request, for the real key.
#[derive(Args, Debug)]
pub struct Login {}

/// The result of [`Login`].
#[derive(Serialize, Deserialize)]
pub struct IssuedKey {
    pub name: String,
    /// In words, such as `read-only`.
    pub access: String,
    pub access_key: String,
    pub secret_key: Secret,
    pub expires: Option<String>,
}

impl Command for Login {
    const NAME: &'static str = "login";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::OwnKey
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        let invited = own_key(context)?;
        let accepted = context.with_iam(async |iam| {
            let key = iam.accept_invitation(&invited.access_key).await?;
            Ok((iam.admin_secret(&key).await?, key))
        });
        let (secret_key, key) = audit::report(&settings, "AcceptLoginToken", &invited.name, accepted)?;

        // Each node then knows the key when the store has no quorum.
        sync_everywhere(context)?;
        Outcome::of(IssuedKey {
            access: describe_scope(key.scope, &key.account),
            name: key.name,
            access_key: key.access_key,
            secret_key,
            expires: key.expires.map(date),
        })
    }
}

/// Revoke the admin key that signs this request.
#[derive(Args, Debug)]
pub struct Logout {}

impl Command for Logout {
    const NAME: &'static str = "logout";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::OwnKey
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let key = own_key(context)?;
        let revoked = context.with_iam(async |iam| iam.revoke_admin_access_key(&key.access_key).await);
        audit::report(&context.settings()?, "RevokeAdminKey", &key.name, revoked)?;
        conclude_revocation(context, &key)
    }
}
