//! The built-in southbound database, as joined hosts use it.
//!
//! OVN's access control knows a client only by the common name of its TLS certificate. The database therefore listens
//! for TLS inside the namespace, and the control node issues a certificate for each connection that it relays. No
//! key leaves the control node.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivateKeyDer;

use crate::error::{Context, Error, Result};
use crate::external::{Credentials, DatabaseStream, certificates};
use crate::folder::Folder;
use crate::settings::is_plain_name;
use crate::{Backend, CHASSIS, Host, process};

/// The socket on which a joined host's agent relays the southbound database.
pub(crate) const RELAY_SOCKET: &str = "relay/southbound.sock";
/// The arguments of the database server when other hosts use it.
pub(crate) const SERVER_ARGUMENTS: [&str; 4] = [
    "--remote=db:OVN_Southbound,SB_Global,connections",
    "--ca-cert=/run/live/southbound-ca.pem",
    "--certificate=/run/live/southbound.pem",
    "--private-key=/run/live/southbound.key",
];
const AUTHORITY_FILE: &str = "live/southbound-ca.pem";
const AUTHORITY_KEY_FILE: &str = "live/southbound-ca.key";
const SERVER_NAME: &str = "southbound";
const PORT: u16 = 6642;

const LISTEN: &str = r#"
    set -- "pssl:$1:127.0.0.1" --timeout=60 --db=unix:/run/live/sb.sock
    [ "$(ovn-sbctl "$2" "$3" --bare --columns=target find connection role=ovn-controller)" = "$1" ] ||
        exec ovn-sbctl "$2" "$3" --inactivity-probe=60000 set-connection role=ovn-controller "$1""#;
/// Turning failover on or off renames the node's chassis to `$2`, and only one chassis can have the address `$1`.
const REMOVE_FORMER_CHASSIS: &str = r#"
    sb="ovn-sbctl --timeout=60 --db=unix:/run/live/sb.sock"
    former=$($sb --bare --columns=chassis_name find encap type=geneve "ip=\"$1\"")
    [ -z "$former" ] || [ "$former" = "$2" ] || exec $sb --if-exists chassis-del "$former""#;
const REMOVE_CHASSIS: &str =
    r#"exec ovn-sbctl --timeout=60 --db=unix:/run/live/sb.sock --if-exists chassis-del "$1""#;

impl Host {
    /// Where the agent of a joined host must relay the southbound database. `None` if nothing would connect there.
    pub fn southbound_socket(&self) -> Result<Option<PathBuf>> {
        let settings = self.settings();
        if !(self.is_joined() || self.has_ovn_failover())
            || settings.backend != Backend::Ovn
            || settings.ovn.is_some()
        {
            return Ok(None);
        }
        self.folder().create("relay")?;
        Ok(Some(self.folder().socket(RELAY_SOCKET)))
    }

    /// Whether joined hosts can use this machine's built-in OVN.
    pub fn serves_southbound(&self) -> bool {
        self.runs_central_daemons() && self.settings().tunnel_address.is_some()
    }

    /// Connects a joined host to the southbound database, starting the daemons if necessary. The caller must have
    /// authenticated `host`. The connection cannot change logical flows or other hosts' chassis.
    pub async fn connect_southbound(&self, host: &str) -> Result<DatabaseStream> {
        if !self.serves_southbound() {
            let problem = "this node does not serve the built-in OVN to other hosts; \
                           set host.tunnel_address on the control node that runs OVN";
            return Err(Error::Settings(problem.into()));
        }
        if self.has_ovn_failover() && host == self.chassis() {
            return Err(Error::Settings(format!(
                "{host} now runs the built-in OVN, and needs no tunnel to it"
            )));
        }
        if !self.may_be_joined(host) {
            return Err(Error::Settings(format!(
                "a joined host cannot be named {host:?}; choose another name"
            )));
        }
        self.start().await?;
        let credentials = issue(self.folder(), host)?;
        let stream = self.connect((Ipv4Addr::LOCALHOST, PORT).into()).await?;
        stream.set_nodelay(true).context("configure a socket")?;
        credentials.connect(SERVER_NAME, stream).await
    }

