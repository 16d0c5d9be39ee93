//! OpenLDAP's server, as Debian has it (`scripts/packages slapd`), for one test.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kodiak_auth::Secret;
use kodiak_identity::DirectorySettings;
use ldap3::{Ldap, LdapConnAsync};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cloud::Cloud;

const ADMIN: &str = "cn=admin,dc=example,dc=org";
const PASSWORD: &str = "of the directory";

/// It ends with this.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server with its data.
pub struct Slapd {
    _process: Process,
    folder: TempDir,
    ports: [u16; 2],
}

impl Slapd {
    /// Reports the test as skipped and returns `None` if OpenLDAP is not installed.
    pub fn start_or_skip(entries: &str) -> Option<Slapd> {
        if !std::path::Path::new("/usr/sbin/slapd").exists() {
            kodiak_service::testing::skip("slapd is not installed");
            return None;
        }
        Some(Slapd::start(entries))
    }

    /// With these entries below `dc=example,dc=org`. Nobody gets more than 20 entries but by pages.
    pub fn start(entries: &str) -> Slapd {
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path();
        let key = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(at.join("certificate.pem"), key.cert.pem()).unwrap();
        std::fs::write(at.join("key.pem"), key.signing_key.serialize_pem()).unwrap();
        std::fs::create_dir(at.join("data")).unwrap();
        std::fs::write(at.join("slapd.conf"), configuration(at)).unwrap();
        std::fs::write(at.join("entries.ldif"), entries).unwrap();
        let mut add = Command::new("/usr/sbin/slapadd");
        add.arg("-f").arg(at.join("slapd.conf")).arg("-l").arg(at.join("entries.ldif"));
        let added = add
            .output()
            .unwrap_or_else(|error| panic!("scripts/packages slapd installs what is missing: {error}"));
        assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
        // Somebody else may take a port between our looking for it and slapd's.
        (0..10)
            .find_map(|_| run(at))
            .map(|(process, ports)| Slapd { _process: process, folder, ports })
            .unwrap()
    }

    /// What identity has to know of it.
    pub fn settings(&self) -> DirectorySettings {
        DirectorySettings {
            url: format!("ldaps://localhost:{}", self.ports[1]),
            tls_cacertfile: Some(self.folder.path().join("certificate.pem")),
            user: Some("cn=reader,dc=example,dc=org".into()),
            password: Some(Secret::new("reads")),
            page_size: 10,
            user_tree_dn: "ou=people,dc=example,dc=org".into(),
            group_tree_dn: Some("ou=groups,dc=example,dc=org".into()),
            ..Default::default()
        }
    }

    /// A domain configuration for this server. Installs its certificate beside the cloud's master key.
    pub fn config(&self, cloud: &Cloud) -> Value {
        let folder = cloud.folder.path().join("ldap-ca");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::copy(self.folder.path().join("certificate.pem"), folder.join("example.pem")).unwrap();
        let settings = self.settings();
        let ldap = json!({
            "url": settings.url, "tls_cacertfile": "example.pem", "user": settings.user, "password": "reads",
            "user_tree_dn": settings.user_tree_dn, "group_tree_dn": settings.group_tree_dn,
            "group_name_attribute": "cn",
        });
        json!({ "identity": { "driver": "ldap" }, "ldap": ldap })
    }

    /// The address that begins without TLS.
    pub fn plain_url(&self) -> String {
        format!("ldap://localhost:{}", self.ports[0])
    }

    /// A connection that may write.
    pub async fn admin(&self) -> Ldap {
        let (connection, mut ldap) =
            LdapConnAsync::new(&format!("ldap://127.0.0.1:{}", self.ports[0])).await.unwrap();
        tokio::spawn(connection.drive());
        ldap.simple_bind(ADMIN, PASSWORD).await.unwrap().success().unwrap();
        ldap
    }
}

fn configuration(at: &Path) -> String {
    let at = at.display();
    format!(
        "include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/inetorgperson.schema
modulepath /usr/lib/ldap
moduleload back_mdb
TLSCACertificateFile {at}/certificate.pem
TLSCertificateFile {at}/certificate.pem
TLSCertificateKeyFile {at}/key.pem
sizelimit size.soft=20 size.hard=20 size.prtotal=unlimited
database mdb
suffix dc=example,dc=org
rootdn {ADMIN}
rootpw \"{PASSWORD}\"
directory {at}/data
"
    )
}

fn run(at: &Path) -> Option<(Process, [u16; 2])> {
    let free = [(); 2].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    let ports = free.map(|listener| listener.local_addr().unwrap().port());
    let urls = format!("ldap://127.0.0.1:{} ldaps://127.0.0.1:{}", ports[0], ports[1]);
    let process = Command::new("/usr/sbin/slapd")
        .arg("-f")
        .arg(at.join("slapd.conf"))
        // In the foreground.
        .args(["-h", &urls, "-d", "0"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let mut process = Process(process.unwrap());
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(60) {
        if process.0.try_wait().unwrap().is_some() {
            return None;
        }
        if ports.iter().all(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_ok()) {
            return Some((process, ports));
        }
        std::thread::yield_now();
    }
    None
}
