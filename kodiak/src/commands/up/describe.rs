//! The addresses and client settings that `kodiak up` prints.

use std::path::Path;

use kodiak_node::config::endpoints::{Endpoints, FILE, IDENTITY_URL, shell_word};
use kodiak_node::control_plane::dashboard;
use kodiak_node::control_plane::descriptor::{Descriptor, SERVICES};

/// What a person pastes.
pub fn full(endpoints: &Endpoints) -> String {
    let Endpoints { identity, services, metrics, .. } = endpoints;
    let owner = endpoints.other_owner();
    let identity = match (identity, services.get(IDENTITY_URL)) {
        (Some(login), _) => login.describe(owner.is_none()) + "\n\n",
        (None, Some(url)) => format!("Identity  {url}\n\n"),
        (None, None) => String::new(),
    };
    let hint = |service: &Descriptor| Some((service.hint)(services.get(service.name)?, endpoints) + "\n\n");
    let first = hint(&dashboard::SERVICE).unwrap_or_default();
    let others = SERVICES.iter().filter(|service| service.name != dashboard::SERVICE.name);
    let hints: String = others.filter_map(|service| hint(service)).collect();
    let trust = endpoints.ca_file.as_deref().map(|file| describe_trust(&shell_word(file), owner.as_deref()));
    let (trust, ca_file) = trust.unzip();
    let trust = trust.unwrap_or_default();
    let store = describe_store(endpoints, ca_file.as_deref());
    let metrics = metrics.as_deref().unwrap_or("off");
    let warning = endpoints.warning().map(|text| format!("\n\n{text}")).unwrap_or_default();
    format!("{trust}{first}{store}{identity}{hints}Metrics  {metrics}{warning}")
}

/// The addresses, for output that may end up in a log.
pub fn without_secrets(endpoints: &Endpoints, folder: &Path) -> String {
    let mut urls = Vec::from_iter(endpoints.s3.iter().map(|s3| ("s3", &s3.url)));
    urls.extend(endpoints.swift.iter().map(|swift| ("swift", &swift.auth_url)));
    urls.extend(endpoints.services.iter().map(|(name, url)| (name.trim_end_matches("_url"), url)));
    urls.extend(endpoints.metrics.iter().map(|url| ("metrics", url)));
    let mut lines: Vec<String> = urls.into_iter().map(|(name, url)| format!("{name:10} {url}")).collect();
    lines.push(format!("\nThe credentials are in {}.", folder.join(FILE).display()));
    lines.extend(
        endpoints
            .ca_file
            .iter()
            .map(|file| format!("Clients must trust the certificate authority {}.", file.display())),
    );
    lines.extend(endpoints.control_plane.iter().map(|problem| format!("Warning: control plane {problem}")));
    lines.join("\n")
}

fn describe_store(endpoints: &Endpoints, ca_file: Option<&str>) -> String {
    let (Some(swift), Some(s3)) = (&endpoints.swift, &endpoints.s3) else { return String::new() };
    let (scheme, host) = s3.url.split_once("://").unwrap_or_default();
    let (s3cmd, rclone) = match ca_file {
        // rclone 1.60, which Debian 12 ships, fails if AWS_CA_BUNDLE is set.
        Some(file) => (format!("--ca-certs={file}"), format!("AWS_CA_BUNDLE= rclone --ca-cert {file}")),
        None => (if scheme == "https" { "--ssl" } else { "--no-ssl" }.to_owned(), "rclone".to_owned()),
    };
    format!(
            "Swift  {auth}
  export ST_AUTH={auth} ST_USER={user} ST_KEY={key}
  swift upload photos *.jpg && swift list photos

S3     {url}
  export AWS_ENDPOINT_URL={url} AWS_ACCESS_KEY_ID={access} AWS_SECRET_ACCESS_KEY={secret} AWS_DEFAULT_REGION={region}
  aws s3 mb s3://photos2 && aws s3 sync . s3://photos2
  s3cmd --host={host} --host-bucket={host} {s3cmd} --access_key={access} --secret_key={secret} ls
  {rclone} lsd \":s3,provider=Other,endpoint='{url}',access_key_id={access},secret_access_key={secret}:\"

",
            auth = swift.auth_url,
            user = swift.user,
            key = shell_word(&swift.key),
            url = s3.url,
            access = s3.access_key,
            secret = shell_word(&s3.secret_key),
            region = s3.region,
        )
}

/// The certificate authority's file for clients, and the line that copies it there if it is another user's.
pub fn readable_ca<'a>(original: &'a str, owner: Option<&str>) -> (&'a str, String) {
    const COPY: &str = "\"$HOME/kodiak-ca.crt\"";
    match owner {
        Some(owner) => (COPY, format!("\n  sudo -u {owner} cat {original} > {COPY}")),
        None => (original, String::new()),
    }
}

/// The paragraph, and the file that the other commands name.
fn describe_trust(original: &str, owner: Option<&str>) -> (String, String) {
    let (ca_file, copy) = readable_ca(original, owner);
    let text = format!(
        "HTTPS  Clients must trust the certificate authority {original}{copy}
  export AWS_CA_BUNDLE={ca_file} OS_CACERT={ca_file}
  curl --cacert {ca_file} URL
  For the whole system (Debian, Ubuntu):
  sudo install -m 644 {ca_file} /usr/local/share/ca-certificates/kodiak.crt && sudo update-ca-certificates
  For a browser, import the file as an authority in its certificate settings.

"
    );
    (text, ca_file.to_owned())
}
