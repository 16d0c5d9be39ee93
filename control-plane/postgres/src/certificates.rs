//! The certificates with which the daemons and their clients authenticate each other.
//!
//! All keys are derived from one secret that the nodes already share, and Ed25519 signatures are deterministic. So
//! there is nothing to distribute or back up, and a damaged file is simply written again. The certificates do not
//! expire, because every holder of one can issue more. A cloud therefore starts after any time without power.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SerialNumber, date_time_ymd,
};

use crate::error::Context;
use crate::{Node, Result};

pub(crate) const AUTHORITY: &str = "tls/ca.crt";
/// For the daemons. PostgreSQL takes its holder for the superuser.
pub(crate) const MEMBER: &str = "tls/member.crt";
pub(crate) const MEMBER_KEY: &str = "tls/member.key";
/// For the services, whose role only owns their database.
pub(crate) const CLIENT: &str = "tls/client.crt";
pub(crate) const CLIENT_KEY: &str = "tls/client.key";
pub(crate) const SUPERUSER: &str = "postgres";
/// The name of the services' role, and of their database.
pub(crate) const OWNER: &str = "kodiak";

/// PKCS#8 for an Ed25519 key, up to its 32 bytes (RFC 8410).
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// One node's certificates and keys, as PEM.
#[derive(PartialEq, Eq)]
pub(crate) struct Certificates {
    pub authority: String,
    pub member: String,
    pub member_key: String,
    client: String,
    client_key: String,
}

impl Certificates {
    pub fn issue(secret: &[u8], node: &Node) -> Result<Certificates> {
        Certificates::sign(secret, node).context("issue the database's certificates")
    }

    pub fn files(&self) -> [(&'static str, &str); 5] {
        [
            (AUTHORITY, &self.authority),
            (MEMBER, &self.member),
            (MEMBER_KEY, &self.member_key),
            (CLIENT, &self.client),
            (CLIENT_KEY, &self.client_key),
        ]
    }

    fn sign(secret: &[u8], node: &Node) -> std::result::Result<Certificates, rcgen::Error> {
        let mut authority = params("Kodiak database authority", "authority", Vec::new())?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = derive_key(secret, "authority")?;
        let authority_pem = authority.self_signed(&key)?.pem();
        let issuer = Issuer::new(authority, key);

        let leaf = |role: &str, names: Vec<String>| {
            let subject = format!("{role} on node {} at {names:?}", node.id);
            let mut params = params(role, &subject, names)?;
            params.is_ca = IsCa::ExplicitNoCa;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            params.use_authority_key_identifier_extension = true;
            let key = derive_key(secret, &subject)?;
            Ok::<_, rcgen::Error>((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
        };
        let (member, member_key) = leaf(SUPERUSER, vec![node.address.ip().to_string()])?;
        let (client, client_key) = leaf(OWNER, Vec::new())?;
        Ok(Certificates { authority: authority_pem, member, member_key, client, client_key })
    }
}

fn derive_key(secret: &[u8], subject: &str) -> std::result::Result<KeyPair, rcgen::Error> {
    let root = blake3::derive_key("kodiak managed database keys", secret);
    let seed = blake3::keyed_hash(&root, subject.as_bytes());
    KeyPair::try_from([PKCS8_PREFIX.as_slice(), seed.as_bytes()].concat())
}

fn params(
    common_name: &str,
    subject: &str,
    names: Vec<String>,
) -> std::result::Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = date_time_ymd(1975, 1, 1);
    params.not_after = date_time_ymd(4096, 1, 1);
    // A serial number must be positive.
    let serial = [&[0x40], &blake3::hash(subject.as_bytes()).as_bytes()[..15]].concat();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Standing;

    #[test]
    fn nodes_with_one_secret_share_the_authority_and_no_key() {
        let issue = |secret: &[u8], id: u32| {
            let node = Node::new(id, "n".into(), "10.0.0.1:8081".parse().unwrap(), Standing::Eligible);
            Certificates::issue(secret, &node).unwrap()
        };
        let first = issue(b"ours", 1);
        assert!(first == issue(b"ours", 1), "a new certificate would restart the daemons");
        assert_eq!(first.authority, issue(b"ours", 2).authority);
        assert_ne!(first.member_key, issue(b"ours", 2).member_key);
        assert_ne!(first.member_key, first.client_key);
        assert_ne!(first.authority, issue(b"theirs", 1).authority);
    }
}
