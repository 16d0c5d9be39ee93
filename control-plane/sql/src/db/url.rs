//! PostgreSQL URLs. sqlx accepts one host per URL, so a list of hosts becomes one [`Server`] for each.

use std::fmt;
use std::path::Path;

use sqlx::ConnectOptions;
use sqlx::any::AnyConnectOptions;
use sqlx::postgres::PgConnectOptions;

use super::failure;

/// Starts the URL of a database that Kodiak runs. The rest is a folder, whose file `url` lists the current servers.
const MANAGED: &str = "managed:";
const FORMAT: &str = "postgres://USER:PASSWORD@HOST[:PORT][,HOST[:PORT]...]/DATABASE";

/// One host of the URL. It is displayed without credentials.
#[derive(Clone)]
pub(super) struct Server {
    pub options: AnyConnectOptions,
    address: String,
}

impl Server {
    fn parse(url: &str) -> Result<Server, sqlx::Error> {
        let malformed = |error: sqlx::Error| {
            let cause = std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string);
            invalid(&format!("{cause}; write {FORMAT}, and percent-encode special characters"))
        };
        let options = url.parse::<AnyConnectOptions>().map_err(malformed)?.disable_statement_logging();
        let parsed = PgConnectOptions::try_from(&options).map_err(malformed)?;
        let address = match parsed.get_socket() {
            Some(folder) => folder.display().to_string(),
            None => format!("{}:{}", parsed.get_host(), parsed.get_port()),
        };
        Ok(Server { options, address })
    }

    pub(super) fn is_unix_socket(&self) -> bool {
        self.address.starts_with('/')
    }
}

impl fmt::Display for Server {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.address)
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// Checks the syntax of a PostgreSQL URL without connecting. The error does not contain the password.
pub fn check_url(url: &str) -> Result<(), sqlx::Error> {
    if is_managed(url) { Ok(()) } else { servers(url).map(drop) }
}

pub(super) fn is_managed(url: &str) -> bool {
    url.starts_with(MANAGED)
}

/// Like [`servers`], but follows the changes of a managed database's members.
pub(super) fn current_servers(url: &str) -> Result<Vec<Server>, sqlx::Error> {
    let Some(folder) = url.strip_prefix(MANAGED) else { return servers(url) };
    let file = Path::new(folder).join("url");
    let unknown = |cause: String| {
        failure::unreachable(format!(
            "the database's members are not known yet ({}: {cause})",
            file.display()
        ))
    };
    // The node rewrites a missing or damaged file.
    let listed = std::fs::read_to_string(&file).map_err(|error| unknown(error.to_string()))?;
    servers(&listed).map_err(|error| unknown(error.to_string()))
}

/// The servers of a URL, in its order. There is at least one.
fn servers(url: &str) -> Result<Vec<Server>, sqlx::Error> {
    let is_postgres = |scheme: &str| ["postgres", "postgresql"].contains(&&*scheme.to_ascii_lowercase());
    let Some((_, rest)) = url.trim().split_once("://").filter(|(scheme, _)| is_postgres(scheme)) else {
        return Err(invalid(&format!("it must have the form {FORMAT}")));
    };
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (credentials, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
    let is_list = hosts.contains(',');
    if is_list && hosts.split(',').any(str::is_empty) {
        return Err(invalid("its list of hosts has an empty entry"));
    }
    let query = driver_parameters(query, is_list)?;
    hosts
        .split(',')
        .map(|host| Server::parse(&format!("postgres://{credentials}{host}{path}?{query}")))
        .collect()
}

/// Removes the parameters that Kodiak implements itself, and refuses those that conflict with a list of hosts.
fn driver_parameters(query: &str, is_list: bool) -> Result<String, sqlx::Error> {
    let mut kept = Vec::new();
    for parameter in query.split('&') {
        match parameter.split_once('=').unwrap_or((parameter, "")) {
            ("target_session_attrs", "read-write" | "primary") => {}
            ("target_session_attrs", value) if is_list => {
                let problem = format!("target_session_attrs={value} is not supported; use read-write");
                return Err(invalid(&problem));
            }
            (name @ ("host" | "hostaddr" | "port"), value) if is_list || value.contains(',') => {
                let problem =
                    format!("the parameter {name} does not work with several hosts; write {FORMAT}");
                return Err(invalid(&problem));
            }
            _ => kept.push(parameter),
        }
    }
    Ok(kept.join("&"))
}

fn invalid(problem: &str) -> sqlx::Error {
    sqlx::Error::Configuration(format!("invalid database URL: {problem}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_gets_the_credentials_and_parameters() {
        let url =
            "postgresql://me:a,b%40c@one:1,[::1]:2/cloud?target_session_attrs=read-write&sslmode=require";
        let urls: Vec<String> =
            servers(url).unwrap().iter().map(|server| server.options.database_url.to_string()).collect();
        let expected =
            ["one:1", "[::1]:2"].map(|host| format!("postgres://me:a,b%40c@{host}/cloud?sslmode=require"));
        assert_eq!(urls, expected);
        assert!(servers("postgres://me@localhost?host=/run/postgresql").unwrap()[0].is_unix_socket());
    }

    #[test]
    fn a_managed_url_follows_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("managed:{}", folder.path().display());
        assert!(check_url(&url).is_ok());
        assert!(failure::is_transient(&current_servers(&url).unwrap_err()));

        for hosts in ["one:1", "one:1,two:2"] {
            std::fs::write(folder.path().join("url"), format!("postgres://me@{hosts}/cloud\n")).unwrap();
            let found: Vec<String> = current_servers(&url).unwrap().iter().map(Server::to_string).collect();
            assert_eq!(found.join(","), hosts);
        }
    }

    #[test]
    fn invalid_urls_are_explained_without_the_password() {
        for (url, expected) in [
            ("mysql://me:secret@one/cloud", "must have the form"),
            ("postgres://me:secret@one,/cloud", "empty entry"),
            ("postgres://me:secret@one:port/cloud", "invalid port number"),
            ("postgres://me:secret/more@one/cloud", "percent-encode"),
            ("postgres://me:secret@one/cloud?host=one,two", "the parameter host"),
            ("postgres://me:secret@one,two/cloud?port=1", "the parameter port"),
            ("postgres://me:secret@one,two/cloud?target_session_attrs=standby", "use read-write"),
        ] {
            let error = check_url(url).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{url}: {error}");
        }
    }
}
