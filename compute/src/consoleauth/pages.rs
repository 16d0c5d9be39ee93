//! The console page, and the modules of noVNC that it loads.

use std::path::Path;

use axum::response::{IntoResponse, Response};
use http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use kodiak_service::{Error, Result};

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// noVNC draws cursors and JPEG tiles from `data:` URLs. It parses what a guest sends, so the sandbox keeps it away from
/// the session of a dashboard on the same port.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
    sandbox allow-scripts";
/// Where the `novnc` package of Debian, Ubuntu and Fedora has its files.
const SYSTEM_NOVNC: &str = "/usr/share/novnc";

pub async fn serve(novnc: &Path, path: &str) -> Result<Response> {
    let (kind, body): (&str, Vec<u8>) = match path {
        "/vnc_lite.html" | "/vnc_auto.html" => {
            ("text/html; charset=utf-8", include_str!("console.html").into())
        }
        "/console.css" => ("text/css", include_str!("console.css").into()),
        "/paste.js" => (SCRIPT, include_str!("paste.js").into()),
        "/console.js" => (SCRIPT, include_str!("console.js").into()),
        _ => (
            SCRIPT,
            tokio::fs::read(folder(novnc).join(module(path).ok_or(Error::NoRoute)?))
                .await
                .map_err(|_| Error::NoRoute)?,
        ),
    };
    let headers = [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, POLICY),
        // A sandboxed page loads its modules as another origin. None of these files is private.
        (ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    Ok((headers, body).into_response())
}

/// Chosen for each request, so that installing noVNC needs no restart.
fn folder(configured: &Path) -> &Path {
    if configured.exists() { configured } else { Path::new(SYSTEM_NOVNC) }
}

/// The path of a script inside the noVNC folder.
fn module(path: &str) -> Option<&str> {
    let is_plain = |part: &str| {
        part.starts_with(|first: char| first.is_ascii_alphanumeric())
            && part.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter))
    };
    path.strip_prefix("/novnc/").filter(|file| file.ends_with(".js") && file.split('/').all(is_plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_systems_package_replaces_a_missing_folder() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(folder(data.path()), data.path());
        assert_eq!(folder(&data.path().join("novnc")), Path::new("/usr/share/novnc"));
    }

    #[test]
    fn only_scripts_inside_the_folder_are_served() {
        assert_eq!(module("/novnc/core/util/int.js"), Some("core/util/int.js"));
        for path in
            ["/novnc/../a.js", "/novnc//etc/a.js", "/novnc/%2e%2e/a.js", "/novnc/package.json", "/a.js"]
        {
            assert_eq!(module(path), None, "{path}");
        }
    }
}
