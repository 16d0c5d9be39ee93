//! Tokens and certificates.

use super::*;
use crate::remote::HostToken;

#[tokio::test]
async fn a_token_admits_one_host_under_its_name_until_it_expires() {
    on_each_cloud(async |cloud| {
        assert_fails(cloud.hosts.token("h1", HOUR).await, 409, "compute.hosts.listen");
        let _node = cloud.gateway().await;
        let replaced = cloud.hosts.token("h1", HOUR).await.unwrap();
        let token: HostToken = cloud.hosts.token("h1", HOUR).await.unwrap().text().parse().unwrap();
        assert!(!format!("{token:?}").contains(&token.secret));
        assert_eq!(cloud.hosts.list().await.unwrap()[0].state, HostStatus::Invited);
        let other = cloud.path("other");
        assert_fails(join(&replaced, &other).await, 403, "is unknown");
        assert_fails(
            join(&HostToken { secret: "0".repeat(64), ..token.clone() }, &other).await,
            403,
            "is unknown",
        );
        assert_fails(
            join(&HostToken { name: "h2".into(), ..token.clone() }, &other).await,
            403,
            "another host",
        );
        let expired = cloud.hosts.token("h3", Duration::ZERO).await.unwrap();
        assert_fails(join(&expired, &other).await, 403, "has expired");

        join(&token, &cloud.path("h1")).await.unwrap();
        assert_fails(join(&token, &other).await, 403, "already been used");
        assert_fails(cloud.hosts.token("h1", HOUR).await, 409, "already joined");
        let listed = cloud.hosts.list().await.unwrap();
        assert_eq!((listed.len(), listed[0].name.as_str(), listed[0].state), (1, "h1", HostStatus::Down));
        let mode = std::fs::metadata(cloud.path("h1/identity.pem")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    })
    .await;
}

#[tokio::test]
async fn malformed_names_and_tokens_are_refused() {
    on_each_cloud(async |cloud| {
        let _node = cloud.gateway().await;
        for name in ["", "H1", "-a", "a b", "a:b", "a/b", "kodiak", &"a".repeat(64)] {
            assert_fails(cloud.hosts.token(name, HOUR).await, 400, "Invalid host name");
        }
        let text = cloud.hosts.token("h1.example", HOUR).await.unwrap().text();
        for length in 0..text.len() {
            assert_fails(text[..length].parse::<HostToken>(), 400, "Invalid host token");
        }
        assert_fails(cloud.hosts.remove("h2", true).await, 404, "h2");
    })
    .await;
}

#[tokio::test]
async fn a_join_that_could_not_store_its_certificate_can_be_repeated() {
    on_each_cloud(async |cloud| {
        let _node = cloud.gateway().await;
        let (token, obstacle) = (cloud.hosts.token("h1", HOUR).await.unwrap(), cloud.path("h1/identity.pem"));
        std::fs::create_dir_all(&obstacle).unwrap();
        assert_fails(join(&token, &cloud.path("h1")).await, 503, "Cannot write");
        std::fs::remove_dir(obstacle).unwrap();
        join(&token, &cloud.path("h1")).await.unwrap();
        let client = Client::open(&cloud.path("h1")).unwrap();
        assert_eq!(greeting(&mut client.dial(Tunnel::Images).await.unwrap()).await, "h1");
    })
    .await;
}

#[tokio::test]
async fn neither_side_accepts_another_authority() {
    on_each_cloud(async |cloud| {
        let (node, own, foreign) =
            (cloud.gateway().await, cloud.authority().await, Authority::generate().unwrap());
        let token = cloud.hosts.token("h1", HOUR).await.unwrap();
        let misled = HostToken { authority: digest(&der(&foreign.pem).unwrap()), ..token.clone() };
        assert_fails(join(&misled, &cloud.path("h1")).await, 503, "UnknownIssuer");
        join(&token, &cloud.path("h1")).await.unwrap();

        let key = Folder(cloud.path("h1")).key().unwrap();
        let identity =
            |by: &Authority, kind, at| by.sign(kind, "h1", &key, at).unwrap() + &key.serialize_pem();
        let (now, last_year) = (Timestamp::now(), Timestamp::now().before(365 * 24 * HOUR));
        let valid = identity(&own, Kind::Host, now);
        assert!(tunnel_with(&node, tls::client(&own.pem, &valid).unwrap()).await.is_ok());
        assert_fails(
            tunnel_with(&node, tls::client(&foreign.pem, &valid).unwrap()).await,
            503,
            "certificate",
        );
        for invalid in [
            identity(&foreign, Kind::Host, now),
            identity(&foreign, Kind::Node, now),
            identity(&own, Kind::Host, last_year),
            identity(&own, Kind::Gateway, now),
        ] {
            // TLS 1.3 ends the client's handshake first, so the failure is that of a closed connection.
            assert_fails(tunnel_with(&node, tls::client(&own.pem, &invalid).unwrap()).await, 503, "");
        }
    })
    .await;
}

#[tokio::test]
async fn a_host_cannot_act_under_the_name_of_another() {
    on_each_cloud(async |cloud| {
        let (node, authority) = (cloud.gateway().await, cloud.authority().await);
        let (first, _second) = (cloud.enrol("h1").await, cloud.enrol("h2").await);
        let key = Folder(cloud.path("h1")).key().unwrap();
        let renamed =
            authority.sign(Kind::Host, "h2", &key, Timestamp::now()).unwrap() + &key.serialize_pem();
        assert_fails(
            tunnel_with(&node, tls::client(&authority.pem, &renamed).unwrap()).await,
            403,
            "revoked",
        );

        let request = Renew {
            signing_request: signing_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap(),
        };
        assert_fails(first.call::<_, Renewed>(protocol::RENEW, &request).await, 403, "its own key");

        let connection = first.clone().connect().await.unwrap();
        assert!(!opens_session(connection, "h2").await);
        assert!(cloud.hosts.list().await.unwrap().iter().all(|host| host.session == 0));
        assert!(opens_session(first.connect().await.unwrap(), "h1").await);
    })
    .await;
}

#[tokio::test]
async fn every_request_but_the_join_needs_the_certificate_of_a_host() {
    on_each_cloud(async |cloud| {
        let (node, authority) = (cloud.gateway().await, cloud.authority().await);
        cloud.enrol("h1").await;
        let anonymous = tls::joining(&digest(&der(&authority.pem).unwrap())).unwrap();
        let control_node = tls::client(&authority.pem, &authority.issue(Kind::Node, "h1").unwrap()).unwrap();
        assert_fails(tunnel_with(&node, anonymous.clone()).await, 403, "certificate");
        for config in [anonymous, control_node] {
            for path in [protocol::RENEW, protocol::GATEWAYS] {
                let stream = connection::connect(&node.address, config.clone()).await.unwrap();
                let request = connection::json_request(path, &()).unwrap();
                assert_fails(connection::call::<()>(stream, request).await, 403, "certificate");
            }
            let mut config = ClientConfig::clone(&config);
            config.alpn_protocols = vec![tls::H2.to_vec()];
            let stream = connection::connect(&node.address, Arc::new(config)).await.unwrap();
            assert!(!opens_session(http2_client(stream).await.unwrap(), "h1").await);
        }
    })
    .await;
}

#[tokio::test]
async fn an_agent_renews_an_old_certificate() {
    on_each_cloud(async |cloud| {
        let _node = cloud.gateway().await;
        cloud.enrol("h1").await;
        let (folder, now) = (Folder(cloud.path("h1")), Timestamp::now());
        let key = folder.key().unwrap();
        let old = cloud.authority().await.sign(Kind::Host, "h1", &key, now.before(89 * 24 * HOUR)).unwrap();
        assert!(folder.save_identity(&old, &key).unwrap().subject.needs_renewal());
        let client = Client::open(&cloud.path("h1")).unwrap();
        let agent = Running::agent(&client);
        until(async || client.certificate_expires(), |at: &Timestamp| *at > now.after(89 * 24 * HOUR)).await;
        assert!(!folder.credentials().unwrap().subject.needs_renewal());
        assert_eq!(greeting(&mut client.dial(Tunnel::Images).await.unwrap()).await, "h1");
        agent.stop().await;
    })
    .await;
}
