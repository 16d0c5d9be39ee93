//! SSH key pairs.

use serde::Deserialize;

use crate::api::Service::Nova;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, view};
use crate::ui::{Cell, Field, Form};

pub static KEYPAIRS: Kind = Kind {
    slug: "keypairs",
    title: t("Key pairs"),
    icon: "key",
    empty: t("Add your SSH public key to log in to the servers that you launch."),
    service: Nova,
    path: "/os-keypairs",
    many: "keypairs",
    view: view::<Listed>,
    create: &[action!(add, t("Add key pair"))],
    delete: Some("openstack keypair delete {id}"),
    ..Kind::BASE
};

/// Nova wraps each key pair, in lists too.
#[derive(Deserialize)]
pub struct Listed {
    keypair: KeyPair,
}

#[derive(Deserialize)]
struct KeyPair {
    name: String,
    fingerprint: String,
    public_key: String,
}

impl Listed {
    pub fn name(&self) -> &str {
        &self.keypair.name
    }
}

impl From<Listed> for View {
    fn from(Listed { keypair }: Listed) -> View {
        View::new(Named { id: Id(keypair.name.clone()), name: keypair.name })
            .column(t("Fingerprint"), Cell::code(&keypair.fingerprint))
            .copyable(t("Fingerprint"), keypair.fingerprint)
            .copyable(t("Public key"), keypair.public_key)
    }
}

async fn add(_: Context) -> Result<Form> {
    let key = Field::lines("public_key", t("Public key"))
        .hint(t("Paste ~/.ssh/id_ed25519.pub. To create it, run ssh-keygen."));
    Ok(Form::new(t("Add key pair"))
        .fields([Field::name(), key])
        .command("openstack keypair create --public-key {<public_key} {name}")
        .send(Nova.post("/os-keypairs"), "keypair"))
}
