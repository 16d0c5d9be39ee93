//! `kodiak user`: IAM users with a key and policies, in one step each.

use anyhow::Result;
use clap::Args;
use kodiak_auth::Principal;
use kodiak_proxy::s3::admin_api::{Iam, S3Error, UserSummary};
use serde_json::json;

use super::context::account;
use super::{Command, Context, Effect, Needs, Outcome};
use crate::audit;
use crate::output::say;
use crate::text::table;

const ADD: &str = "Examples:
  kodiak user add app --policy readwrite
  kodiak user add backup --policy readonly --policy MyPolicy --json
`readonly` and `readwrite` cover the objects in all buckets of the account. `kodiak key create` makes a key for one bucket.
The secret is shown only once.";

#[derive(Args, Debug)]
struct Account {
    /// Storage account, such as `AUTH_test`. Default: the root user's.
    #[arg(long)]
    account: Option<String>,
}

impl Account {
    /// Changes one user, and records that in the audit trail.
    fn change<T>(
        &self,
        context: &Context,
        (action, user): (&str, &str),
        change: impl AsyncFnOnce(&Iam, &Principal) -> Result<T, S3Error>,
    ) -> Result<T> {
        let settings = context.settings()?;
        let owner =
            Principal { account: account(&settings, self.account.as_deref())?, ..Principal::default() };
        let changed = context.with_iam(async |iam| change(iam, &owner).await);
        audit::report(&settings, action, &format!("{}/{user}", owner.account), changed)
    }
}

/// Refuses an account that has no owner, such as a mistyped one.
pub(super) async fn require_account(iam: &Iam, account: &str) -> Result<(), S3Error> {
    match iam.is_active(account).await? {
        true => Ok(()),
        false => {
            Err(S3Error::invalid_argument(format!("No enabled user or project owns the account {account}.")))
        }
    }
}

/// Create a user with an access key and policies.
#[derive(Args, Debug)]
#[command(after_help = ADD)]
pub struct Add {
    /// The user's name: up to 64 letters, digits and `+=,.@_-`.
    name: String,
    /// `readonly`, `readwrite`, or the name of a managed policy. Repeatable.
    #[arg(long, value_name = "NAME", required = true)]
    policy: Vec<String>,
    #[command(flatten)]
    account: Account,
}

impl Command for Add {
    const NAME: &'static str = "user add";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let policies = Vec::from_iter(self.policy.iter().map(|name| match name.as_str() {
            "readonly" => "AmazonS3ReadOnlyAccess",
            "readwrite" => "KodiakS3ReadWriteAccess",
            name => name,
        }));
        let (access_key, secret) =
            self.account.change(context, ("CreateUser", &self.name), async |iam, owner| {
                require_account(iam, &owner.account).await?;
                iam.add_user(owner, &self.name, &policies).await
            })?;

        say!("Created the user {} with {}. The secret is not shown again.", self.name, policies.join(", "));
        say!("  export AWS_ACCESS_KEY_ID={access_key} AWS_SECRET_ACCESS_KEY={}", secret.expose());
        Outcome::of(
            json!({ "name": self.name, "policies": policies, "access_key": access_key, "secret_key": secret }),
        )
    }
}

/// List the account's users, with their keys, policies and groups.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak user list")]
pub struct List {
    #[command(flatten)]
    account: Account,
}

impl Command for List {
    const NAME: &'static str = "user list";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let account = account(&context.settings()?, self.account.account.as_deref())?;
        let users = context.with_iam(async |iam| {
            let users = iam.list_users(&account).await?;
            if users.is_empty() {
                require_account(iam, &account).await?;
            }
            Ok(users)
        })?;

        let list = |names: &[String]| if names.is_empty() { "-".to_owned() } else { names.join(",") };
        let row = |user: &UserSummary| {
            let state = if user.active_keys.is_empty() { "disabled" } else { "enabled" };
            [
                user.name.clone(),
                state.into(),
                list(&user.active_keys),
                list(&user.policies),
                list(&user.groups),
            ]
        };
        if users.is_empty() {
            say!("{account} has no users. Create one with `kodiak user add`.");
        } else {
            say!("{}", table(["NAME", "STATE", "ACTIVE KEYS", "POLICIES", "GROUPS"], users.iter().map(row)));
        }
        Outcome::of(users)
    }
}

/// Deactivate all access keys of a user, and end its sessions.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak user disable app")]
pub struct Disable {
    /// The user's name.
    name: String,
    #[command(flatten)]
    account: Account,
}

impl Command for Disable {
    const NAME: &'static str = "user disable";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let disable = async |iam: &Iam, owner: &Principal| iam.disable_user(owner, &self.name).await;
        self.account.change(context, ("DisableUser", &self.name), disable)?;
        say!("Disabled the user {} on every node.", self.name);
        Ok(Outcome::default())
    }
}

/// Activate the access key of a disabled user again.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak user enable app")]
pub struct Enable {
    /// The user's name.
    name: String,
    /// The access key to activate. A user with several keys needs it, because one of them may have leaked.
    #[arg(long, value_name = "ACCESS_KEY")]
    key: Option<String>,
    #[command(flatten)]
    account: Account,
}

impl Command for Enable {
    const NAME: &'static str = "user enable";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let enable = async |iam: &Iam, owner: &Principal| {
            iam.enable_user(owner, &self.name, self.key.as_deref()).await
        };
        let key = self.account.change(context, ("EnableUser", &self.name), enable)?;
        say!("Activated the key {key} of the user {}.", self.name);
        Ok(Outcome::default())
    }
}

/// Delete a user with its keys and inline policies. Its objects stay.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak user remove app")]
pub struct Remove {
    /// The user's name.
    name: String,
    #[command(flatten)]
    account: Account,
}

impl Command for Remove {
    const NAME: &'static str = "user remove";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let remove = async |iam: &Iam, owner: &Principal| iam.remove_user(owner, &self.name).await;
        self.account.change(context, ("DeleteUser", &self.name), remove)?;
        say!("Removed the user {}.", self.name);
        Ok(Outcome::default())
    }
}
