//! Forms that change IAM users and roles, or start a session.

use super::Entity::{self, Role, User};
use super::client::{Client, Request, SESSION_POLICY, document};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::pages::access::{exports, s3_keys};
use crate::s3::Element;
use crate::ui::{Choice, Code, Done, Field, Form, Input, Reveal};

const READ_WRITE: &str = "arn:aws:iam::aws:policy/KodiakS3ReadWriteAccess";
const BUILT_IN: [(&str, Text); 3] = [
    ("arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess", t("Read only")),
    (READ_WRITE, t("Read and write")),
    ("arn:aws:iam::aws:policy/AmazonS3FullAccess", t("Full access, including bucket settings")),
];
const NO_POLICY: &str = "none";
const OWN_ROLE: &str = "arn:aws:iam:::role/self";
/// In seconds.
const DURATIONS: [(&str, Text); 3] =
    [("900", t("15 minutes")), ("3600", t("1 hour")), ("43200", t("12 hours"))];
const DENY_ALL_NAME: &str = "being-deleted";
const DENY_ALL: &str = r#"{"Statement":{"Effect":"Deny","Action":"*","Resource":"*"}}"#;
const EXAMPLE: &str = r#"{
  "Version": "2012-10-17",
  "Statement": [{
    "Effect": "Allow",
    "Action": ["s3:ListBucket", "s3:GetObject"],
    "Resource": [
      "arn:aws:s3:::BUCKET",
      "arn:aws:s3:::BUCKET/*"
    ]
  }]
}"#;
const TRUST: &str = r#"{
  "Version": "2012-10-17",
  "Statement": [{
    "Effect": "Allow",
    "Principal": {"AWS": "arn:aws:iam::NUMBER:root"},
    "Action": "sts:AssumeRole"
  }]
}"#;

/// Makes the form show the requests of `plan` as commands, send them in order, and reveal a key that one returns.
fn planned(
    cx: Context,
    form: Form,
    plan: impl Fn(&Context, &Input) -> Vec<Request> + Clone + Send + 'static,
) -> Form {
    let shown = plan.clone();
    let command = move |input: &Input| {
        shown(&cx, input).iter().map(|request| request.command(&cx)).collect::<Vec<_>>().join(" &&\n")
    };
    form.computed_command(command).run(move |cx, input| perform(plan(&cx, &input), cx))
}

async fn perform(requests: Vec<Request>, cx: Context) -> Result<Done> {
    let (client, mut done, mut completed) = (Client::new(&cx).await?, Done::default(), Vec::new());
    for request in requests {
        let action = request.action.clone();
        let result = client.send(request).await.map_err(|error| after_steps(error, &completed))?;
        if let Some(key) = result.find("AccessKey").or(result.find("Credentials")) {
            done = reveal(&cx, key).into();
        }
        completed.push(action);
    }
    Ok(done)
}

fn after_steps(mut error: Error, completed: &[String]) -> Error {
    if !completed.is_empty() {
        error.message = format!(
            "{} {}",
            error.message,
            t("These steps had already succeeded: {}").with(completed.join(", "))
        );
    }
    error
}

fn reveal(cx: &Context, key: &Element) -> Reveal {
    let (access, secret) = (key.get("AccessKeyId"), key.get("SecretAccessKey"));
    let shell = s3_keys::shell(cx, access, secret);
    let (title, values) = match key.get("SessionToken") {
        "" => (
            t("S3 key"),
            vec![
                Code::new(t("Access key"), access),
                Code::new(t("Secret key"), secret),
                Code::new(t("Shell"), shell),
            ],
        ),
        token => {
            let shell = shell + &exports(&[("AWS_SESSION_TOKEN", token)]);
            (
                t("Temporary credentials"),
                vec![Code::new(t("Shell"), shell), Code::new(t("Expires"), key.get("Expiration"))],
            )
        }
    };
    let note = t(
        "Copy the secret now. It is not shown again. If the application asks, choose path-style addressing.",
    );
    Reveal { title, note, values }
}

fn permissions(other: Option<Choice>) -> Field {
    let choices = BUILT_IN.into_iter().map(|(arn, label)| Choice::new(arn, label)).chain(other);
    Field::select("policy", t("Permissions"), choices)
        .value(READ_WRITE)
        .hint(t("They apply to all buckets of the project."))
}

fn name() -> Field {
    Field::name().trimmed().hint(t("Letters, digits and _+=,.@-"))
}

