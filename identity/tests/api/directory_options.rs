//! Each option of a domain's configuration takes effect or is refused.

use std::collections::BTreeSet;

use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::cloud::on_each_cloud;
use crate::directory_config::Staff;
use crate::slapd::Slapd;

const ENTRIES: &str = "dn: dc=example,dc=org
objectClass: organization
objectClass: dcObject
o: Example
dc: example

dn: cn=reader,dc=example,dc=org
objectClass: organizationalRole
objectClass: simpleSecurityObject
userPassword: reads

dn: ou=people,dc=example,dc=org
objectClass: organizationalUnit

dn: cn=ann,ou=people,dc=example,dc=org
objectClass: inetOrgPerson
cn: Ann Adams
cn: ann
sn: ann
uid: a1
mail: ann@example.org
description: first
title: boss
employeeNumber: 514
employeeType: TRUE

dn: cn=bob,ou=people,dc=example,dc=org
objectClass: inetOrgPerson
sn: bob

dn: cn=eve,ou=people,dc=example,dc=org
objectClass: person
sn: eve

dn: cn=kid,cn=bob,ou=people,dc=example,dc=org
objectClass: inetOrgPerson
sn: kid

dn: ou=groups,dc=example,dc=org
objectClass: organizationalUnit

dn: cn=team,ou=groups,dc=example,dc=org
objectClass: groupOfNames
ou: unit
o: firm
description: works
member: cn=ann,ou=people,dc=example,dc=org
owner: cn=bob,ou=people,dc=example,dc=org
businessCategory: bob

dn: cn=role,ou=groups,dc=example,dc=org
objectClass: organizationalRole

dn: ou=Users,dc=example,dc=org
objectClass: organizationalUnit

dn: cn=sue,ou=Users,dc=example,dc=org
objectClass: inetOrgPerson
sn: sue
";

const USERS: &str = "ann(ann@example.org,first) bob";
const GROUPS: &str = "team(works)[ann]";
const FAILS: &str = "503";

/// Options on top of [`Slapd::config`], and what the domain then contains.
struct Effect {
    options: Value,
    users: &'static str,
    groups: &'static str,
}

fn effects(slapd: &Slapd) -> Vec<Effect> {
    let users = |options, users| Effect { options, users, groups: GROUPS };
    let groups = |options, groups| Effect { options, users: USERS, groups };
    let fails = |options| Effect { options, users: FAILS, groups: FAILS };
    let plain = slapd.plain_url();
    vec![
        users(json!({}), USERS),
        fails(json!({ "user": "cn=nobody,dc=example,dc=org" })),
        fails(json!({ "password": "wrong" })),
        fails(json!({ "tls_cacertfile": null })),
        // Without the certificate only plain text works. The first URL fails its handshake.
        fails(json!({ "url": plain, "tls_cacertfile": null })),
        users(json!({ "url": plain, "tls_cacertfile": null, "use_tls": "False" }), USERS),
        users(
            json!({ "url": format!("{},{plain}", slapd.settings().url), "tls_cacertfile": null, "use_tls": false }),
            USERS,
        ),
        users(json!({ "page_size": "1" }), USERS),
        Effect {
            options: json!({ "suffix": "dc=example,dc=org", "user_tree_dn": null, "group_tree_dn": null }),
            users: "sue",
            groups: "",
        },
        users(json!({ "query_scope": "sub" }), "ann(ann@example.org,first) bob kid"),
        users(json!({ "user_filter": "(sn=ann)" }), "ann(ann@example.org,first)"),
        users(json!({ "user_objectclass": "person" }), "ann(ann@example.org,first) bob eve"),
        users(json!({ "user_id_attribute": "uid" }), "ann#other-id(ann@example.org,first)"),
        Effect {
            options: json!({ "user_name_attribute": "uid" }),
            users: "a1#other-id(ann@example.org,first)",
            groups: "team(works)[a1]",
        },
        users(json!({ "user_mail_attribute": "title" }), "ann(boss,first) bob"),
        users(json!({ "user_description_attribute": "title" }), "ann(ann@example.org,boss) bob"),
        users(
            json!({ "user_enabled_attribute": "employeeType", "user_enabled_default": false }),
            "ann(ann@example.org,first) bob#disabled",
        ),
        users(
            json!({ "user_enabled_attribute": "employeeType", "user_enabled_default": false, "user_enabled_invert": true }),
            "ann#disabled(ann@example.org,first) bob",
        ),
        users(
            json!({ "user_enabled_attribute": "employeeType", "user_enabled_default": "yes" }),
            "ann(ann@example.org,first) bob",
        ),
        users(
            json!({ "user_enabled_attribute": "employeeType", "user_enabled_default": "1", "user_enabled_invert": true }),
            "ann#disabled(ann@example.org,first) bob#disabled",
        ),
        users(
            json!({ "user_enabled_attribute": "employeeNumber", "user_enabled_mask": 2, "user_enabled_default": "512" }),
            "ann#disabled(ann@example.org,first) bob",
        ),
        groups(json!({ "group_filter": "(cn=none)" }), ""),
        groups(json!({ "group_objectclass": "organizationalRole" }), "role[]"),
        groups(json!({ "group_id_attribute": "o" }), "team#other-id(works)[ann]"),
        groups(json!({ "group_name_attribute": null }), "unit#other-id(works)[ann]"),
        groups(json!({ "group_desc_attribute": "o" }), "team(firm)[ann]"),
        groups(json!({ "group_member_attribute": "owner" }), "team(works)[bob]"),
        groups(
            json!({ "group_member_attribute": "businessCategory", "group_members_are_ids": true }),
            "team(works)[bob]",
        ),
    ]
}

