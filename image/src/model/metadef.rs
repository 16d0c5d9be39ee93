//! Metadata definitions: what properties there are, for whoever sets them.

use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, record, words};
use serde_json::{Map, Value};

/// Characters of names.
const LONGEST: usize = 80;
/// Types of properties.
const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

words! {
    /// Who sees a namespace.
    pub enum Scope {
        /// Everybody.
        Public = "public",
        /// Its project.
        Private = "private",
    }
}

words! {
    /// What a namespace holds.
    pub enum Kind {
        /// Properties that belong together.
        Object = "objects",
        /// A property.
        Property = "properties",
        /// A word.
        Tag = "tags",
        /// Something that the properties are for.
        ResourceType = "resource_type_associations",
    }
}

record! {
    /// Definitions that belong together.
    #[derive(Clone, Debug)]
    pub struct Namespace in "metadef_namespaces" {
        pub id: String,
        pub namespace: String,
        pub display_name: Option<String>,
        pub description: Option<String>,
        pub visibility: Scope,
        /// Whether it cannot be deleted.
        pub protected: bool,
        /// A project.
        pub owner: Option<String>,
        pub created_at: Timestamp,
        pub updated_at: Timestamp,
    }
}

record! {
    /// A part of a namespace.
    #[derive(Clone, Debug)]
    pub struct Item in "metadef_items" {
        pub id: String,
        pub namespace_id: String,
        pub kind: Kind,
        pub name: String,
        /// What was sent, but for the name.
        pub body: Map<String, Value>,
        pub created_at: Timestamp,
        pub updated_at: Timestamp,
    }
}

impl Namespace {
    /// Refuses the deletion of a protected namespace, or of anything in it.
    pub fn check_unprotected(&self) -> Result<()> {
        if !self.protected {
            return Ok(());
        }
        let name = &self.namespace;
        Err(Error::Refused(format!(
            "Metadata definition namespace={name} is protected. Set 'protected' to false before deleting \
             it or its contents."
        )))
    }
}

fn wrong(what: &str, why: &str) -> Error {
    Error::invalid(format!("Provided object does not match schema '{what}': {why}."))
}

impl Kind {
    /// What one of them is called.
    pub fn single(self) -> &'static str {
        match self {
            Kind::Object => "object",
            Kind::Property => "property",
            Kind::Tag => "tag",
            Kind::ResourceType => "resource_type_association",
        }
    }

    /// Takes the name out of a body, and refuses one that makes no sense.
    pub fn read(self, mut body: Map<String, Value>) -> Result<(String, Map<String, Value>)> {
        let known: &[&str] = match self {
            Kind::Object => &["description", "required", "properties"],
            Kind::Property => &[],
            Kind::Tag => &[],
            Kind::ResourceType => &["prefix", "properties_target"],
        };
        // Clients send back what they were shown.
        ["created_at", "updated_at", "self", "schema"].into_iter().for_each(|name| drop(body.remove(name)));
        body.retain(|_, value| !value.is_null());
        let name = match body.remove("name") {
            Some(Value::String(name)) if (1..=LONGEST).contains(&name.chars().count()) => name,
            _ => return Err(wrong(self.single(), "'name' must be a string of 1 to 80 characters")),
        };
        if self == Kind::Property {
            property(&body)?;
        } else if let Some(unknown) = body.keys().find(|name| !known.contains(&name.as_str())) {
            return Err(wrong(self.single(), &format!("unknown field '{unknown}'")));
        }
        let properties = body.get("properties").map(|properties| properties.as_object());
        for (_, value) in properties.flatten().into_iter().flatten() {
            property(value.as_object().ok_or_else(|| wrong("property", "must be an object"))?)?;
        }
        Ok((name, body))
    }
}

fn property(body: &Map<String, Value>) -> Result<()> {
    let text = |name: &str| body.get(name).and_then(Value::as_str);
    if text("title").is_none() || !text("type").is_some_and(|kind| TYPES.contains(&kind)) {
        return Err(wrong("property", "a string 'title' and a valid 'type' are required"));
    }
    Ok(())
}

/// Refuses texts that are too long or none.
pub fn short(name: &str, value: Option<&Value>, longest: usize) -> Result<Option<String>> {
    match value {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) if text.chars().count() <= longest => Ok(Some(text.clone())),
        _ => Err(wrong("namespace", &format!("'{name}' must be a string of at most {longest} characters"))),
    }
}