fn create(cx: Context, entity: Entity, trust: Option<Field>) -> Form {
    let form = Form::new(entity.either(t("Create IAM user"), t("Create IAM role")))
        .fields([name(), permissions(Some(Choice::new(NO_POLICY, t("None: add a policy later"))))])
        .fields(trust);
    planned(cx, form, move |_, input| {
        let (request, policy) = (|action| entity.request(action, input.text("name")), input.text("policy"));
        let mut requests = vec![request("Create*").with("AssumeRolePolicyDocument", input.text("trust"))];
        requests.extend((policy != NO_POLICY).then(|| request("Attach*Policy").with("PolicyArn", policy)));
        requests.extend((entity == User).then(|| request("CreateAccessKey")));
        requests
    })
}

pub async fn create_user(cx: Context) -> Result<Form> {
    Ok(create(cx, User, None)
        .note(t("The user gets an access key, which keeps working if you leave the project.")))
}

fn trust_field(policy: String) -> Field {
    Field::document("trust", t("Trust policy"), String::new()).value(policy)
}

pub async fn create_role(cx: Context) -> Result<Form> {
    let caller = Client::new(&cx).await?.send(Request::sts("GetCallerIdentity")).await?;
    let trust = trust_field(TRUST.replace("NUMBER", caller.get("Account"))).advanced();
    Ok(create(cx, Role, Some(trust)).note(t("Members of the project can assume the role. To trust others, edit the trust policy under More options.")))
}

pub async fn edit_trust(cx: Context) -> Result<Form> {
    let role = Client::new(&cx).await?.send(Role.request("GetRole", cx.param("id"))).await?;
    let form = Form::edit(t("Edit trust policy"), cx.param("id"))
        .note(t("Sessions that have already started continue until they expire."))
        .field(trust_field(document(&role, "Role/AssumeRolePolicyDocument")));
    Ok(planned(cx, form, |cx, input| {
        vec![
            Role.request("UpdateAssumeRolePolicy", cx.param("id"))
                .with("PolicyDocument", input.text("trust")),
        ]
    }))
}

pub async fn delete(cx: Context) -> Result<Form> {
    let (entity, name) = (Entity::of(&cx)?, cx.param("id"));
    let mut dependents = entity.dependents(&Client::new(&cx).await?, name).await?;
    let mut requests = Vec::new();
    // Removing a policy with a Deny must not widen access. A user loses its keys first, and a role is denied everything.
    if entity == Role && dependents.attached.len() + dependents.inline.len() > 1 {
        requests.push(
            Role.request("PutRolePolicy", name)
                .with("PolicyName", DENY_ALL_NAME)
                .with("PolicyDocument", DENY_ALL),
        );
        dependents.inline.retain(|policy| !policy.text.eq_ignore_ascii_case(DENY_ALL_NAME));
        dependents.inline.push(Element { text: DENY_ALL_NAME.to_owned(), ..Element::default() });
    }
    for (members, action, field) in [
        (dependents.keys, "DeleteAccessKey", "AccessKeyId"),
        (dependents.groups, "RemoveUserFromGroup", "GroupName"),
        (dependents.attached, "Detach*Policy", "PolicyArn"),
        (dependents.inline, "Delete*Policy", "PolicyName"),
    ] {
        let remove = |member: &Element| {
            entity.request(action, name).with(field, &member.find(field).unwrap_or(member).text)
        };
        requests.extend(members.iter().map(remove));
    }
    requests.push(entity.request("Delete*", name));
    let form = Form::delete(name)
        .warning(t("Its credentials stop working immediately, and its inline policies are deleted. This cannot be undone."))
        .then(entity.href(""));
    Ok(planned(cx, form, move |_, _| requests.clone()))
}

fn on_key(cx: &Context, action: &str) -> Request {
    User.request(action, cx.param("id")).with("AccessKeyId", cx.param("item"))
}

fn set_status(cx: &Context, status: &str) -> Request {
    on_key(cx, "UpdateAccessKey").with("Status", status)
}

pub async fn create_key(cx: Context) -> Result<Form> {
    let form = Form::about(t("Create access key"), cx.param("id"));
    Ok(planned(cx, form, |cx, _| vec![User.request("CreateAccessKey", cx.param("id"))]))
}

pub async fn rotate_key(cx: Context) -> Result<Form> {
    let form = Form::about(t("Rotate"), cx.param("item"))
        .note(t("This creates a new key. Give it to the application, then delete the old one. A user can have two keys."))
        .field(Field::check("deactivate", t("Deactivate the old key now"), false));
    Ok(planned(cx, form, |cx, input| {
        let mut requests = vec![User.request("CreateAccessKey", cx.param("id"))];
        requests.extend(input.is_checked("deactivate").then(|| set_status(cx, "Inactive")));
        requests
    }))
}