/// An option of the group `ldap`, and a value that is refused.
fn refusals() -> Vec<(&'static str, Value)> {
    vec![
        ("url", json!("ldapi://socket")),
        ("url", json!("ldap://user:secret@example.invalid")),
        ("use_tls", json!("perhaps")),
        ("tls_cacertfile", json!("../identity.key")),
        ("tls_cacertfile", json!("../outside.pem")),
        ("tls_cacertfile", json!("missing.pem")),
        ("query_scope", json!("base")),
        ("page_size", json!(-1)),
        ("user_filter", json!("uid=ann")),
        ("user_name_attribute", json!("uid=*)(cn")),
        ("user_attribute_ignore", json!(["enabled"])),
        ("group_attribute_ignore", json!("description")),
        ("group_ad_nesting", json!(true)),
        ("alias_dereferencing", json!("always")),
        ("chase_referrals", json!(true)),
        ("debug_level", json!(255)),
        ("tls_cacertdir", json!("certificates")),
        ("tls_req_cert", json!("never")),
        ("user_pass_attribute", json!("pin")),
        ("user_default_project_id_attribute", json!("ou")),
        ("user_enabled_emulation", json!(true)),
        ("user_enabled_emulation_dn", json!("cn=enabled")),
        ("user_enabled_emulation_use_group_config", json!(true)),
        ("user_additional_attribute_mapping", json!("title:title")),
        ("group_additional_attribute_mapping", json!(["o:firm"])),
        ("use_pool", json!("always")),
        ("pool_size", json!(5)),
        ("pool_retry_max", json!(5)),
        ("pool_retry_delay", json!(5)),
        ("pool_connection_timeout", json!(5)),
        ("pool_connection_lifetime", json!(5)),
        ("use_auth_pool", json!("always")),
        ("auth_pool_size", json!(5)),
        ("auth_pool_connection_lifetime", json!(5)),
    ]
}

/// The users or groups of a domain as `NAME#other-id#disabled(EMAIL,DESCRIPTION)[MEMBERS]`. `#other-id` marks an ID that
/// is not derived from the name.
async fn contents(staff: &Staff<'_>, kind: &str) -> String {
    let plural = format!("{kind}s");
    let listed = staff.list(&plural, "").await;
    let Some(records) = listed.body[&plural].as_array() else { return listed.status.as_u16().to_string() };
    let mut lines = BTreeSet::new();
    for record in records {
        let (id, mut line) = (record["id"].as_str().unwrap(), record["name"].as_str().unwrap().to_owned());
        line += if id == staff.id_of(kind, &line) { "" } else { "#other-id" };
        line += if record["enabled"] == false { "#disabled" } else { "" };
        let details = ["email", "description"].into_iter().filter_map(|field| record[field].as_str());
        let details = details.collect::<Vec<_>>().join(",");
        if !details.is_empty() {
            line += &format!("({details})");
        }
        if kind == "group" {
            let members = staff.cloud.get(&format!("/v3/groups/{id}/users"), &staff.admin).await.body;
            let names = members["users"].as_array().unwrap().iter().filter_map(|user| user["name"].as_str());
            line += &format!("[{}]", names.collect::<Vec<_>>().join(","));
        }
        lines.insert(line);
    }
    Vec::from_iter(lines).join(" ")
}

#[tokio::test]
async fn each_implemented_option_changes_what_the_domain_contains() {
    let Some(slapd) = Slapd::start_or_skip(ENTRIES) else { return };
    on_each_cloud(async |cloud| {
        let mut staff = Staff::create(&cloud).await;
        for (row, Effect { options, users, groups }) in effects(&slapd).into_iter().enumerate() {
            staff.id =
                cloud.make(&staff.admin, "domains", "domain", json!({ "name": format!("d{row}") })).await;
            let mut config = slapd.config(&cloud);
            config["ldap"].as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
            staff.set(Method::PUT, config).await;
            assert_eq!(contents(&staff, "user").await, users, "{options}");
            assert_eq!(contents(&staff, "group").await, groups, "{options}");
        }
    })
    .await;
}

#[tokio::test]
async fn every_other_value_is_refused_by_name_unless_it_is_neutral() {
    let Some(slapd) = Slapd::start_or_skip(ENTRIES) else { return };
    on_each_cloud(async |cloud| {
        let staff = Staff::create(&cloud).await;
        slapd.config(&cloud);
        let folder = cloud.folder.path();
        std::fs::copy(folder.join("ldap-ca/example.pem"), folder.join("outside.pem")).unwrap();
        let identity = [("driver", json!("other")), ("list_limit", json!("many"))];
        for (group, rows) in [("ldap", refusals()), ("identity", identity.to_vec())] {
            for (name, value) in rows {
                let refused = staff.configure(Method::PUT, json!({ group: { name: value } })).await;
                assert_eq!(refused.status, StatusCode::FORBIDDEN, "{name}");
                let message = refused.body["error"]["message"].as_str().unwrap();
                assert!(message.contains(name) && !message.contains("secret"), "{message}");
            }
        }

        // The driver stays sql, so nothing connects to the default URL.
        let defaults = cloud.get("/v3/domains/config/default", &staff.admin).await.body["config"].clone();
        assert_eq!(defaults["identity"]["driver"], "sql");
        staff.set(Method::PUT, defaults.clone()).await;
        let neutral = json!({ "chase_referrals": "False", "use_pool": false, "user_attribute_ignore": "password,tenants" });
        staff.set(Method::PATCH, json!({ "ldap": neutral })).await;

        let (effects, refusals) = (effects(&slapd), refusals());
        for name in defaults["ldap"].as_object().unwrap().keys() {
            let has_effect = effects.iter().any(|effect| effect.options.get(name).is_some());
            assert!(has_effect || refusals.iter().any(|(refused, _)| refused == name), "{name} has no row");
        }
    })
    .await;
}
