//! The form in a dialog, and what happens when it is submitted.

use std::collections::BTreeMap;

use askama::Template;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::Value;

use super::{Code, Field, Html, Input, icon, scoped};
use crate::api::Call;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};

type Submit = Box<dyn FnOnce(Context, Input) -> BoxFuture<'static, Result<Done>> + Send>;
type Compute = Box<dyn FnOnce(&Input) -> String + Send>;

#[derive(Template)]
#[template(path = "form.html")]
pub struct Form {
    title: Text,
    /// The name of the resource that the form acts on.
    subject: String,
    note: Option<Text>,
    notices: Vec<Html>,
    button: Text,
    is_dangerous: bool,
    fields: Vec<Field>,
    content: Option<Html>,
    /// The equivalent command, as a template for `assets/command.js`.
    command: &'static str,
    /// Builds a command that a template cannot express. The script requests it whenever a field changes.
    compute: Option<Compute>,
    /// Values for the command that are not fields.
    bound: BTreeMap<&'static str, String>,
    redirect: Option<String>,
    /// The message after a success. `{}` stands for the subject.
    done: Option<Text>,
    submit: Option<Submit>,
}

/// Tells the script what to do after a form has succeeded.
#[derive(Default, Serialize)]
pub struct Done {
    pub message: String,
    pub redirect: Option<String>,
    /// Replaces the form in the dialog.
    pub dialog: Option<Html>,
    /// Where to send the form's file.
    pub upload: Option<String>,
    /// Work on many objects, which the script drives.
    pub job: Option<crate::pages::batch::Job>,
    /// Where the script requests the steps of a point-in-time restore.
    pub rewind: Option<String>,
}

/// A dialog with values that are shown once, such as a secret.
#[derive(Template)]
#[template(path = "reveal.html")]
pub struct Reveal {
    pub title: Text,
    pub note: Text,
    pub values: Vec<Code>,
}

impl From<Reveal> for Done {
    fn from(reveal: Reveal) -> Done {
        Done { dialog: Some(Html::of(&reveal)), ..Done::default() }
    }
}

impl Form {
    pub fn new(title: Text) -> Form {
        Form {
            title,
            subject: String::new(),
            note: None,
            notices: Vec::new(),
            button: title,
            is_dangerous: false,
            fields: Vec::new(),
            content: None,
            command: "",
            compute: None,
            bound: BTreeMap::new(),
            redirect: None,
            done: None,
            submit: None,
        }
    }

    pub fn about(title: Text, subject: &str) -> Form {
        Form { subject: subject.to_owned(), ..Form::new(title) }
    }

    pub fn edit(title: Text, subject: &str) -> Form {
        Form { button: t("Save"), ..Form::about(title, subject) }.done(t("Saved {}"))
    }

    pub fn delete(subject: &str) -> Form {
        Form::about(t("Delete"), subject).warning(t("This cannot be undone."))
    }

    pub fn note(self, note: Text) -> Form {
        Form { note: Some(note), ..self }
    }

    /// Shown above everything else.
    pub fn notices(self, notices: impl IntoIterator<Item = Option<Html>>) -> Form {
        Form { notices: notices.into_iter().flatten().collect(), ..self }
    }

    /// Marks the action as destructive.
    pub fn warning(self, note: Text) -> Form {
        Form { is_dangerous: true, ..self.note(note) }
    }

    pub fn field(self, field: Field) -> Form {
        self.fields([field])
    }

    pub fn fields(mut self, fields: impl IntoIterator<Item = Field>) -> Form {
        self.fields.extend(fields);
        self
    }

    /// Shows a component that has buttons of its own.
    pub fn content(self, component: &impl Template) -> Form {
        Form { content: Some(Html::of(component)), ..self }
    }

    /// See `assets/command.js` for the syntax.
    pub fn command(self, command: &'static str) -> Form {
        Form { command, ..self }
    }

    pub fn computed_command(self, compute: impl FnOnce(&Input) -> String + Send + 'static) -> Form {
        Form { compute: Some(Box::new(compute)), ..self }
    }

    /// The computed command for what the user has entered so far.
    pub fn preview(self, values: &[(String, String)]) -> Result<String> {
        Ok(self.compute.ok_or_else(Error::not_found)?(&Input::read_valid(&self.fields, values)))
    }

    pub fn bind(mut self, name: &'static str, value: &str) -> Form {
        self.bound.insert(name, value.to_owned());
        self
    }

    /// Makes the command address its resource by name.
    pub fn named(self, name: Option<String>) -> Form {
        match name {
            Some(name) if self.command.starts_with("openstack") => self.bind("id", &name),
            _ => self,
        }
    }

    pub fn done(self, message: Text) -> Form {
        Form { done: Some(message), ..self }
    }

    /// Goes to another page afterwards.
    pub fn then(self, href: impl Into<String>) -> Form {
        Form { redirect: Some(href.into()), ..self }
    }

    /// On submit, runs `submit`.
    pub fn run<F>(self, submit: impl FnOnce(Context, Input) -> F + Send + 'static) -> Form
    where
        F: Future<Output = Result<Done>> + Send + 'static,
    {
        Form { submit: Some(Box::new(|cx, input| Box::pin(submit(cx, input)))), ..self }
    }

    /// On submit, makes the call that `build` returns.
    pub fn request(self, build: impl FnOnce(Input) -> Call + Send + 'static) -> Form {
        Form { submit: Some(Box::new(|cx, input| Box::pin(perform(cx, build(input))))), ..self }
    }

    /// On submit, makes a call that needs no input.
    pub fn call(self, call: Call) -> Form {
        self.request(|_| call)
    }

    /// On submit, adds the fields to the member `key` of the call's body, and makes the call.
    pub fn send(self, mut call: Call, key: &'static str) -> Form {
        self.request(move |input| {
            let mut body = call.json.take().unwrap_or_default();
            let mut attributes = body[key].as_object().cloned().unwrap_or_default();
            attributes.extend(input.0);
            body[key] = Value::Object(attributes);
            call.json(body)
        })
    }

    pub async fn submit(self, cx: Context, values: &[(String, String)]) -> Result<Done> {
        let input = Input::read(&self.fields, values)?;
        let subject = if self.subject.is_empty() { input.text("name") } else { &self.subject };
        let message = match self.done {
            Some(message) => message.with(subject),
            None if subject.is_empty() => self.title.into(),
            None => format!("{} · {subject}", self.title),
        };
        let done = self.submit.ok_or_else(Error::not_found)?(cx, input).await?;
        let [redirect, upload] =
            [done.redirect.or(self.redirect), done.upload].map(|it| it.as_deref().map(scoped));
        Ok(Done { message, redirect, upload, ..done })
    }

    fn bound_json(&self) -> String {
        serde_json::to_string(&self.bound).unwrap_or_default()
    }

    fn has_advanced(&self) -> bool {
        self.fields.iter().any(|field| field.is_advanced)
    }
}

async fn perform(cx: Context, call: Call) -> Result<Done> {
    cx.send(call).await.map(|_| Done::default())
}

/// Quotes a word for a POSIX shell.
pub fn quote(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:@".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn a_shell_reads_a_quoted_word_back_unchanged() {
        for word in ["plain", "", "a b", "it's", "$(id) `id` \\ \"x\"\n*"] {
            let output =
                std::process::Command::new("sh").arg("-c").arg(format!("printf %s {}", quote(word))).output();
            assert_eq!(output.unwrap().stdout, word.as_bytes());
        }
    }
}