pub async fn activate_key(cx: Context) -> Result<Form> {
    let form = Form::about(t("Activate"), cx.param("item"));
    Ok(planned(cx, form, |cx, _| vec![set_status(cx, "Active")]))
}

pub async fn deactivate_key(cx: Context) -> Result<Form> {
    let form = Form::about(t("Deactivate"), cx.param("item"))
        .warning(t("The key and its sessions stop working until you activate it again."));
    Ok(planned(cx, form, |cx, _| vec![set_status(cx, "Inactive")]))
}

pub async fn delete_key(cx: Context) -> Result<Form> {
    let form = Form::delete(cx.param("item"))
        .warning(t("The key and its presigned URLs stop working immediately. This cannot be undone."));
    Ok(planned(cx, form, |cx, _| vec![on_key(cx, "DeleteAccessKey")]))
}

/// All roles or managed policies, by ARN.
async fn choices(cx: &Context, list: &str, name: &str) -> Result<Vec<Choice>> {
    let members = Client::new(cx).await?.list(Request::iam(format!("List{list}")), list).await?;
    Ok(members.iter().map(|member| Choice::new(member.get("Arn"), member.get(name))).collect())
}

pub async fn attach_policy(cx: Context) -> Result<Form> {
    let request = Entity::of(&cx)?.request("Attach*Policy", cx.param("id"));
    let policy = Field::select("policy", t("Managed policy"), choices(&cx, "Policies", "PolicyName").await?);
    let form = Form::about(t("Attach policy"), cx.param("id")).field(policy.value(BUILT_IN[0].0));
    Ok(planned(cx, form, move |_, input| vec![request.clone().with("PolicyArn", input.text("policy"))]))
}

pub async fn detach_policy(cx: Context) -> Result<Form> {
    let request =
        Entity::of(&cx)?.request("Detach*Policy", cx.param("id")).with("PolicyArn", cx.param("item"));
    let form = Form::about(t("Detach"), cx.param("item").rsplit('/').next().unwrap_or_default());
    Ok(planned(cx, form, move |_, _| vec![request.clone()]))
}

fn on_inline(cx: &Context, action: &str) -> Result<Request> {
    Ok(Entity::of(cx)?.request(action, cx.param("id")).with("PolicyName", cx.param("item")))
}

/// The policy's name is either the parameter `item` or a field of the form.
fn put_inline(cx: Context, form: Form, policy: &str) -> Result<Form> {
    let request = on_inline(&cx, "Put*Policy")?;
    let form = form.field(Field::document("policy", t("Policy"), EXAMPLE.to_owned()).value(policy));
    Ok(planned(cx, form, move |_, input| {
        vec![
            request
                .clone()
                .with("PolicyName", input.text("name"))
                .with("PolicyDocument", input.text("policy")),
        ]
    }))
}

pub async fn add_policy(cx: Context) -> Result<Form> {
    let form = Form::edit(t("Add inline policy"), cx.param("id"))
        .note(t("It replaces an inline policy of the same name."))
        .field(name());
    put_inline(cx, form, EXAMPLE)
}

pub async fn edit_policy(cx: Context) -> Result<Form> {
    let stored = Client::new(&cx).await?.send(on_inline(&cx, "Get*Policy")?).await?;
    let form = Form::edit(t("Edit"), cx.param("item"));
    put_inline(cx, form, &document(&stored, "PolicyDocument"))
}

pub async fn delete_policy(cx: Context) -> Result<Form> {
    let (request, form) = (on_inline(&cx, "Delete*Policy")?, Form::delete(cx.param("item")));
    Ok(planned(cx, form, move |_, _| vec![request.clone()]))
}

pub async fn create_session(cx: Context) -> Result<Form> {
    let mut roles = vec![Choice::new(OWN_ROLE, t("None: act as yourself"))];
    roles.extend(choices(&cx, "Roles", "RoleName").await?);
    let durations = DURATIONS.map(|(seconds, label)| Choice::new(seconds, label));
    let form = Form::new(t("Get temporary credentials")).fields([
        Field::select("role", t("IAM role"), roles).value(cx.param("item")),
        permissions(None).shown_if("role", OWN_ROLE),
        Field::select("seconds", t("Expires in"), durations).value(DURATIONS[1].0),
    ]);
    Ok(planned(cx, form, |cx, input| {
        // A user's name can have characters that a session's name cannot.
        let request = Request::sts("AssumeRole")
            .with("RoleArn", input.text("role"))
            .with("RoleSessionName", if cx.key().is_some() { "dashboard" } else { &cx.session.user.id.0 });
        vec![
            request.with("DurationSeconds", input.text("seconds")).with(SESSION_POLICY, input.text("policy")),
        ]
    }))
}
