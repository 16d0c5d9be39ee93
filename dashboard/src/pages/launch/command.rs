//! The `kodiak launch` command that is equivalent to the form.

use kodiak_launch::Key;

use super::{NEW, Options, key};
use crate::context::Context;
use crate::ui::{Input, quote};

/// The project of the credentials that a node keeps for itself.
const NODE_PROJECT: &str = "admin";

/// The start of a command that acts in the page's project.
pub fn kodiak(cx: &Context, command: &str) -> String {
    match cx.session.project.name.as_str() {
        NODE_PROJECT => format!("kodiak {command}"),
        project => format!("kodiak {command}{}", option("project", project)),
    }
}

fn option(name: &str, value: &str) -> String {
    format!(" --{name}{}{}", if value.starts_with('-') { '=' } else { ' ' }, quote(value))
}

fn file_option(name: &str, content: &str) -> String {
    format!(" --{name} <(printf %s {})", quote(content))
}

/// The name that belongs to `id`, unless it is ambiguous.
fn name_of<'a, T>(id: &'a str, all: &'a [T], identify: fn(&T) -> [&str; 2]) -> &'a str {
    let all = all.iter().map(identify);
    let name = all.clone().find(|it| it[0] == id).map_or("", |it| it[1]);
    let namesakes = all.filter(|it| it[1] == name && it[0] != name).count();
    if name.is_empty() || namesakes > 1 { id } else { name }
}

pub(super) fn launch(mut command: String, options: &Options, input: &Input) -> String {
    if !input.text("flavorRef").is_empty() {
        command +=
            &option("flavor", name_of(input.text("flavorRef"), &options.flavors, |it| [&it.id, &it.name]));
    }
    for (name, unit) in [("cpus", ""), ("memory", "M"), ("disk", "G")] {
        command.extend(input.number(name).map(|number| option(name, &format!("{number}{unit}"))));
    }
    match key(input) {
        Some(Key::Pair(name)) => command += &option("key-name", &name),
        Some(Key::Public(text)) => command += &file_option("key", &text),
        _ => {}
    }
    command += &network_options(options, input);
    if input.is_checked("ha") {
        command += " --ha";
    }
    if matches!(input.text("root_disk"), "store" | "local") {
        command += &option("root-disk", input.text("root_disk"));
    }
    if input.is_checked("uefi") {
        command += " --uefi";
    }
    if input.number("count").is_some_and(|count| count > 1) {
        command += &option("count", &input.digits("count"));
    }
    if !input.text("user_data").is_empty() {
        command += &file_option("user-data", input.text("user_data"));
    }
    let image = if input.is_checked("from_volume") {
        command += " --boot-volume";
        name_of(input.text("volume"), &options.volumes, |it| [it.id.as_str(), it.label()])
    } else {
        name_of(input.text("imageRef"), &options.sources, |it| [&it.id, &it.name])
    };
    let name = Some(input.text("name")).filter(|name| !name.is_empty()).unwrap_or("NAME");
    let end_of_options = if image.starts_with('-') || name.starts_with('-') { " --" } else { "" };
    format!("{command}{end_of_options} {} {}", quote(image), quote(name))
}

fn network_options(options: &Options, input: &Input) -> String {
    let mut text = match input.text("network") {
        "" => return " --no-network".into(),
        id if id == NEW || !options.has_other_networks() => String::new(),
        id => option("network", name_of(id, &options.networks, |it| [&it.id, &it.name])),
    };
    let groups =
        input.list("groups").into_iter().map(|id| name_of(id, &options.groups, |it| [&it.id.0, &it.name]));
    if groups.clone().ne(["default"]) {
        text.extend(groups.map(|group| option("security-group", group)));
    }
    text + if input.is_checked("ssh") { "" } else { " --no-ssh" }
}