    /// Removes a joined host from the built-in OVN, so that the other hosts drop its tunnel packets. The host's
    /// connection must be closed first, or it registers again.
    pub async fn remove_chassis(&self, host: &str) -> Result<()> {
        if !self.serves_southbound() || !self.may_be_joined(host) {
            return Ok(());
        }
        if self.is_standby() {
            return Err(Error::NotRunning);
        }
        match self.namespace() {
            Ok(namespace) => namespace.script("ovn-sbctl", REMOVE_CHASSIS, &[host]).await.map(drop),
            Err(_) if self.folder().join("state/sb.db").exists() => {
                // The stopped database would keep the chassis.
                let transaction = serde_json::json!(["OVN_Southbound",
                    {"op": "delete", "table": "Chassis_Private", "where": [["name", "==", host]]},
                    {"op": "delete", "table": "Chassis", "where": [["name", "==", host]]}]);
                let mut command = process::command("ovsdb-tool");
                command.arg("transact").arg(self.folder().join("state/sb.db")).arg(transaction.to_string());
                process::run("ovsdb-tool", &mut command).await.map(drop)
            }
            Err(_) => Ok(()),
        }
    }

    fn may_be_joined(&self, host: &str) -> bool {
        is_plain_name(host) && host != CHASSIS && host != self.name() && host != self.chassis()
    }

    /// Makes the database accept the connections of [`Host::connect_southbound`].
    pub(crate) async fn listen_southbound(&self) -> Result<()> {
        let address = self.settings().tunnel_address.map(|address| address.to_string()).unwrap_or_default();
        self.namespace()?.script("ovn-sbctl", REMOVE_FORMER_CHASSIS, &[&address, self.chassis()]).await?;
        self.namespace()?.script("ovn-sbctl", LISTEN, &[&PORT.to_string()]).await.map(drop)
    }
}

fn failed(error: rcgen::Error) -> Error {
    Error::program("creating a southbound certificate", error.to_string())
}

fn named(name: &str, mut parameters: CertificateParams) -> CertificateParams {
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters
}

fn authority_parameters() -> CertificateParams {
    let mut parameters = named("Kodiak southbound authority", CertificateParams::default());
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters
}

/// Creates the authority and the server's certificate, unless they exist. They end with the namespace.
pub(crate) fn create_authority(folder: &Folder) -> Result<()> {
    if folder.join(AUTHORITY_FILE).exists() {
        return Ok(());
    }
    let (key, server_key) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?,
    );
    let authority = authority_parameters().self_signed(&key).map_err(failed)?;
    folder.replace(AUTHORITY_KEY_FILE, &key.serialize_pem())?;
    let server = named(SERVER_NAME, CertificateParams::new([SERVER_NAME.to_owned()]).map_err(failed)?);
    let server = server.signed_by(&server_key, &Issuer::new(authority_parameters(), key)).map_err(failed)?;
    folder.replace("live/southbound.key", &server_key.serialize_pem())?;
    folder.replace("live/southbound.pem", &server.pem())?;
    // This file comes last, because it marks the set as complete.
    folder.replace(AUTHORITY_FILE, &authority.pem())
}

fn issue(folder: &Folder, host: &str) -> Result<Credentials> {
    let authority_key =
        KeyPair::from_pem(&folder.read(AUTHORITY_KEY_FILE)?.unwrap_or_default()).map_err(failed)?;
    let issuer = Issuer::new(authority_parameters(), authority_key);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = named(host, CertificateParams::default()).signed_by(&key, &issuer).map_err(failed)?;
    Ok(Credentials {
        authorities: certificates(&folder.join(AUTHORITY_FILE))?,
        chain: vec![certificate.der().clone()],
        key: PrivateKeyDer::Pkcs8(key.serialize_der().into()),
    })
}
