//! Bucket policies that are chosen without writing JSON.
//!
//! Each choice is one statement. A statement that differs in more than its `Sid` is the user's own, and is kept.

use http::Method;
use serde_json::{Map, Value, json};

use super::access::read_policy;
use super::target;
use crate::api::Named;
use crate::api::Service::{Identity, Swift};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::s3;
use crate::ui::{Cell, Choice, Done, Field, Form, Input, quote};

#[derive(PartialEq)]
enum Preset {
    PublicRead,
    DenyDeletes,
    /// Read-only access for the project with this id.
    Reader(String),
}

impl Preset {
    fn statement(&self, bucket: &str) -> Value {
        let (bucket, objects) = (format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*"));
        match self {
            Preset::PublicRead => {
                json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": objects })
            }
            Preset::DenyDeletes => json!({
                "Effect": "Deny",
                "Principal": "*",
                "Action": ["s3:DeleteObject", "s3:DeleteObjectVersion"],
                "Resource": objects,
            }),
            Preset::Reader(project) => json!({
                "Effect": "Allow",
                "Principal": { "AWS": project },
                "Action": ["s3:GetBucketLocation", "s3:ListBucket", "s3:GetObject"],
                "Resource": [bucket, objects],
            }),
        }
    }

    fn of(statement: &Value, bucket: &str) -> Option<Preset> {
        let mut statement = statement.clone();
        statement.as_object_mut()?.remove("Sid");
        let project = statement["Principal"]["AWS"].as_str().filter(|id| is_project_id(id));
        let reader = project.map(|id| Preset::Reader(id.to_owned()));
        [Preset::PublicRead, Preset::DenyDeletes]
            .into_iter()
            .chain(reader)
            .find(|it| it.statement(bucket) == statement)
    }

    fn chosen(input: &Input) -> Result<Vec<Preset>> {
        let added = [input.text("project"), input.text("project_id")].into_iter().filter(|id| !id.is_empty());
        let switches = [("public", Preset::PublicRead), ("deny_deletes", Preset::DenyDeletes)];
        let mut presets: Vec<_> =
            switches.into_iter().filter(|(name, _)| input.is_checked(name)).map(|it| it.1).collect();
        for id in input.list("readers").into_iter().chain(added) {
            // A policy accepts a name too, but a mistyped one could later become a stranger's project.
            if !is_project_id(id) {
                return Err(Error::invalid(
                    t("{} is not a project ID, which has 32 hexadecimal digits.").with(id),
                ));
            }
            presets.push(Preset::Reader(id.to_ascii_lowercase()));
        }
        Ok(presets)
    }
}

fn is_project_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[derive(Clone)]
struct Policy {
    bucket: String,
    /// Every element but `Statement`.
    head: Map<String, Value>,
    statements: Vec<Value>,
}

impl Policy {
    fn parse(text: &str, bucket: &str) -> Result<Policy> {
        let text = if text.is_empty() { r#"{"Version": "2012-10-17"}"# } else { text };
        let mut head: Map<String, Value> = serde_json::from_str(text).map_err(Error::unexpected)?;
        let statements = match head.remove("Statement") {
            Some(Value::Array(statements)) => statements,
            single => Vec::from_iter(single),
        };
        Ok(Policy { bucket: bucket.to_owned(), head, statements })
    }

    fn presets(&self) -> Vec<Preset> {
        self.statements.iter().filter_map(|it| Preset::of(it, &self.bucket)).collect()
    }

    /// The text with exactly these presets, or `None` if no statement is left.
    fn with(mut self, presets: &[Preset]) -> Option<String> {
        self.statements
            .retain(|it| Preset::of(it, &self.bucket).is_none_or(|preset| presets.contains(&preset)));
        for preset in presets {
            if !self.presets().contains(preset) {
                self.statements.push(preset.statement(&self.bucket));
            }
        }
        if self.statements.is_empty() {
            return None;
        }
        self.head.insert("Statement".into(), self.statements.into());
        Some(Value::Object(self.head).to_string())
    }
}

/// The first page of the projects that the user can see. Any other is entered by its id.
async fn known_projects(cx: &Context) -> Vec<Named> {
    let path = if cx.session.is_admin { "/projects" } else { "/auth/projects" };
    let mut projects: Vec<Named> = cx.fetch(Identity.get(path), "projects").await.unwrap_or_default();
    projects.sort_by_key(|project| project.name.to_lowercase());
    projects
}

fn readers(presets: &[Preset], known: &[Named]) -> Vec<Choice> {
    let choice = |preset: &Preset| {
        let Preset::Reader(id) = preset else { return None };
        Some(known.iter().find(|it| it.id.0 == *id).map_or_else(|| Choice::new(id, id), Choice::from))
    };
    presets.iter().filter_map(choice).collect()
}

/// Describes the presets in a policy's text.
pub async fn facts(cx: &Context, text: &str) -> Vec<(Text, Cell)> {
    let bucket = cx.param("id");
    let presets = Policy::parse(text, bucket).map(|policy| policy.presets()).unwrap_or_default();
    let switches = [(Preset::PublicRead, t("Public read")), (Preset::DenyDeletes, t("Deny deletes"))];
    let mut facts: Vec<(Text, Cell)> = switches
        .into_iter()
        .filter(|(it, _)| presets.contains(it))
        .map(|(_, label)| (label, true.into()))
        .collect();
    if presets.iter().any(|it| matches!(it, Preset::Reader(_))) {
        let names = readers(&presets, &known_projects(cx).await).into_iter().map(|it| it.label).collect();
        let account = match cx.key() {
            Some(key) => key.holder.account.as_str(),
            None => cx.public_url(Swift).rsplit('/').next().unwrap_or_default(),
        };
        facts.push((t("Projects that can read"), Cell::List(names)));
        facts.push((t("Bucket name for other projects"), format!("{account}__{bucket}").into()));
    }
    facts
}

fn fields(cx: &Context, presets: &[Preset], known: &[Named]) -> Vec<Field> {
    let mut fields = vec![
        Field::check("public", t("Public read"), presets.contains(&Preset::PublicRead))
            .hint(t("Anyone can download an object by its URL. This does not allow listing the bucket.")),
        Field::check("deny_deletes", t("Deny deletes"), presets.contains(&Preset::DenyDeletes))
            .hint(t("This applies to you too. Lifecycle rules still run, and only versioning protects against overwrites.")),
    ];
    let readers = readers(presets, known);
    let ids: Vec<String> = readers.iter().map(|it| it.value.clone()).collect();
    if !readers.is_empty() {
        fields.push(Field::checks("readers", t("Projects that can read"), readers).value(ids.join("\n")));
    }
    if cx.key().is_some() {
        return fields;
    }
    let others: Vec<_> = known.iter().filter(|it| it.id != *cx.project()).map(Choice::from).collect();
    let by_id = Field::text("project_id", t("Read-only for the project with this ID"))
        .optional()
        .trimmed()
        .hint(t("Its members find the project ID on their Account page."));
    if others.is_empty() {
        fields.push(by_id);
    } else {
        fields.extend([
            Field::select("project", t("Read-only for another project"), others).optional(),
            by_id.advanced(),
        ]);
    }
    fields
}

pub async fn common_policies(cx: Context) -> Result<Form> {
    let target = target(&cx)?;
    let (text, known) = tokio::join!(read_policy(&cx, &target), known_projects(&cx));
    let policy = Policy::parse(&text?, cx.param("id"))?;
    let (shown, shown_target) = (policy.clone(), target.clone());
    let form = Form::edit(t("Common policies"), cx.param("id"))
        .note(t("These choices apply to S3 and Swift. The policy's other statements stay as they are."))
        .fields(fields(&cx, &policy.presets(), &known))
        .done(t("Saved the policy of {}"))
        .computed_command(move |input| match Preset::chosen(input).map(|presets| shown.with(&presets)) {
            Ok(Some(text)) => {
                format!("{} --policy {}", shown_target.command("put-bucket-policy"), quote(&text))
            }
            Ok(None) => shown_target.command("delete-bucket-policy"),
            Err(_) => String::new(),
        });
    Ok(form.run(async move |cx, input| {
        let call = match policy.with(&Preset::chosen(&input)?) {
            Some(text) => s3::with_body(target.call(Method::PUT), text),
            None => target.call(Method::DELETE),
        };
        cx.send(call.flag("policy")).await.map(|_| Done::default())
    }))
}
